"""Names and descriptions tell what a thing is."""

from __future__ import annotations

import re

import pytest

from tests.static import names

pytestmark = pytest.mark.static


def test_a_public_name_has_one_meaning() -> None:
    assert list(names.lines()) == [], "see tests/static/names.py"


def test_descriptions_say_what_an_argument_is() -> None:
    """As "Seed of the first parameters", not "Of the first parameters"."""
    found = [
        f"{path.relative_to(names.ROOT)}: {line.strip()}"
        for path in names.PACKAGE.rglob("*.py")
        for line in re.findall(r"^ +\*{0,2}\w+: Of .*$", path.read_text(), re.MULTILINE)
    ]
    assert found == []
