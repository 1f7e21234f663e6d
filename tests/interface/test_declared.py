"""public.toml is complete: it has what releases offered, and what the code and manual offer."""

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
NAMES = set(declared.places("names", "deprecated"))


def has_member(cls, name):
    return name in dir(cls) or name in python.members(cls)


@pytest.mark.parametrize("release", lists.NAMES)
def test_everything_that_was_offered_is_declared(release):
    missing = []
    for name, offered in lists.read(release).items():
        kind, _, place = name.partition(" ")
        if kind == "python" and place not in NAMES:
            missing.append(place)
        elif not declared.is_importable(place):
            continue
        elif "members" in offered and isinstance(cls := facts.look_up(place), type):
            undeclared = offered["members"].keys() - declared.members_of(cls)
            missing += [f"{place}.{member}" for member in undeclared if has_member(cls, member)]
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


def test_the_present_list_has_every_public_name():
    unrecorded = lists.collect().keys() - lists.read(lists.PRESENT).keys()
    assert unrecorded == set(), "run python -m tests.interface --write"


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
    modules = declared.table("names")
    assert len(imported) > 30
    imported -= set(declared.places("documented"))
    assert {name for name in imported if name.replace(":", ".") not in modules} == set()


@pytest.mark.filterwarnings("error:.*outdated")
def test_kept_names_are_not_deprecated():
    kept = declared.places("kept")
    assert set(kept).isdisjoint(declared.places("documented", "deprecated"))
    for place in filter(declared.is_importable, kept):
        module, name = place.split(":")
        assert hasattr(importlib.import_module(module), name)


def test_a_star_import_binds_no_new_name():
    """It could replace a name that a program has imported from another library."""
    released = lists.read("0.10.0")
    for place in filter(declared.is_importable, declared.places("names")):
        module, name = place.split(":")
        # `save_model` finds the built-in layers in this list.
        if module != "mpidl.nn" and f"python {place}" not in released:
            assert name not in getattr(importlib.import_module(module), "__all__", ()), place
