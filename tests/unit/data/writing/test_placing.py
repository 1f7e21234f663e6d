"""What `FieldPart.at` may be, and which positions it then means."""

import numpy as np
import pytest

from mpidl.data import FieldPart
from mpidl.data.writing.placing import digest_places, place_part
from mpidl.errors import DataError


def place(at):
    values = np.zeros((2, 3))
    return place_part("u", FieldPart(values, at, (6, 4)), values)


@pytest.mark.parametrize(
    ("at", "rows", "columns"),
    [
        (4, [4, 5], [0, 1, 2]),
        ([3], [3, 4], [0, 1, 2]),
        ([4, 1], [4, 5], [1, 2, 3]),
        ([4, 2], [4, 2], [0, 1, 2]),  # no corner, so these are rows
        (np.array([5, 0]), [5, 0], [0, 1, 2]),
        (([4, 1],), [4, 1], [0, 1, 2]),
        ([slice(-2, None), 1], [4, 5], [1, 2, 3]),
        (slice(0, 4, 2), [0, 2], [0, 1, 2]),
        ([np.int64(1), [3, 0, 2]], [1, 2], [3, 0, 2]),
    ],
)
def test_valid_places(at, rows, columns):
    assert [list(axis) for axis in place(at).place] == [rows, columns]


@pytest.mark.parametrize(
    "at",
    [
        *(-1, 5, 1.0, (4, 2), (0, 0, 0), slice(3), slice(0, 6, 2)),
        *(([0, 6],), ([-1, 2],), ([0.0, 1.0],), [0, 1, 2], ([0, 1], [0, 1, 2])),
    ],
    ids=str,
)
def test_invalid_places(at):
    with pytest.raises(DataError, match="'u'"):
        place(at)


def test_only_equal_places_have_equal_digests():
    places = [0, (0, 0), 1, (0, 1), ([0, 2],), ([2, 0],), (np.int32([2, 0]),)]
    assert len({digest_places([place(at)]) for at in places}) == 5
