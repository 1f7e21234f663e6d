"""A program may end in any way while it has a file open through MPI-IO."""

import pytest

from mpidl.data.storage.hdf5 import h5py
from tests.jobs.helpers import finish, start

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not h5py.get_config().mpi, reason="serial h5py")]

SCRIPT = """
import os, sys
os.environ["OMPI_MCA_sharedfp_sm_priority"] = "1"  # selects the component of several nodes
{imports}
import numpy as np
from mpidl import data, init
job = init()
with data.ShardWriter(sys.argv[1], shared=True) as writer:
    writer.append(x=np.ones((8, 3), "float32"))
reader = data.Reader(sys.argv[1], comm=job, driver="mpio")
reader.read([(0, 4)])
assert not [name for name in os.listdir(sys.argv[1]) if ".h5-" in name]
{ending}
"""
IMPORTS = {
    "mpidl": "import mpidl.data.storage.hdf5",
    "mpi4py first": "from mpi4py import MPI",
    "mpi4py last": "import mpidl.data.storage.hdf5\nfrom mpi4py import MPI",
}
ENDINGS = {
    "with reader: sys.exit(75)": 75,
    "with reader: sys.exit(0)": 0,
    "pass": 0,
    "from mpi4py import MPI; MPI.Finalize()": 0,
}


@pytest.mark.parametrize("imports", IMPORTS)
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_exit_status_is_kept(tmp_path, imports, ending):
    script = tmp_path / "train.py"
    script.write_text(SCRIPT.format(imports=IMPORTS[imports], ending=ending))
    job = finish(start(2, "python", str(script), str(tmp_path / "data")))
    assert job.status == ENDINGS[ending] and "MPI_FINALIZE" not in job.err, job.err
