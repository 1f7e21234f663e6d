"""The checksum comparison of replicated tensors."""

import numpy as np
import pytest

from mpidl.collectives import get_group
from mpidl.comm.context import init
from mpidl.errors import NumericsError
from mpidl.sync.consistency import require_identical
from tests.support.raising import raises

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2, 3)]


def make_arrays():
    weights = np.random.default_rng(0).standard_normal(12 * 2039 + 5).astype(np.float32)
    return {
        "empty": np.zeros((0, 3)),
        "scalar": np.array(np.nan),
        "mask": np.arange(40_001) % 3 == 0,
        "strided": np.arange(12, dtype=np.complex64).reshape(3, 4).T,
        "weights": weights,
        "later": np.ones(3, np.float16),
    }


def test_identical_arrays_of_any_dtype_and_layout_pass():
    context, arrays = init(), make_arrays()
    if context.rank:
        arrays["strided"] = np.ascontiguousarray(arrays["strided"])
    require_identical(get_group(context.comm), arrays)


@pytest.mark.parametrize("change", ["bit", "tail", "swap", "negate", "missing"])
def test_all_ranks_name_the_first_differing_tensor(change):
    context, arrays = init(), make_arrays()
    weights = arrays["weights"]
    if context.rank == context.size - 1:
        arrays["later"][0] = 2
        if change in ("bit", "tail"):
            weights.view(np.uint32)[7 if change == "bit" else -1] ^= 1
        elif change == "swap":
            weights[[3, 4]] = weights[[4, 3]]
        elif change == "negate":
            weights[:2039] *= -1
        else:
            del arrays["weights"]
    with raises(NumericsError, where="weights", agreed=True):
        require_identical(get_group(context.comm), arrays)


def test_a_tensor_that_rank_0_lacks_is_named():
    context = init()
    with raises(NumericsError, where="added"):
        require_identical(get_group(context.comm), {"added": np.ones(1)} if context.rank else {})
