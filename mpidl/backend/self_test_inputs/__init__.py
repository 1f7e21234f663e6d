"""Example arguments for every kernel, used by the unit tests and the GPU self-test.

A case is a function of a random generator and three sizes. It returns the kernel's arguments in
signature order, with floating-point arrays as float64 host arrays.
"""

from mpidl.backend.self_test_inputs.cases import CASES, FREE, PACKED, Args, Case

__all__ = ["CASES", "FREE", "PACKED", "Args", "Case"]
