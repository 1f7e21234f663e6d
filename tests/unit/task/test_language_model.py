"""Token numbers of one's own: the settings say how many there are, and others are refused."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.assembly.inputs import choose_task
from mpidl.config import Config, build_config
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest, Shard, new_manifest
from mpidl.errors import MpidlError
from tests.support.raising import raises


def manifest(classes: int | None = None) -> Manifest:
    fields = {"tokens": Field("uint16", (9,), "feature", classes)}
    return new_manifest("shards", fields, (Shard("a.h5", 10, 1, "0" * 64),))


def config(**task: Any) -> Config:
    tree = {"data": {"train": "data"}, "model": {"name": "gpt"}}
    return build_config(tree | {"task": {"name": "language_model", **task}}, "test")


def test_the_settings_say_how_many_tokens_there_are() -> None:
    assert choose_task(manifest(), config(vocabulary=50)).output_sizes == [50]
    assert choose_task(manifest(40), config()).output_sizes == [40]
    assert choose_task(manifest(40), config(vocabulary=64)).output_sizes == [64]
    with pytest.raises(MpidlError, match=r"set task\.vocabulary"):
        choose_task(manifest(), config())
    with raises(MpidlError, match="30.*40", setting="task.vocabulary", column="tokens"):
        choose_task(manifest(40), config(vocabulary=30))


@pytest.mark.parametrize(("dtype", "token"), [("uint16", 50), ("int32", -1)])
def test_other_tokens_are_refused(dtype: str, token: int) -> None:
    task = choose_task(manifest(), config(vocabulary=50))
    tokens = np.full((4, 9), 49, dtype)
    np.testing.assert_array_equal(task.features({"tokens": tokens})[0], tokens[:, 1:])
    tokens[2, -1] = token
    with raises(MpidlError, match=" 0 .* 49", column="tokens"):
        task.features({"tokens": tokens})
