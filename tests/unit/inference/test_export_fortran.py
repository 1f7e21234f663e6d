"""The Fortran module of an export gives the predictions and the Jacobian of `load_model`."""

import numpy as np
import pytest

import mpidl
from mpidl import nn
from tests.support.inference.exported import build, call_from_fortran
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401


@pytest.mark.needs("compilers")
@pytest.mark.parametrize(("inputs", "outputs", "dtype"), [(5, 3, "float64"), (2, 4, "float32")])
def test_a_jacobian_that_is_not_square(inputs, outputs, dtype, rng):
    layers = [nn.Dense(7, activation="tanh"), nn.Dense(outputs)]
    model = nn.Model(layers, (inputs,), mpidl.create_ops("numpy"), dtype=dtype)
    model.parameters.initialize(0)
    mpidl.save_model("model.h5", model)
    command(f"export model.h5 net.c --input-dtype {dtype}")
    build("cc -c net.c")
    x = rng.standard_normal((11, inputs), dtype)
    results, loaded = call_from_fortran(x), mpidl.load_model("model.h5", "numpy")
    tolerance = 100 * np.finfo(dtype).eps
    for predictions in results.predictions:
        np.testing.assert_allclose(predictions, loaded(x), rtol=0, atol=tolerance)
    np.testing.assert_allclose(results.jacobian, loaded.jacobian(x), rtol=0, atol=tolerance)
