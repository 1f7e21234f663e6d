"""Every route to a drawn surrogate computes the same function, and the same derivatives."""

import os

import numpy as np
import pytest

from tests.support.inference.exported import call_from_c, call_from_fortran
from tests.support.inference.surrogates import draw_surrogate, join
from tests.support.requirements import needs_torch
from tests.support.training.outcome import command, in_temporary_folder  # noqa: F401

pytestmark = [needs_torch, pytest.mark.needs("compilers")]

SEEDS = int(os.environ.get("MPIDL_TEST_SURROGATES", "28"))
COMPILERS = [
    "gcc -std=c99 -O1",
    "clang -std=c99 -O1 -march=native",
    "g++ -std=c++11",
    "gcc -std=c11 -O2 -DMPIDL_NO_VECTORS",
    "gcc -O3 -march=native",
]


def check_load_model(surrogate):
    expected, jacobian = surrogate.reference
    x = surrogate.cast("f8")
    surrogate.assert_close(surrogate.loaded(x), expected)
    if not surrogate.is_module:
        by_field = surrogate.loaded.jacobian(x).values()
        actual = np.concatenate([part.reshape(*expected.shape, -1) for part in by_field], -1)
        surrogate.assert_close_jacobians(actual, jacobian)


def check_c_and_fortran(surrogate, compiler):
    expected, jacobian = (array[:-1] for array in surrogate.reference)  # the last block is partial
    x = join(surrogate.cast("f8"))[:-1]
    command(f"export {surrogate.path} net.c")
    for results in (call_from_c(x, compiler), call_from_fortran(x)):
        for actual in results.predictions:
            surrogate.assert_close(actual, expected)
        surrogate.assert_close_jacobians(results.jacobian, jacobian)


@pytest.mark.ci("0", "1", "3")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_all_routes_agree(seed):
    surrogate = draw_surrogate(seed, is_module=seed % 4 == 3)
    check_load_model(surrogate)
    check_c_and_fortran(surrogate, COMPILERS[seed % len(COMPILERS)])
