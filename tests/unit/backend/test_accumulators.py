"""The C kernels at the limits of their accumulators.

Random values cancel, so these inputs are extreme or all alike, and longer than any block of a sum.
"""

import numpy as np
import pytest

from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.contract.int8 import MAX_INPUTS, pack_int8
from mpidl.backend.plain import PLAIN
from mpidl.backend.self_test_inputs import CASES
from mpidl.backend.self_test_inputs.compare import on_device
from mpidl.data.schema.moments import Moments
from mpidl.data.storage.hdf5 import h5py
from tests.unit.data.storage.generated import open_in_place

pytestmark = pytest.mark.parametrize("ops", ["c"], indirect=True)
LONG = (1 << 19) + 77
# The kernels that carry float32 sums into float64, and the sizes (n, m, k) of their cases
CARRIED = [
    ("column_sums", LONG, 1, 1),
    ("row_norm_parameters", LONG, 1, 1),
    ("segment_moments", LONG, 1, 1),
    ("segment_dots", LONG, 1, 1),
    ("slot_squares", LONG, 8, 1),
    ("augment_jitter", 1, LONG, 3),
    ("augment_jitter", 1, LONG, 1),
    *(("pair_loss", 1, LONG, kind) for kind in range(5)),
]


@pytest.mark.parametrize(("name", "n", "m", "k"), CARRIED)
def test_float32_sums_of_equal_terms_keep_their_digits(ops, rng, name, n, m, k):
    arguments = CASES[name](rng, n, m, k)
    floats = [i for i, value in enumerate(arguments) if np.ndim(value) and value.dtype == "f8"]
    for index in floats:
        arguments[index][...] = np.float32(rng.uniform(0.1, 0.9))
    single = on_device(ops, name, arguments, np.float32)
    ops.launch(name, *single)
    PLAIN[name](*arguments)
    for index in floats:
        np.testing.assert_allclose(single[index], arguments[index], rtol=2e-5, atol=1e-6)


@pytest.mark.parametrize("inputs", [MAX_INPUTS - 3, MAX_INPUTS])
def test_int8_sums_of_the_largest_products_are_exact(ops, rng, inputs):
    rows, columns = (np.array([1, -1, *rng.choice([1, -1], count)]) for count in (3, 31))
    x = np.repeat(127 * rows[:, None], inputs, axis=1).astype("f4")
    weights = pack_int8(np.tile(127 * columns.astype("i1"), (inputs, 1)), np.ones(33, "f4"))
    dense, convolved = np.zeros((2, 5, 33), "f4")
    ops.int8_dense(x, weights, None, dense)
    ops.int8_conv(x, weights, None, convolved, ConvGeometry((1, 1, 1), inputs, 33, (1, 1, 1)))
    for result in (dense, convolved):
        np.testing.assert_allclose(result, 127**2 * inputs * np.outer(rows, columns), rtol=1e-6)


@pytest.mark.parametrize("columns", [1, 3, 64, 65])
def test_statistics_of_saturated_bytes(ops, rng, columns):
    rows = int(rng.integers(2**17, 2**18)) if columns > 1 else 2**24 + 2**17  # beyond 32 bits
    block = np.full((rows, columns), 255, np.uint8)
    block[rng.integers(rows)] = 0  # the mean of a constant column is not taken from its sum
    np.testing.assert_allclose(Moments.of(block).mean, 255 * (rows - 1) / rows, rtol=1e-14)


@pytest.mark.parametrize("length", [511, 512, 514, 4099, 2**18 + 1])
def test_fletcher_sums_of_saturated_bytes_equal_those_of_hdf5(ops, rng, tmp_path, length):
    values = rng.integers(254, 256, (2, length), np.uint8)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=values, chunks=(1, length), fletcher32=True)
    with open_in_place(tmp_path / "a.h5") as reader:
        np.testing.assert_array_equal(reader.read([(0, 2)])["x"], values)


def test_the_histogram_of_topk_counts_beyond_16_bits(ops, rng):
    x = rng.permutation(np.repeat(np.float32([1, -2, 4]), 2**16 + 5))
    for count in (7, 2**16 + 9):
        values = ops.topk(x.copy(), count)[1]
        np.testing.assert_array_equal(np.sort(abs(values)), np.sort(abs(x))[-count:])
