"""Former names in mpidl.data, and what they did."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from mpidl.former.rows import Call, Names, renamed_in_third

NAMES: dict[str, Names] = {
    "mpidl.data.storage.locations": renamed_in_third(
        Source="FileSource", open_source="open_file_source"
    ),
    "mpidl.data:Field": {"meaning": "role"},
    "mpidl.data:Manifest": {"only": "field_with_role"},
    "mpidl.data:LaneSampler": {"owned": "owned_range"},
}
CALLS = {
    "mpidl.data:Batch.__init__": Call(
        "Batch(..., pieces=..., rows=...), which say where the samples are from",
        by="mpidl.former.tables.data:make_batch",
    ),
    "mpidl.data:Manifest.field_with_role": Call(names={"meaning": "role"}),
}


def make_batch(
    new: Callable[..., None],
    batch: Any,
    arrays: Any,
    epoch: int,
    step: int,
    count: int,
    global_count: int,
) -> None:
    """A batch did not say which samples it has: they are the first ones."""
    import numpy as np

    new(batch, arrays, epoch, step, count, global_count, ((0, count),), np.arange(count))
