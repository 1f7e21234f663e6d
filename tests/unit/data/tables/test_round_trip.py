"""A sample of the generated tables of `tests/roundtrip`."""

from __future__ import annotations

import pytest

from tests.roundtrip.check import PASSED, round_trip


@pytest.mark.parametrize("start", range(0, 140, 20))
@pytest.mark.quick("0")
def test_a_table_is_read_exactly_or_the_error_names_the_deciding_option(tmp_path, start):
    outcomes = {seed: round_trip(seed, tmp_path) for seed in range(start, start + 20)}
    assert not {seed: result for seed, result in outcomes.items() if result.verdict not in PASSED}
    assert sum(result.verdict == "exact" for result in outcomes.values()) >= 15
