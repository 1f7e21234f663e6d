"""`mpidl.torch.Shards` resumes within an epoch."""

import numpy as np
import pytest

from tests.jobs.conftest import write

pytest.importorskip("torch")
from mpidl.torch.shards import Shards


def labels(batches):
    return [label.tolist() for (label,) in batches]


def test_set_epoch_keeps_a_restored_position(tmp_path):
    write(tmp_path / "data", {"label": np.arange(24)})
    straight, resumed = (Shards(tmp_path / "data", 4, seed=1) for _ in range(2))
    straight.set_epoch(1)
    expected = labels(straight)
    assert sorted(np.ravel(expected)) == list(range(24))
    resumed.load_state_dict(straight.state_dict() | {"epoch": 1, "step": 2})
    resumed.set_epoch(1)
    assert labels(resumed) == expected[2:]
    resumed.set_epoch(1)
    assert labels(resumed) == expected


def test_a_state_of_an_earlier_release_keeps_its_order(tmp_path):
    write(tmp_path / "data", {"label": np.arange(24)})
    shards = Shards(tmp_path / "data", 4, seed=1)
    shards.load_state_dict({"epoch": 1, "step": 2})
    assert labels(shards)[0] == [2, 8, 14, 21]  # as in 0.4.0
