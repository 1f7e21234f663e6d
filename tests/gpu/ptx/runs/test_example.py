"""The RawKernel layer of examples/toolkit, with the real CuPy."""

import pytest

from tests.gpu.ptx.runs.helpers import interpret
from tests.paths import ROOT

pytestmark = [pytest.mark.needs("cuda"), pytest.mark.timeout(3600)]

PROGRAM = """
import os, runpy, sys
import numpy as np
import mpidl
from tests.gpu.ptx.install import install
os.environ["MPIDL_GPU_TRIALS"] = "off"  # its subprocess would not have the interpreter
sys.modules["torch"] = None
install()
Snake = runpy.run_path(sys.argv[1], run_name="__main__")["Snake"]
x, results = np.random.default_rng(0).normal(size=(90, 3)).astype(np.float32), []
for ops in map(mpidl.create_ops, ("numpy", "cupy")):
    model = mpidl.nn.Model([Snake()], (3,), ops, input_gradient=True)
    model.parameters.initialize(0)
    y, backward = model.forward(x, train=True)
    arrays = y, backward(y.copy()), model.parameters.gradients
    results.append(np.concatenate([ops.to_host(array).ravel() for array in arrays]))
np.testing.assert_allclose(*results, rtol=1e-4, atol=1e-5)
"""


def test_the_kernels_of_the_example_agree_with_numpy():
    done = interpret("-c", PROGRAM, ROOT / "examples/toolkit/snake.py")
    assert done.returncode == 0 and "with cupy" in done.stdout, done.stderr
