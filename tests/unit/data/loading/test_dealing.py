"""With many strata the slots are listed instead of counted in a table: the same is drawn."""

from __future__ import annotations

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.data.loading.drawing import SlotAllocation, Strata


@settings(max_examples=50, deadline=None)
@given(st.lists(st.integers(0, 9), min_size=1, max_size=30), st.integers(1, 12), st.data())
def test_a_list_of_slots_equals_the_table(
    draws: list[int], lanes: int, data: st.DataObject
) -> None:
    total = sum(draws) or 1
    draws[0] += total - sum(draws)
    strata = Strata(np.array(draws), np.maximum(draws, 1))
    edges = np.arange(lanes + 1) * total // lanes
    low = edges[:-1] + data.draw(st.integers(0, 3))
    low, high = np.minimum(low, edges[1:]), edges[1:]
    found = []
    for wide in (0, 1 << 40):  # lanes that ask: it only decides how
        dealt = SlotAllocation(strata, 0, total, wide).between(low, high)
        found.append([dealt.lane, dealt.stratum, dealt.first, dealt.count])
    for table, listed in zip(*found, strict=True):
        np.testing.assert_array_equal(table, listed)
