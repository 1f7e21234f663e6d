"""A program that does not import mpidl behaves as if mpidl were not installed."""

import json
import os
import subprocess
import sys

import pytest

DESCRIBE = """
import json, sys
import torch, h5py, mpi4py
from mpi4py import MPI

with open("/proc/self/maps") as maps:
    libraries = sorted({line.split()[-1] for line in maps if ".so" in line})
print(json.dumps({
    "finders": [getattr(finder, "__name__", type(finder).__name__) for finder in sys.meta_path],
    "rc": [mpi4py.rc.initialize, mpi4py.rc.finalize],
    "libraries": libraries,
    "modules": [name for name in sys.modules if name.partition(".")[0] == "mpidl"],
    "ranks": MPI.COMM_WORLD.Get_size(),
    "registered": hasattr(torch.distributed.Backend, "MPIDL"),
}))
"""


def describe_process(folder, autoload):
    variables = os.environ | {"TORCH_DEVICE_BACKEND_AUTOLOAD": autoload}
    command = ["mpirun", "-n", "1", sys.executable, "-c", DESCRIBE]
    return json.loads(subprocess.check_output(command, cwd=folder, env=variables))


def test_importing_torch_only_registers_the_backend(tmp_path):
    pytest.importorskip("torch")
    installed, absent = (describe_process(tmp_path, autoload) for autoload in "10")
    assert installed.pop("registered") and not absent.pop("registered")
    assert installed == absent


def test_loading_mpi_restores_the_options_of_mpi4py(tmp_path):
    program = (
        "import mpi4py, mpidl.comm.mpi as mpi; before = mpi4py.rc.initialize, mpi4py.rc.finalize\n"
        "assert not mpi.load().Is_initialized()\n"
        "assert (mpi4py.rc.initialize, mpi4py.rc.finalize) == before"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
