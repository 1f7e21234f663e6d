"""The instructions of kernels/cuda/mma.cuh: each assembles, and its model on the CPU does what the
PTX ISA says."""

from __future__ import annotations

from typing import Any

import ml_dtypes
import numpy as np
import pytest

from mpidl.backend.kernels import expand_includes
from tests.gpu.mock_cupy.harness import HostModule

pytestmark = pytest.mark.ci

LANES = np.arange(32)
GROUP, PLACE = LANES // 4, LANES % 4

MULTIPLY = """#include "mma.cuh"
extern "C" __global__ void multiply(const unsigned *a, const unsigned *b, float *d) {
    unsigned left[4], right[2];
    float sums[4];
    const int lane = threadIdx.x;
    for (int i = 0; i < 4; i++) left[i] = a[lane * 4 + i], sums[i] = d[lane * 4 + i];
    for (int i = 0; i < 2; i++) right[i] = b[lane * 2 + i];
    CALL;
    for (int i = 0; i < 4; i++) d[lane * 4 + i] = sums[i];
}
"""
LOAD = """#include "mma.cuh"
extern "C" __global__ void load(const u8 *x, unsigned *plain, unsigned *turned, int count) {
    __shared__ Pack rows[32];
    unsigned r[4];
    copy_async(rows + threadIdx.x, x + threadIdx.x * 16, threadIdx.x < count);
    copy_commit();
    WAIT
    __syncwarp();
    load_matrix(r, rows + threadIdx.x);
    for (int i = 0; i < 4; i++) plain[threadIdx.x * 4 + i] = r[i];
    load_matrix_transposed(r, rows + threadIdx.x);
    for (int i = 0; i < 4; i++) turned[threadIdx.x * 4 + i] = r[i];
}
"""
CALLS = {
    "f16": "mma(sums, left, right, REAL())",
    "bf16": "mma(sums, left, right, REAL())",
    "float": "mma_tf32(sums, left, right)",
}


def module(code: str, real: str, order: int = 0) -> HostModule:
    made = HostModule(expand_includes(code), [f"-DREAL={real}", "-DACC=float"])
    made.order = order
    return made


def pairs(matrix: Any, rows: Any, columns: Any, down: int, across: int) -> Any:
    """Registers of two numbers of 16 bits: those at (row, column) and at the next place."""
    low = matrix[rows, columns].view(np.uint16).astype(np.uint32)
    return low | matrix[rows + down, columns + across].view(np.uint16).astype(np.uint32) << 16


@pytest.mark.core("*-5")
@pytest.mark.parametrize("order", [0, 1, 5])
@pytest.mark.parametrize("real", ["f16", "bf16", "float"])
def test_products_are_those_of_the_matrices(
    real: str, order: int, rng: np.random.Generator
) -> None:
    dtype = {"f16": np.float16, "bf16": ml_dtypes.bfloat16, "float": np.float32}[real]
    depth = 8 if real == "float" else 16
    a = rng.standard_normal((16, depth)).astype(dtype)
    b = rng.standard_normal((depth, 8)).astype(dtype)
    c = rng.standard_normal((16, 8)).astype(np.float32)
    if real == "float":
        a, b = ((m.view(np.uint32) & 0xFFFFE000).view(np.float32) for m in (a, b))
        left = [a[GROUP + i % 2 * 8, PLACE + i // 2 * 4].view(np.uint32) for i in range(4)]
        right = [b[PLACE + i * 4, GROUP].view(np.uint32) for i in range(2)]
    else:
        left = [pairs(a, GROUP + i % 2 * 8, PLACE * 2 + i // 2 * 8, 0, 1) for i in range(4)]
        right = [pairs(b, PLACE * 2 + i * 8, GROUP, 1, 0) for i in range(2)]
    rows = GROUP[:, None] + np.array([0, 0, 8, 8])
    columns = PLACE[:, None] * 2 + np.array([0, 1, 0, 1])
    sums = np.ascontiguousarray(c[rows, columns])
    run = module(MULTIPLY.replace("CALL", CALLS[real]), real, order).get_function("multiply")
    run((1,), (32,), (np.stack(left, 1).copy(), np.stack(right, 1).copy(), sums))
    wanted = c + a.astype(np.float64) @ b.astype(np.float64)
    np.testing.assert_allclose(sums, wanted[rows, columns], rtol=1e-5, atol=1e-5)


@pytest.mark.core("5")
@pytest.mark.parametrize("order", [0, 1, 5])
def test_matrices_are_loaded_as_they_are_and_transposed(
    order: int, rng: np.random.Generator
) -> None:
    x = rng.integers(0, 1 << 16, (4, 8, 8)).astype(np.uint16)
    plain, turned = np.zeros((32, 4), np.uint32), np.zeros((32, 4), np.uint32)
    run = module(LOAD.replace("WAIT", "copy_wait<0>();"), "f16", order).get_function("load")
    run((1,), (32,), (x.reshape(-1).view(np.uint8), plain, turned, np.int32(29)))
    x[3, 5:] = 0  # rows that are not valid
    for i, matrix in enumerate(x):
        np.testing.assert_array_equal(plain[:, i], pairs(matrix, GROUP, PLACE * 2, 0, 1))
        np.testing.assert_array_equal(turned[:, i], pairs(matrix.T, GROUP, PLACE * 2, 0, 1))


def test_a_copy_without_a_wait_has_not_arrived() -> None:
    x, found = np.zeros(512, np.uint8), np.zeros((2, 32, 4), np.uint32)
    run = module(LOAD.replace("WAIT", "copy_wait<1>();"), "f16").get_function("load")
    run((1,), (32,), (x, *found, np.int32(32)))
    assert (found == 0xFFFFFFFF).all()


@pytest.mark.core
def test_what_a_gpu_refuses_is_an_error() -> None:
    run = module(LOAD.replace("WAIT", "copy_wait<0>();"), "f16").get_function("load")
    out = np.zeros((2, 32, 4), np.uint32)
    memory = np.zeros(1040, np.uint8)
    odd = memory[8 + -memory.ctypes.data % 16 :][:512]
    with pytest.raises(AssertionError, match="not aligned"):
        run((1,), (32,), (odd, *out, np.int32(32)))
    part = module(MULTIPLY.replace("CALL", CALLS["f16"]), "f16").get_function("multiply")
    with pytest.raises(AssertionError, match="whole warps"):
        part((1,), (16,), (*out, np.zeros((32, 4), np.float32)))


@pytest.mark.core("bf16-sm_80")
@pytest.mark.parametrize("architecture", ["sm_80", "sm_90"])
@pytest.mark.parametrize("real", ["f16", "bf16", "float"])
def test_the_instructions_assemble(real: str, architecture: str) -> None:
    pytest.importorskip("cuda.bindings.nvrtc", reason="cuda-bindings is not installed")
    from tests.gpu.mock_cupy.nvrtc import compile_cubin

    options = [f"--gpu-architecture={architecture}", f"-DREAL={real}", "-DACC=float"]
    for code in (MULTIPLY.replace("CALL", CALLS[real]), LOAD.replace("WAIT", "copy_wait<0>();")):
        cubin, log = compile_cubin(expand_includes(code), [*options, "--std=c++17"])
        assert cubin[:4] == b"\x7fELF" and "warning" not in log, log
