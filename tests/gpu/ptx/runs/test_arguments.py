"""Forms of arguments, and several GPUs in one process, with the real CuPy."""

import pytest

from tests.gpu.ptx.runs.helpers import WHOLE, interpret

pytestmark = [pytest.mark.needs("cuda"), pytest.mark.timeout(3600), pytest.mark.slow]

PROGRAM = """
import os
from concurrent.futures import ThreadPoolExecutor
os.environ |= {"MPIDL_GPU_TRIALS": "off", "MPIDL_SOFTGPU": "80,3,2"}
import numpy as np, pytest, mpidl
from tests.gpu.ptx.install import install
from tests.gpu.ptx.memory import Fault
from tests.support.devices.forms import build, run_pass
install()
import cupy
x = cupy.ones((2, 4), "f4")
cpu, gpu = mpidl.create_ops("auto", 2), mpidl.create_ops("auto", 1)
assert (cpu.name, gpu.name) == ("numpy", "cupy")
def run(ops):
    return ops.to_host(run_pass(build(ops, mpidl.nn.Dense(3, relu=True), (4,)), x)[1])
np.testing.assert_allclose(ThreadPoolExecutor(1).submit(run, gpu).result(), run(cpu), atol=1e-5)
with pytest.raises(Fault, match="illegal address"):
    gpu.relu_forward(x, x)
"""


def test_a_sample_of_forms_agrees_with_the_cpu():
    done = interpret("-m", "tests.support.devices.forms", 600 if WHOLE else 20)
    assert done.returncode == 0, done.stderr


def test_memory_belongs_to_one_gpu_and_a_gpu_can_be_full():
    done = interpret("-c", PROGRAM)
    assert done.returncode == 0 and "memory is full" in done.stderr, done.stderr
