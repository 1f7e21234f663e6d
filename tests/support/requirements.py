"""Markers that skip a test if an optional part of the installation is missing."""

from importlib.util import find_spec

import h5py
import pytest

from mpidl.backend.kernels import load_library

needs_c_kernels = pytest.mark.skipif(not load_library(), reason="the C kernels were not built")
needs_parallel_h5py = pytest.mark.skipif(not h5py.get_config().mpi, reason="h5py is serial")
needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")
