"""The algorithms "ring" and "native" make exactly the MPI calls that the manual names."""

from collections import Counter
from contextlib import contextmanager

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend import create_ops
from mpidl.collectives import all_reduce, api, dispatch
from mpidl.comm.nodes import tcp
from mpidl.errors import CollectiveError
from mpidl.nn import Dense, Model
from mpidl.sync import AllReduce
from tests.support.collectives.count_limits import METHODS
from tests.support.collectives.pieces import group  # noqa: F401
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3, 4)]
# Elements per rank: around the limits of a blocking message, of a piece and of a segment
BLOCKS = (1, 16_128, 16_383, 16_384, 100_000, 600_000)


@contextmanager
def counting(group):
    """Yield the calls of a group's communicator, and the bytes of their first array, by method."""
    calls = Counter()
    nbytes = Counter()
    plain = group.comm

    def counted(name):
        def call(self, *args, **kwargs):
            calls[name] += 1
            nbytes[name] += next(arg.nbytes for arg in args if hasattr(arg, "nbytes"))
            return getattr(plain, name)(*args, **kwargs)

        return call

    group.comm = type("Counting", (type(plain),), {name: counted(name) for name in METHODS})(plain)
    group.guard = "off"  # comparing the ranks' arguments takes a call of its own
    try:
        yield calls, nbytes
    finally:
        group.comm = plain


@pytest.mark.core("0")
@pytest.mark.ci
@pytest.mark.parametrize("piece", [0, tcp.PIECE])
def test_ring_sends_everything_with_sendrecv(group, piece):
    group.piece = piece
    rounds = 2 * (group.size - 1)
    for block in BLOCKS:
        buffer = np.ones(block * group.size, np.float32)
        with counting(group) as (calls, nbytes):
            all_reduce(buffer, comm=group, algorithm="ring")
        assert (buffer == group.size).all()
        assert nbytes == {"Sendrecv": rounds * 4 * block}
        if not piece:
            assert calls == {"Sendrecv": rounds * (2 if block == 600_000 else 1)}


def test_native_calls_allreduce_once(group):
    for block in BLOCKS:
        buffer = np.ones(block, np.float32)
        with counting(group) as (calls, _):
            all_reduce(buffer, comm=group, algorithm="native")
        assert (buffer == group.size).all()
        assert calls == {"Allreduce": 1}


@pytest.mark.parametrize(("algorithm", "piece"), [("ring", 0), ("ring", tcp.PIECE), ("native", 0)])
def test_each_loop_gives_the_result_of_numpy(group, algorithm, piece):
    """The lengths select the loops in the table of execute.py; each second call is repeated."""
    group.piece = piece
    for length in (1, 2, 301, 5003, 70_001):
        for op, dtype in (("sum", "f4"), ("mean", "f8"), ("max", "i4"), ("min", "f2")):
            for seed in range(2):
                rng = np.random.default_rng([seed, length])
                parts = rng.integers(-99, 99, (group.size, length)).astype(dtype)
                buffer = parts[group.rank].copy()
                all_reduce(buffer, comm=group, op=op, algorithm=algorithm)
                assert np.array_equal(buffer, getattr(np, op)(parts, axis=0)), (length, op)


@pytest.mark.parametrize("piece", [0, tcp.PIECE])
@pytest.mark.parametrize("dtype", [np.float32, ml_dtypes.bfloat16])
def test_the_ring_of_auto_is_nonblocking_with_the_same_bits(group, monkeypatch, piece, dtype):
    monkeypatch.setattr(dispatch, "choose", lambda *args, **kwargs: "ring")
    group.piece = piece
    by_ring = np.random.default_rng(group.rank).normal(size=400_001).astype(dtype)
    by_auto = by_ring.copy()
    all_reduce(by_ring, comm=group, algorithm="ring")
    with counting(group) as (calls, _):
        all_reduce(by_auto, comm=group)
    assert calls.keys() == {"Isend", "Irecv"}
    assert by_ring.tobytes() == by_auto.tobytes()


@pytest.mark.parametrize("overlap", ["off", "layers"])
@pytest.mark.parametrize(("algorithm", "method"), [("ring", "Sendrecv"), ("native", "Allreduce")])
def test_the_setting_decides_how_gradients_are_sent(context, algorithm, method, overlap):
    parameters = Model([Dense(512)], (512,), create_ops("numpy")).parameters
    options = AllReduce.Options(algorithm=algorithm, overlap=overlap)
    strategy = AllReduce(parameters, context, options)
    strategy.start()
    parameters.gradients[:] = 1
    with counting(strategy.group) as (_, nbytes):
        strategy.begin_step()
        strategy.queue_exchange()
    assert (parameters.gradient("dense1.weight") == context.size).all()
    assert nbytes.keys() == {method}
    assert nbytes[method] >= 4 * 512 * 512


@pytest.mark.parametrize("op", ["sum", "mean"])
def test_a_repeated_native_call_skips_the_plan_but_compares_the_ranks(group, op, monkeypatch):
    for length in (4, 5):
        all_reduce(np.ones(length), comm=group, op=op, algorithm="native")
    monkeypatch.delattr(api, "_all_reduce")
    values = np.full(4, group.rank + 1.0)
    all_reduce(values, comm=group, op=op, algorithm="native")
    assert (values == getattr(np, op)(np.arange(1.0, group.size + 1))).all()
    with raises(CollectiveError, match="5 x float64"):
        all_reduce(np.ones(4 + (group.rank == 1)), comm=group, op=op, algorithm="native")
