"""Compute backends: one interface (`Ops`) implemented in NumPy and C, CuPy, and PyTorch.

Concepts and the modules that own them:

* Converting a caller's arrays for the kernels of any backend: `ops.py`, `mpidl/nn/arguments.py`.
"""

from mpidl.backend.array import Array
from mpidl.backend.contract.basic import accumulator
from mpidl.backend.contract.optim import StepRate, rate_of
from mpidl.backend.ops import Ops, Workspace
from mpidl.backend.select import create_ops, ops_for

__all__ = [
    "Array",
    "Ops",
    "StepRate",
    "Workspace",
    "accumulator",
    "create_ops",
    "ops_for",
    "rate_of",
]
