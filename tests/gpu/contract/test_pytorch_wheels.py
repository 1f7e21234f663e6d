"""The real CuPy alongside a CUDA build of PyTorch. `make test-wheels` creates the environments."""

import os
import subprocess
import sys

import pytest

EXPECTED = os.environ.get("MPIDL_TEST_WHEELS")
pytestmark = [
    pytest.mark.skipif(not EXPECTED, reason="needs PyTorch's wheels: make test-wheels"),
    pytest.mark.slow,
]

PROGRAM = """
import {imports}
from pathlib import Path
from mpidl.backend.cupy_ops import load_cufft
load_cufft()
from cupy.cuda import compiler, cufft, nccl
from mpidl.backend.cuda.matmul import cublaslt
from mpidl.backend.kernels import cuda_source

library = cublaslt.open_library()
assert all(hasattr(library, name) for name in cublaslt.PROTOTYPES)
loaded = {{line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines()}}
assert os.path.realpath(library._name) in loaded
assert len([path for path in loaded if "libnccl.so" in path]) == 1
assert library.cublasLtGetVersion() and nccl.get_version() and cufft.getVersion()
compiler._get_arch_for_options_for_nvrtc = lambda arch: (f"-arch=sm_{{arch}}", "cubin")  # no driver
options = ("--std=c++17", "-DREAL=float")
assert compiler.compile_using_nvrtc(cuda_source("optim"), options, arch="80")[0]
import torch
"""


@pytest.mark.parametrize("imports", ["os, torch, cupy", "os, cupy"])
def test_libraries_load_in_either_order_of_imports(imports):
    subprocess.run([sys.executable, "-c", PROGRAM.format(imports=imports)], check=True)


def test_doctor_reports_only_mixed_versions():
    from mpidl.cluster.doctor.examine import check_cuda_versions

    assert len(check_cuda_versions()) == (EXPECTED == "mixed")
