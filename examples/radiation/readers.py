"""Reads the files of solver.F90, for `mpidl shard --open readers.py:read_cells`."""

import numpy as np
import xarray

UNITS = {"temperature": "K", "soot": "1", "emission": "W/m2"}


def read_cells(path):
    """Return each cell of each recorded step as one sample."""
    (cells,) = np.fromfile(path, np.int32, 1)
    steps = np.fromfile(path, [("cells", np.int32), *((name, float, (cells,)) for name in UNITS)])
    return xarray.Dataset(
        {name: ("sample", steps[name].ravel(), {"units": unit}) for name, unit in UNITS.items()}
    )
