"""Who we are, and stopping together."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
import pytest

from mpidl.collectives import all_reduce
from mpidl.collectives.group import Group
from mpidl.comm.context import clock_offset
from mpidl.errors import DataError, MpidlError

pytestmark = pytest.mark.mpi


@pytest.mark.ranks(1, 2)
def test_ranks_and_nodes(context: Any) -> None:
    assert context.allgather_object(context.rank, int) == list(range(context.size))
    assert context.nodes == 1 and context.node == 0
    assert context.allgather_object(context.local_rank, int) == list(range(context.size))
    assert context.local_size == context.size and context.threads >= 1


@pytest.mark.ranks(2, 3)
def test_clocks_are_compared_with_that_of_rank_0(context: Any) -> None:
    def clock() -> float:
        return time.monotonic() + 100 * context.rank

    ahead, error = clock_offset(context, range(1, context.size), clock)
    assert abs(ahead - 100 * context.rank) <= error + 1e-6
    assert clock_offset(context, []) == (0.0, 0.0)


@pytest.mark.ranks(1, 2, 3)
def test_an_error_on_the_last_rank_is_raised_on_all(context: Any) -> None:
    with pytest.raises(DataError, match="broken") as caught, context.fail_together("testing"):
        if context.rank == context.size - 1:
            raise DataError("broken", where="file.h5", remedy="mend it")
    assert caught.value.agreed
    assert caught.value.remedy == "mend it"
    assert f"rank {context.size - 1}" in str(caught.value) and "file.h5" in str(caught.value)


def test_foreign_exceptions_are_wrapped(context: Any) -> None:
    with (
        pytest.raises(MpidlError, match=r"ValueError: odd \(while testing\)"),
        context.fail_together("testing"),
    ):
        if context.rank == 0:
            raise ValueError("odd")


def test_no_error_means_no_error(context: Any) -> None:
    with context.fail_together("testing"):
        pass
    assert context.on_root(lambda: 42, "testing", int) == 42


def test_on_root_shares_the_error(context: Any) -> None:
    def fail() -> None:
        raise OSError(28, "No space left on device")

    with pytest.raises(MpidlError, match="free space"):
        context.on_root(fail, "testing")


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("step", [1 << 30, 7])
def test_arrays_of_all_ranks_are_joined_in_place(context: Any, step: int, monkeypatch: Any) -> None:
    """Of any lengths, in messages of any size, also where a rank has another dtype."""
    monkeypatch.setattr("mpidl.comm.objects.STEP", step)
    own = np.arange(context.rank + 2, dtype=np.float32) + 10 * context.rank
    mixed = own.astype(np.float64) if context.rank else own
    arrays = {"a": own, "none": own[:0], "mixed": mixed}
    context.join_arrays(arrays)
    whole = [10 * rank + number for rank in range(context.size) for number in range(rank + 2)]
    assert arrays["a"].dtype == np.float32 and arrays["a"].tolist() == whole
    assert not arrays["none"].size and arrays["mixed"].tolist() == whole


def test_empty_arrays_do_not_affect_the_joined_dtype(context: Any) -> None:
    last = context.rank == context.size - 1
    arrays = {"ids": np.array([2**60 + 1]) if last else np.empty(0, np.float32)}
    context.join_arrays(arrays)
    assert arrays["ids"].dtype == np.int64 and arrays["ids"].tolist() == [2**60 + 1]


@pytest.mark.ci
@pytest.mark.ranks(2)
def test_a_group_frees_the_subgroups_of_a_program(context):
    group = Group(context.comm)
    part = Group(context.comm)
    group.subgroups.append(part)
    group.free()
    assert part.is_freed


@pytest.mark.ci
@pytest.mark.ranks(2)
@pytest.mark.parametrize("algorithm", ["auto", "ring"])
def test_long_long_is_summed_as_int64(context, algorithm):
    values = np.arange(5).astype("q" if context.rank else "l")
    all_reduce(values, comm=context.comm, algorithm=algorithm)
    np.testing.assert_array_equal(values, context.size * np.arange(5))
