"""A sample of the generated tables of `tests/roundtrip`."""

from __future__ import annotations

import pytest

from mpidl.importers.formats import open_source
from tests.roundtrip.check import PASSED, round_trip


@pytest.mark.ci("0")
@pytest.mark.slow
@pytest.mark.parametrize("start", range(0, 140, 20))
def test_a_table_is_read_exactly_or_the_error_names_the_deciding_option(tmp_path, start):
    outcomes = {seed: round_trip(seed, tmp_path) for seed in range(start, start + 20)}
    assert not {seed: result for seed, result in outcomes.items() if result.verdict not in PASSED}
    assert sum(result.verdict == "exact" for result in outcomes.values()) >= 15


@pytest.mark.ci
@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_units_do_not_make_the_space_a_separator(tmp_path, separator):
    rows = (separator.join([f"{row} km", "1.5", "clay", "2nd", "loam"]) for row in range(9))
    (tmp_path / "a.csv").write_text("\n".join(rows))
    assert len(open_source([tmp_path / "a.csv"]).plan.columns) == 5
