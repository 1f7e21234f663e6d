"""The interpreter on small PTX programs: results, faults and tensor-core rounding."""

import ctypes

import numpy as np
import pytest

from tests.gpu.ptx.launch import launch
from tests.gpu.ptx.memory import Fault, counts, heap
from tests.gpu.ptx.ptx import Module

pytestmark = pytest.mark.core

KERNEL = """
.visible .entry kernel(.param .u64 data) {{
    .shared .align 16 .b8 tile[512];
    ld.param.u64 %rd1, [data];
    mov.u32 %r1, %tid.x;
    mul.wide.u32 %rd2, %r1, 4;
    add.s64 %rd3, %rd1, %rd2;
    ld.global.b32 %r2, [%rd3];
    {}
    st.global.b32 [%rd3], %r2;
    ret;
}}
"""


def run(code, values):
    """Run `code` on one block. Thread i has values[i] in %r2, its address in %rd3, and i in %r1."""
    address = heap.allocate(values.nbytes)
    ctypes.memmove(address, values.ctypes.data, values.nbytes)
    kernel = Module(KERNEL.format(code)).functions["kernel"]
    launch(kernel, (1, 1, 1), (len(values), 1, 1), 0, [address.to_bytes(8, "little")])
    return np.frombuffer(ctypes.string_at(address, values.nbytes), values.dtype)


NUMBERS = np.random.default_rng(0).integers(-1000, 1000, 64, dtype=np.int32)
LOOP = "mov.u32 %r3, 0; L: add.s32 %r2, %r2, 2; add.s32 %r3, %r3, 1; setp.le.s32 %p1, %r3, %r1;"


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("div.s32 %r2, %r2, 7;", np.trunc(NUMBERS / 7)),
        ("shr.s32 %r2, %r2, 40;", NUMBERS >> 31),
        ("mul.hi.s32 %r2, %r2, 2000000000;", NUMBERS.astype(np.int64) * 2 * 10**9 >> 32),
        ("shfl.sync.bfly.b32 %r2|%p1, %r2, 3, 31, -1;", NUMBERS[np.arange(64) ^ 3]),
        (f"{LOOP} @%p1 bra L; bar.sync 0;", NUMBERS + 2 * np.arange(1, 65)),
    ],
    ids=["division", "shift", "high product", "shuffle", "divergent loop"],
)
def test_integer_instructions(code, expected):
    np.testing.assert_array_equal(run(code, NUMBERS), expected)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("ld.global.b32 %r2, [%rd3+4];", "illegal"),
        ("ld.global.b32 %r2, [%rd1+2];", "misaligned"),
        ("ld.global.v2.b32 {%r2, %r3}, [%rd1+4];", "misaligned"),
        ("mov.u32 %r3, tile; ld.shared.b32 %r2, [%r3+512];", "illegal"),
        ("ld.global.b32 %r2, [%rd9];", "illegal"),
        ("setp.lt.s32 %p1, %r1, 9; @%p1 bra A; bar.sync 0; ret; A: bar.sync 1;", "wait"),
    ],
)
def test_faults(code, message):
    with pytest.raises(Fault, match=message):
        run(code, NUMBERS)


@pytest.mark.parametrize("wait", ["", "cp.async.wait_group 0;"])
def test_asynchronous_copy_arrives_only_with_its_wait(wait):
    copy = "mov.u32 %r3, tile; cp.async.cg.shared.global [%r3], [%rd1], 16, 16;"
    code = f"{copy} cp.async.commit_group; {wait} ld.shared.b32 %r2, [%r3];"
    assert set(run(code, NUMBERS)) == {NUMBERS[0] if wait else -1}


def test_tensor_cores_truncate():
    """1 + 8 x 0.09375 x 2^-23 is 1 + 0.75 ulp, which ordinary addition rounds up."""
    mma = "mma.sync.aligned.m16n8k8.row.col.f32.tf32.tf32.f32"
    left, right = "0f3DC00000", "0f34000000"
    operands = [["%r2", "%r4", "%r5", "%r6"], [left] * 4, [right] * 2, ["%r2"] * 4]
    code = f"{mma} " + ", ".join("{" + ", ".join(names) + "}" for names in operands) + ";"
    assert set(run(code, np.ones(32, np.float32))) == {1}
    assert set(run(code, np.zeros(32, np.float32))) == {0.75 * 2.0**-23}


def test_global_memory_traffic_is_counted():
    counts.clear()
    run("", NUMBERS)
    assert counts["bytes"] == 2 * NUMBERS.nbytes
