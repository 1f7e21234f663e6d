"""Check the type and the fields of an error instead of its wording."""

import os
from contextlib import contextmanager

import pytest

REMEDY = "what to do:"  # precedes the remedy in a printed error


@contextmanager
def raises(kind, match=None, **fields):
    """Like `pytest.raises`, and compare attributes of the error. Paths are compared as strings."""
    __tracebackhide__ = True
    with pytest.raises(kind, match=match) as caught:
        yield caught
    expected = {
        name: os.fspath(value) if isinstance(value, os.PathLike) else value
        for name, value in fields.items()
    }
    actual = {name: getattr(caught.value, name) for name in fields}
    assert actual == expected, f"expected {expected}, got {actual} in: {caught.value}"
