"""Files and variables that only some ranks have do not change which messages are sent."""

import json

import numpy as np
import pytest

from mpidl.collectives import Group, all_reduce
from mpidl.collectives.algorithms import native
from mpidl.collectives.dispatch import algorithm_for
from mpidl.comm.rendezvous import Purpose, await_first_collective, barrier_at_start
from mpidl.errors import CollectiveError
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(3)]


def test_a_group_has_the_settings_of_rank_0(context, tmp_path, monkeypatch):
    if context.is_root:
        table = {"version": 1, "all_reduce": {"3x1": [[0, "native"]]}}
        (tmp_path / "tune.json").write_text(json.dumps(table))
        monkeypatch.setenv("MPIDL_TUNE", str(tmp_path / "tune.json"))
        monkeypatch.setenv("MPIDL_GUARD", "on")
    group, values = Group(context, name=f"of rank {context.rank}"), np.ones(4)
    assert algorithm_for("auto", values, group) is native and group.key[0] == "of rank 0"
    all_reduce(values, comm=group, algorithm="ring")
    assert (values == 3).all() and group.guard == "on"
    group.free()


def test_a_rank_without_a_timeout_joins_the_rendezvous(context):
    barrier_at_start(context.comm, 100.0 * context.rank)
    assert context.allgather_object(context.rank, int) == [0, 1, 2]


def test_different_first_calls_are_rejected(context):
    with raises(CollectiveError, match="test_root_settings.py"):
        await_first_collective(context.comm, Purpose(context.rank), 0.0, is_watched=True)
