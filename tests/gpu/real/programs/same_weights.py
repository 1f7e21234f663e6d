"""Require that the newest checkpoints of two runs have equal bits: same_weights.py RUN RUN"""

import sys
from pathlib import Path

import numpy as np

import mpidl  # noqa: F401  (loads MPI before h5py)


def read(run):
    import h5py

    with h5py.File(max(Path(run, "checkpoints").glob("step-*.h5"))) as file:
        return {name: file[name][()] for name in file if name.startswith(("param", "optim"))}


first, second = map(read, sys.argv[1:])
assert "parameters" in first
np.testing.assert_equal(first, second)
