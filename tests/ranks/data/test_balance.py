"""Ranks of a node sort samples by class together, in memory that they share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.cli.main import main
from mpidl.data import Reader
from mpidl.data.loading.training import sort_by_class
from mpidl.errors import DataError

pytestmark = pytest.mark.mpi


@pytest.mark.full
@pytest.mark.ranks(1, 2, 3)
def test_members_are_those_of_one_rank(context: Any, tmp_path: Path) -> None:
    folder = Path(context.comm.bcast(str(tmp_path)))
    labels = np.random.default_rng(0).integers(0, 5, 1003)
    if context.is_root:
        np.savez(folder / "a.npz", x=np.zeros((1003, 2), np.float32), label=labels)
    context.barrier()
    assert main(["shard", str(folder / "a.npz"), "--out", str(folder / "set")]) == 0
    with Reader(folder / "set") as reader:
        found = sort_by_class((reader,), "label", context, apart=False)
        np.testing.assert_array_equal(found.members, np.argsort(labels, kind="stable"))
        np.testing.assert_array_equal(found.counts[0], np.bincount(labels))
        twice = sort_by_class((reader, reader), "label", context, apart=True)
        np.testing.assert_array_equal(twice.members[1003:], 1003 + found.members)
        with pytest.raises(DataError, match=r"data\.balance.*'x'"):
            sort_by_class((reader,), "x", context, apart=False)
    context.barrier()
