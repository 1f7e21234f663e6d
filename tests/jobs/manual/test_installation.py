"""The manual's way to a parallel h5py, with real packages from conda-forge."""

import shutil

import pytest

from tests.jobs.helpers import has_line
from tests.jobs.manual.clone import copy_package
from tests.jobs.manual.pages import checks

WRITE_TOGETHER = """
import mpidl, h5py
from mpi4py import MPI
world = MPI.COMM_WORLD
with h5py.File("ranks.h5", "w", driver="mpio", comm=world) as file:
    file.create_dataset("ranks", (2,), "i4")[world.rank] = world.rank + 1
world.Barrier()
assert h5py.File("ranks.h5")["ranks"][:].tolist() == [1, 2]
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("micromamba"), reason="micromamba is not installed")
@checks("docs/reference/installation.md", commands="micromamba create")
def test_parallel_h5py(terminal, commands):
    copy_package(terminal.folder)
    del terminal.env["PYTHONPATH"]
    terminal.env["MPIDL_KERNELS"] = "native"
    assert has_line(terminal.run(commands), "HDF5", "parallel (mpio)")
    terminal.save("write.py", WRITE_TOGETHER)
    terminal.run("micromamba run -p ~/mpidl-env mpirun -n 2 python write.py")
