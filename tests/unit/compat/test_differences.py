"""Each value of MPIDL_COMPAT restores the behaviors of its own release only."""

import pytest

from mpidl.compat.differences import DIFFERENCES, PACKED_INDEX
from mpidl.environment import COMPAT


@pytest.mark.parametrize("value", ["", *COMPAT.choices])
def test_a_value_selects_its_rows_and_ends_the_warnings(value, monkeypatch, capsys):
    monkeypatch.setenv(COMPAT.name, value)
    assert all(row.is_restored == (row.release in value) for row in DIFFERENCES)
    PACKED_INDEX.warn("t")
    assert ("MPIDL_COMPAT=0.5.0" in capsys.readouterr().err) == (value in ("", "0.4.0"))
