"""Start programs in the environment that has the real CuPy."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.jobs.helpers import environment
from tests.paths import ROOT

PYTHON = Path(sys.prefix, "cuda", "bin", "python")
WHOLE = os.environ.get("MPIDL_TEST_INTERPRETER") == "whole"


def interpret(*args, architecture=80, ranks=1):
    """Run `python ARGS` with one interpreted GPU per rank, and return the finished process."""
    if not PYTHON.exists():
        pytest.skip("needs the real CuPy: scripts/setup.sh cuda")
    if shutil.which("gcc") is None:
        pytest.skip("the PTX interpreter needs gcc")
    variables = environment(MPIDL_SOFTGPU=f"{architecture},{ranks}", PYTHONPATH=str(ROOT))
    library = Path(sys.prefix, "lib", "libmpi.so.40")
    if library.exists():  # the MPI that belongs to mpirun
        variables["MPI4PY_LIBMPI"] = str(library)
    launcher = ["mpirun", "-n", str(ranks)] if ranks > 1 else []
    command = [*launcher, PYTHON, *map(str, args)]
    return subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
