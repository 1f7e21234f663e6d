"""Reads the files of solver.F90. As a program, it compares runs with a fine run.

python fields.py FINE OTHER...
"""

import sys

import numpy as np
import xarray

CELLS = 32
NAMES = "u", "v", "subgrid_u", "subgrid_v"


def read_snapshots(path):
    """Return each snapshot as one sample, for `mpidl shard --open fields.py:read_snapshots`."""
    fields = np.fromfile(path).reshape(-1, len(NAMES), CELLS, CELLS)
    return xarray.Dataset(
        {name: (("sample", "y", "x"), fields[:, n]) for n, name in enumerate(NAMES)}
    )


def read_velocity(path):
    return read_snapshots(path)[["u", "v"]].to_array().to_numpy()


if __name__ == "__main__":
    fine = read_velocity(sys.argv[1])
    for path in sys.argv[2:]:
        error = np.linalg.norm(read_velocity(path) - fine) / np.linalg.norm(fine)
        print(f"{path}: {100 * error:.1f} % from the fine run")
