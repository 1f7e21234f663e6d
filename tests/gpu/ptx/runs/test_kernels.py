"""The self-test, memory traffic and planted bugs of the compiled kernels."""

import json

import pytest

from tests.gpu.ptx.runs.helpers import WHOLE, interpret

pytestmark = [pytest.mark.needs("cuda"), pytest.mark.timeout(3600), pytest.mark.slow]

PROLOGUE = """
import json, os, ml_dtypes, numpy as np, mpidl
from tests.gpu.ptx.install import install
install()
import cupy
from mpidl.backend import kernels
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.cuda.checks import trials
from mpidl.backend.cupy_ops import CupyOps
from mpidl.backend.self_test_inputs import operations
from tests.gpu.ptx.memory import counts
cupy.cuda.set_allocator(None)
ops = CupyOps()
"""
TRAFFIC = """
ratios = {}
for side, channels, k, stride in ((56, 32, 3, 1), (56, 32, 3, 2), (56, 32, 7, 1), (14, 192, 5, 1)):
    window = (1, k, k), (1, stride, stride), (0, k // 2, k // 2)
    g = ConvGeometry((1, side, side), channels, channels, *window, groups=channels)
    x, y = (cupy.zeros((2, *size, channels), ml_dtypes.bfloat16) for size in (g.size, g.out_size))
    w, dw = (cupy.zeros((1, k, k, 1, channels), dtype) for dtype in (x.dtype, np.float32))
    for name, arguments in {
        "conv_forward": (x, w, None, y),
        "conv_backward_input": (y, w, x),
        "conv_backward_weights": (x, y, dw, None),
    }.items():
        counts.clear()
        getattr(ops, name)(*arguments, g)
        ratios[f"{name} {side} {k} {stride}"] = counts["bytes"] / (x.nbytes + y.nbytes + w.nbytes)
print(json.dumps(ratios))
"""
PLANT = """
variant, operation = trials.KernelVariant(np.dtype(np.float16)), operations.{operation}
assert trials._compare(ops, operation, variant) <= 1
print("healthy", flush=True)
read = kernels.cuda_source
kernels.cuda_source = lambda family: read(family).replace({before!r}, {after!r})
print("gap", trials._compare(ops, operation, variant))
"""
STALE = """
x, y = cupy.ones(64, np.float32), cupy.empty(64, np.float32)
launch = ops.capture(lambda: ops.relu_forward(x, y))
launch()
print("healthy", flush=True)
del x
launch()
"""
# By kind of bug: an operation that runs the kernel, the source to replace, and the symptom
BUGS = {
    "fragment layout": ("attention", "from[i % 2 * 2 + 1]", "from[i % 2 * 2]", "gap"),
    # A 16-bit product overflows at a size that the interpreter can run
    "index overflow": (
        "convolution",
        "valid ? line * stride : 0",
        "valid ? short(line * stride) : 0",
        "illegal address",
    ),
    "misalignment": ("attention", "(HEAD + PACK)", "(HEAD + PACK / 2)", "misaligned address"),
}
# Each architecture takes a share of the kernel variants. sm_70 has no tensor-core kernels.
SHARES = [(70, "0/3"), (80, "1/2"), (90, "0/2")]


@pytest.mark.parametrize(("architecture", "share"), SHARES)
def test_self_test_passes(architecture, share):
    options = "--share", "0/1" if WHOLE else share
    job = interpret("-m", "tests.gpu.ptx.selftest", *options, architecture=architecture)
    assert job.returncode == 0 and job.stdout.count("passed") > 80, job.stdout + job.stderr


@pytest.mark.ci
def test_sample_of_the_self_test_passes():
    names = "kernel relu_forward", "way graphs", "way epilogue DGELU"
    job = interpret("-m", "tests.gpu.ptx.selftest", "--share=0/9", *names, architecture=90)
    assert job.returncode == 0 and job.stdout.count("passed") == 3, job.stdout + job.stderr


def test_depthwise_convolutions_move_few_more_bytes_than_necessary():
    job = interpret("-c", PROLOGUE + TRAFFIC)
    assert job.returncode == 0, job.stderr
    ratios = json.loads(job.stdout)
    assert len(ratios) == 12 and all(1 <= ratio <= 1.5 for ratio in ratios.values()), ratios


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_detected(bug):
    operation, before, after, symptom = BUGS[bug]
    job = interpret("-c", PROLOGUE + PLANT.format(operation=operation, before=before, after=after))
    assert "healthy" in job.stdout, job.stderr
    if symptom == "gap":
        assert float(job.stdout.split()[-1]) > 1
    else:
        assert symptom in job.stderr, job.stdout + job.stderr


def test_stale_address_in_a_graph_is_detected():
    job = interpret("-c", PROLOGUE + STALE)
    assert "healthy" in job.stdout and "illegal address" in job.stderr, job.stderr
