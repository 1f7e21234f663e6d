"""What the flight recorder has of the rounds of collectives."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.collectives import all_reduce, broadcast
from mpidl.collectives.group import get_complete_group
from mpidl.comm.fault import flight
from mpidl.comm.fault.recorder import Recorder

pytestmark = pytest.mark.mpi


@pytest.mark.ranks(2, 3)
def test_each_collective_has_its_algorithm_and_rounds(context: Any, tmp_path: Path) -> None:
    """Also those that take the short way into shared memory."""
    group = get_complete_group(context.comm)
    recorder = Recorder(tmp_path, context.rank, context.size)
    x = np.ones(1000, np.float32)
    all_reduce(x, comm=group, name="gradients")
    all_reduce(x, comm=group, algorithm="ring", op="max")
    all_reduce(np.ones(100_000), comm=group, algorithm="ring")
    broadcast(x, comm=group)
    recorder.close()
    all_reduce(x, comm=group)  # is not recorded any more
    short, ring, large, tree = flight.read(recorder.path)[0].collectives[-4:]
    assert (short.what, short.nbytes) == ("all_reduce (sum), gradients", 4000)
    assert short.algorithm == "shared memory" if group.fast else short.algorithm
    assert (ring.what, ring.algorithm) == ("all_reduce (max)", "ring")
    assert large.algorithm == "ring" and tree.algorithm == "broadcast"
    before = (context.rank - 1) % context.size
    for one, nbytes in ((ring, 4000), (large, 800_000)):
        assert (one.state, one.round, one.peer) == ("done", 2 * (context.size - 1), before)
        assert abs(one.awaited - nbytes / context.size) <= 8
