"""The options and settings that messages name can be shown as Python arguments."""

import ast

import pytest

from mpidl.api.rendering import ARGUMENTS, PHRASES
from tests.paths import ROOT
from tests.static.source_tree import parse

pytestmark = pytest.mark.static


def test_every_reference_in_the_source_has_a_python_form() -> None:
    names = {"Option": set(), "SettingName": set(), "Phrase": set()}
    for path in (ROOT / "mpidl").rglob("*.py"):
        source = path.read_text()
        if "from mpidl.base.messages import" not in source or path.name == "rendering.py":
            continue
        for node in ast.walk(parse(source)):
            kind = getattr(getattr(node, "func", None), "id", "")
            if kind in names and isinstance(node.args[0], ast.Constant):
                names[kind].add(node.args[0].value)
    assert names["Phrase"] == set(PHRASES)
    assert names["Option"] | names["SettingName"] <= {reference.name for reference in ARGUMENTS}
