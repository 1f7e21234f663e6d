"""Instructions in which the threads of a warp exchange values: shuffles, votes and tensor cores.

The fragment layouts are CuTe layouts, with the shapes and strides that CUTLASS has in
cute/atom/mma_traits_sm80.hpp and copy_traits_sm75.hpp. They are independent of mpidl's kernels.
"""

import math

import numpy as np

from tests.gpu.ptx.memory import WORDS
from tests.gpu.ptx.numbers import F32, F64, PRED, S32, S64, TF32_BITS, TYPES, U32, round_to
from tests.gpu.ptx.threads import WARP


def _offsets(shape, strides):
    return np.dot(strides, np.unravel_index(np.arange(math.prod(shape)), shape, order="F"))


def _layout(lanes, values):
    """Return the column-major matrix index of each (lane, value), from two (shape, strides)."""
    return _offsets(*lanes)[:, None] + _offsets(*values)


_SUMS = _layout(((4, 8), (32, 1)), ((2, 2), (16, 8)))
# By the depth of the product
_LEFT = {
    16: _layout(((4, 8), (32, 1)), ((2, 2, 2), (16, 8, 128))),
    8: _layout(((4, 8), (16, 1)), ((2, 2), (8, 64))),
}
_RIGHT = {
    16: _layout(((4, 8), (16, 1)), ((2, 2), (8, 64))),
    8: _layout(((4, 8), (8, 1)), ((2,), (32,))),
}
_LOADED = _layout(((32,), (2,)), ((2, 4), (1, 64)))
_TRANSPOSED = _layout(((4, 8), (16, 1)), ((2, 4), (8, 64)))


def shuffle(threads, instruction):
    targets, source, operand, control, _ = instruction.operands
    values, ids = threads.scatter(threads.get(source, U32)), threads.ids[threads.active]
    lane, operand, control = ids % WARP, threads.get(operand, S32) & 31, threads.get(control, S32)
    segment, mode = control >> 8 & 31, instruction.modifiers[1]
    limit = lane & segment | control & 31 & ~segment
    peer = {
        "up": lane - operand,
        "down": lane + operand,
        "bfly": lane ^ operand,
        "idx": lane & segment | operand & ~segment,
    }[mode]
    is_valid = peer >= limit if mode == "up" else peer <= limit
    target, _, predicate = targets.partition("|")
    threads.put(target, U32, values[ids - lane + np.where(is_valid, peer, lane)])
    threads.put(predicate or "_", PRED, is_valid)


def vote(threads, instruction):
    """Execute `vote` or `activemask`."""

    def ballot(operand):
        votes = threads.scatter(threads.get(operand, PRED)).reshape(-1, WARP).astype(S64)
        return (votes << np.arange(WARP)).sum(axis=1)[threads.ids[threads.active] // WARP]

    target, predicate, *_ = *instruction.operands, "1"
    mask, dtype = ballot(predicate), instruction.types[-1]
    result = mask == ballot("1") if "all" in instruction.modifiers else mask.astype(dtype)
    threads.put(target, dtype, result)


def load_matrices(threads, instruction):
    """Execute `ldmatrix.x4`."""
    targets, address = instruction.operands
    rows = WORDS[2].reshape(-1, 8)[threads.locate(address, "shared", 16) // 16]
    layout = _TRANSPOSED if "trans" in instruction.modifiers else _LOADED
    fragments = np.ascontiguousarray(rows.reshape(-1, 8 * WARP)[:, layout]).reshape(-1, 8).view(U32)
    for target, values in zip(targets, fragments.T, strict=True):
        threads.put(target, U32, values)


def _assemble(threads, registers, kind, layout, rows):
    """Return the transposed matrix of each warp in float64."""
    bits = np.stack([threads.each(name, U32) for name in registers], axis=1)
    values = (bits & TF32_BITS).view(F32) if kind == "tf32" else bits.view(TYPES[kind])
    matrices = np.empty((threads.count // WARP, layout.size), F64)
    matrices[:, layout.ravel()] = values.reshape(len(matrices), -1)
    return matrices.reshape(len(matrices), -1, rows)


def multiply_matrices(threads, instruction):
    """Execute `mma.m16n8k8` or `mma.m16n8k16`. Like a tensor core, it truncates the result."""
    modifiers, (targets, left, right, addend) = instruction.modifiers, instruction.operands
    depth = 16 if "m16n8k16" in modifiers else 8
    left = _assemble(threads, left, modifiers[-3], _LEFT[depth], 16)
    right = _assemble(threads, right, modifiers[-2], _RIGHT[depth], 8)
    sums = right.swapaxes(1, 2) @ left + _assemble(threads, addend, "f32", _SUMS, 16)
    fragments = round_to(sums, F32, ("rz",)).reshape(-1, _SUMS.size)[:, _SUMS].reshape(-1, 4)
    for target, values in zip(targets, fragments.T, strict=True):
        threads.put(target, F32, values)


HANDLERS = {
    "shfl": shuffle,
    "vote": vote,
    "activemask": vote,
    "ldmatrix": load_matrices,
    "mma": multiply_matrices,
}
