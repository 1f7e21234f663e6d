"""A run does not train on batches that are sorted by label, unless the user chooses that."""

import numpy as np
import pytest

from mpidl.data.loading import permutations
from mpidl.errors import ConfigError
from tests.support.training.outcome import (
    command,
    in_temporary_folder,  # noqa: F401
    shard_arrays,
    train,
)

pytestmark = pytest.mark.ci


def shard(classes, *, is_sorted=True):
    rng = np.random.default_rng(0)
    labels = np.arange(4096) * classes // 4096
    labels = np.r_[labels if is_sorted else rng.permutation(labels), np.arange(classes)]
    shard_arrays({"x": rng.normal(size=(len(labels), 4)).astype("f4"), "y": labels}, 4096)


def train_briefly(**data):
    """Return the lines that two steps log."""
    return train(data=data, train={"global_batch": 32, "max_steps": 2})[1]


@pytest.mark.parametrize("is_sorted", [False, True])
def test_small_sorted_classes_get_a_warning(is_sorted, monkeypatch):
    monkeypatch.setattr(permutations, "BLOCKS", 256)  # as long as those of a larger dataset
    shard(256, is_sorted=is_sorted)
    assert ("sorted by" in train_briefly()) == is_sorted
    assert "sorted by" not in train_briefly(order="uniform")


def test_a_sorted_dataset_that_is_read_in_windows_needs_a_choice():
    shard(4)
    windows = {"window_bytes": 32768, "read_bytes": 0}
    with pytest.raises(ConfigError, match="sorted by") as caught:
        train_briefly(**windows)
    assert caught.value.setting == "data.order"
    for order in "uniform", "blocks":
        assert "sorted by" not in train_briefly(order=order, **windows)
    command("shard train.npz --out data/train --shuffle --overwrite")
    assert "sorted by" not in train_briefly(**windows)
