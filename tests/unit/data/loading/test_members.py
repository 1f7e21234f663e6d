"""The samples of each class are those of a plain sort, in blocks of any size."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.data.loading import training as members


@given(
    samples=st.integers(0, 60),
    classes=st.integers(1, 300),
    start=st.integers(0, 9),
    block=st.integers(1, 70),
)
@settings(max_examples=60, deadline=None)
def test_a_counting_sort(samples: int, classes: int, start: int, block: int) -> None:
    labels = np.random.default_rng(samples).integers(0, classes, start + samples, np.uint16)
    part = start, start + samples
    found = np.zeros(start + samples, np.uint32)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(members, "BLOCK", block)
        counts = members._count(labels, part, classes)
        members._sort_range(labels, found, part, counts)
    own = labels[start:]
    np.testing.assert_array_equal(counts, np.bincount(own, minlength=classes))
    np.testing.assert_array_equal(found[start:], start + np.argsort(own, kind="stable"))
    assert not found[:start].any()
