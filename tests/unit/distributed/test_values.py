"""Objects between ranks: plain values keep their types, and nobody who encrypts takes a pickle."""

from __future__ import annotations

import pickle
from collections import OrderedDict
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.comm.codec import decode, encode
from mpidl.distributed import objects
from mpidl.errors import CollectiveError

KEYS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text()
KEYS |= st.binary() | st.complex_numbers(allow_nan=False)
VALUES = st.recursive(
    KEYS | st.frozensets(KEYS, max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(KEYS, inner, max_size=3)
        | st.sets(KEYS, max_size=3)
    ),
    max_leaves=10,
)


def same(found: Any, wanted: Any) -> bool:
    """Equal in value and type, at every depth; 1 and True are equal in Python."""
    return type(found) is type(wanted) and found == wanted and repr(found) == repr(wanted)


@given(VALUES)
def test_values_come_back_as_they_were(value: Any) -> None:
    found = decode(encode(value))
    assert type(found) is type(value) and found == value
    if not isinstance(value, (set, frozenset, dict, list, tuple)):  # sets have no order
        assert same(found, value)


def test_arrays_and_scalars_keep_their_dtypes() -> None:
    given = {"a": [np.arange(6, dtype="<i2").reshape(2, 3), np.float32(0.1)], 3: (np.zeros(0),)}
    found = decode(encode(given))
    np.testing.assert_array_equal(found["a"][0], given["a"][0])
    assert found["a"][0].dtype == np.int16 and found["a"][0].flags.writeable
    assert type(found["a"][1]) is np.float32 and found["a"][1] == np.float32(0.1)
    assert found[3][0].shape == (0,)


def looped() -> list[Any]:
    found: list[Any] = []
    found.append(found)
    return found


class Own:
    """Of a user."""


TEXTS, DAY = np.array(["cat", "dog"]), np.datetime64("2020-01-01")


@pytest.mark.parametrize(
    "value",
    [Own(), OrderedDict(a=1), len, np.array([None]), [{"a": {1: Own()}}], looped(), TEXTS, DAY],
)
def test_other_objects_are_pickled_among_plain_ranks_only(value: Any) -> None:
    with pytest.raises((TypeError, RecursionError)):
        encode(value)
    raw, reason = objects._packed(value, SimpleNamespace(protected=True))  # type: ignore[arg-type]
    assert not raw and "pickle" in reason
    raw, reason = objects._packed(value, SimpleNamespace(protected=False))  # type: ignore[arg-type]
    assert raw[:1] == objects.PICKLED and not reason


def test_a_pickle_of_another_rank_is_not_opened() -> None:
    ran: list[int] = []
    raw = np.frombuffer(objects.PICKLED + pickle.dumps(Runs()), np.uint8)
    Runs.ran = ran
    with pytest.raises(CollectiveError, match="not accepted"):
        objects._unpacked(raw, SimpleNamespace(protected=True))  # type: ignore[arg-type]
    assert not ran
    objects._unpacked(raw, SimpleNamespace(protected=False))  # type: ignore[arg-type]
    assert ran == [1]


class Runs:
    """Runs code where it is unpickled."""

    ran: list[int]

    def __reduce__(self) -> Any:
        return note, (1,)


def note(number: int) -> None:
    Runs.ran.append(number)
