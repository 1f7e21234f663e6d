"""Compares each public collective with NumPy, for drawn lengths, dtypes, shapes and roots."""

import random
from itertools import product

import ml_dtypes
import numpy as np

from mpidl import collectives
from mpidl.collectives.algorithms import ALL_GATHER, ALL_REDUCE

REDUCTIONS = {"sum": np.sum, "mean": np.mean, "product": np.prod, "min": np.min, "max": np.max}
DTYPES = [*"fdefdbBhHiIlL", ml_dtypes.bfloat16]


def draw_parts(rng, ranks, length, op="sum", dtypes=None):
    """Return one row for each rank, whose reduction is exact in any order."""
    dtype = np.dtype(rng.choice(dtypes or DTYPES + ["F", "D"] * (op in ("sum", "mean"))))
    parts = np.random.default_rng(rng.getrandbits(32)).integers(1, 10, (ranks, length))
    if op == "product":
        parts = 1 + (parts > 6)
    elif dtype.kind != "u":
        parts -= 5
    parts = parts.astype(dtype)
    if dtype.kind == "c":
        parts += 1j * parts[:, ::-1]
    return parts


def reduce_parts(parts, op):
    if parts.dtype.kind == "c":
        return reduce_parts(parts.real, op) + 1j * reduce_parts(parts.imag, op)
    result = REDUCTIONS[op](parts.astype(np.float64), axis=0)
    if parts.dtype.kind in "iu":
        result = np.floor(result).astype(np.int64)
    return result.astype(parts.dtype)


class DrawnCall:
    """The arguments of one call on this rank, and the inputs of all ranks."""

    def __init__(self, rng, group, length, op, convert):
        self.parts = draw_parts(rng, group.size, length, op)
        self.reduced = reduce_parts(self.parts, op)
        self.root = rng.randrange(group.size)
        borders = [rank * length // group.size for rank in range(group.size + 1)]
        blocks = list(map(slice, borders, borders[1:]))
        self.block = blocks[group.rank]
        self.joined = np.concatenate([self.parts[rank, at] for rank, at in enumerate(blocks)])
        shape = rng.choice([(length,), (length,), (1, length), (length, 1, 1)])
        self.fresh = lambda: convert(self.parts[group.rank].reshape(shape).copy())


def check_collectives(group, seed, lengths, convert=np.asarray):
    """Run all operations on a group. Return the calls whose results are wrong on this rank."""
    rng = random.Random(seed)
    wrong = []

    def draw(op="sum", factor=1):
        return DrawnCall(rng, group, factor * rng.choice(lengths), op, convert)

    def compare(actual, expected, *label):
        actual = actual.get() if hasattr(actual, "get") else actual
        if not np.array_equal(actual.ravel(), expected.ravel()) or group.call is not None:
            wrong.append((*label, expected.dtype, expected.shape))

    for algorithm, op in product(["auto", *ALL_REDUCE], REDUCTIONS):
        call = draw(op)
        for _ in range(1 + (algorithm == "ring")):  # a repeated ring has its own code path
            collectives.all_reduce(x := call.fresh(), comm=group, op=op, algorithm=algorithm)
            compare(x, call.reduced, algorithm, op)
    for op in REDUCTIONS:
        call = draw(op)
        collectives.reduce(x := call.fresh(), comm=group, op=op, root=call.root)
        if group.rank == call.root:
            compare(x, call.reduced, "reduce", op)
        block = collectives.reduce_scatter(call.fresh(), comm=group, op=op)
        compare(block, call.reduced[call.block], "reduce_scatter", op)
    for algorithm in ["auto", *ALL_GATHER]:
        call = draw()
        collectives.all_gather(x := call.fresh(), comm=group, algorithm=algorithm)
        compare(x, call.joined, "all_gather", algorithm)
        collectives.gather(x := call.fresh(), comm=group, root=call.root)
        if group.rank == call.root:
            compare(x, call.joined, "gather")
        collectives.broadcast(x := call.fresh(), comm=group, root=call.root)
        compare(x, call.parts[call.root], "broadcast")
        block = collectives.scatter(call.fresh(), comm=group, root=call.root)
        compare(block, call.parts[call.root, call.block], "scatter")
        call = draw(factor=group.size)
        call.parts.flags.writeable = False
        sent = rng.choice([call.fresh(), call.parts[group.rank]])
        received = rng.choice([call.fresh(), call.joined])
        collectives.all_to_all(sent, received, comm=group)
        compare(received, call.parts[:, call.block], "all_to_all")
        tag = rng.choice([0, 127, 128, 2000])
        if call.root and group.rank == call.root:
            collectives.send(sent, 0, comm=group, tag=tag)
        elif call.root and group.rank == 0:
            collectives.recv(received, call.root, comm=group, tag=tag)
            compare(received, call.parts[call.root], "recv")
    return wrong
