"""public.toml is complete: it has what the last release, the code and the manual offer."""

import importlib
import re
import subprocess
import sys

import pytest

from tests.interface import declared, facts, lists, python
from tests.jobs.helpers import environment, require
from tests.paths import ROOT

pytestmark = pytest.mark.static

HINT = "see tests/interface/public.toml"
NAMES = set(declared.places("documented"))


def has_member(cls, name):
    return name in dir(cls) or name in python.members(cls)


def test_what_the_last_release_offered_is_declared_while_it_exists():
    missing = []
    for name, offered in lists.read().items():
        kind, _, place = name.partition(" ")
        if kind != "python" or not declared.is_importable(place):
            continue
        value = facts.look_up(place)
        if value is not None and place not in NAMES:
            missing.append(place)
        elif "members" in offered and isinstance(value, type):
            undeclared = offered["members"].keys() - declared.members_of(value)
            missing += [f"{place}.{member}" for member in undeclared if has_member(value, member)]
    assert missing == [], HINT


def test_everything_that_is_declared_exists():
    wanted = {f"python {place}" for place in NAMES if declared.is_importable(place)}
    assert wanted - lists.collect().keys() == set()
    for place, members in declared.table("members").items():
        assert place in NAMES
        if declared.is_importable(place):
            cls = facts.look_up(place)
            assert [name for name in members if not has_member(cls, name)] == [], place


def test_the_names_for_paddle_exist():
    require("paddle")
    imports = [f"from {place.replace(':', ' import ')}" for place in declared.places("paddle")]
    subprocess.run([sys.executable, "-c", "; ".join(imports)], env=environment(), check=True)


def test_each_flag_and_variable_is_either_public_or_internal():
    existing = set(filter(declared.is_option, lists.existing()))
    assert existing == declared.options("options") ^ declared.options("internal"), HINT


def test_internal_settings_are_not_in_the_manual():
    text = (ROOT / "docs/reference/settings.md").read_text()
    for setting in declared.internal_settings():
        key, _, value = setting.partition(".")[2].partition("=")
        rows = re.findall(rf"^\| `{key}` .*", text, re.MULTILINE)
        assert not [row for row in rows if not value or f'"{value}"' in row]


def test_a_new_attribute_is_not_public(monkeypatch):
    group = importlib.import_module("mpidl.collectives").Group
    monkeypatch.setattr(group, "added", lambda self: None, raising=False)
    members = python.collect()["python mpidl.collectives:Group"]["members"]
    assert "free" in members and "added" not in members


def test_the_manual_and_the_examples_import_only_documented_names():
    pages = [path for path in ROOT.glob("docs/**/*.md") if path.parent.name != "api"]
    text = "\n".join(path.read_text() for path in [*pages, *ROOT.glob("examples/**/*.py")])
    imported = {
        f"{module}:{name.split()[0]}"
        for module, names in re.findall(r"^ *from (mpidl[\w.]*) import ([\w, ]+)", text, re.M)
        for name in names.split(",")
    }
    modules = declared.table("documented")
    assert len(imported) > 30
    imported -= set(declared.places("documented"))
    assert {name for name in imported if name.replace(":", ".") not in modules} == set()
