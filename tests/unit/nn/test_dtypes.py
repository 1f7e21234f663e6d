"""Mixed precision needs float32 parameters, and a type that the backend has."""

from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.errors import BackendError
from mpidl.nn.dtypes import choose_types
from tests.support.raising import raises

HALF = (np.dtype("f2"),)
GPU = SimpleNamespace(name="gpu", half_types=HALF, factor_types=())
CPU = SimpleNamespace(name="cpu", half_types=(), factor_types=HALF, rounding=str)


def test_a_gpu_computes_in_half_precision_and_a_cpu_rounds_operands():
    assert choose_types(GPU, "f8", None) == (GPU, "f8")
    assert choose_types(GPU, "f4", "f2") == (GPU, "f2")
    assert choose_types(CPU, "f4", "f2") == ("float16", "f4")


@pytest.mark.parametrize(
    ("ops", "dtype", "compute", "advice"),
    [
        (GPU, "f2", None, "float64"),
        (GPU, "f8", "f2", "parameters"),
        (GPU, "f4", "f8", "capability"),
        (CPU, "f4", "f8", "parameters"),
    ],
)
def test_other_combinations_are_rejected(ops, dtype, compute, advice):
    with raises(BackendError) as caught:
        choose_types(ops, dtype, compute)
    assert advice in caught.value.remedy
