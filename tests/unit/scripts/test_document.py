"""Tables in documents say what the code does."""

from __future__ import annotations

import re
import sys
import tomllib
from typing import Any

import pytest

from tests.paths import ROOT

SCRIPTS = ROOT / "scripts"


@pytest.fixture
def document(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(SCRIPTS))
    monkeypatch.delitem(sys.modules, "document", raising=False)
    import document

    return document


@pytest.mark.slow
@pytest.mark.static
def test_the_pages_are_up_to_date(document: Any) -> None:
    for page in document.PAGES:
        text = page.read_text()
        assert "<!-- begin" in text and document.update(text) == text, "run scripts/document.py"


@pytest.mark.slow
def test_a_page_that_is_not_is_found(document: Any) -> None:
    text = document.PAGE.read_text()
    old = text.replace("| `lr` | 0.05 |", "| `lr` | 0.06 |")
    assert old != text and document.update(old) == text
    assert document.update(re.sub(r"<!-- begin .*", "", text, flags=re.DOTALL)) != text


@pytest.mark.ci
@pytest.mark.static
def test_every_loss_and_environment_variable_is_on_it(document: Any) -> None:
    from mpidl.base.environment import VARIABLES
    from mpidl.nn import LOSSES

    text = document.PAGE.read_text()
    declared = tomllib.loads((ROOT / "tests/interface/public.toml").read_text())
    names = {variable.name for variable in VARIABLES} - {
        *declared["internal"]["environment"].split()
    }
    for name in [*(f'"{loss}"' for loss in LOSSES), *(f"`{name}`" for name in names)]:
        assert name in text
