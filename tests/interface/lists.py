"""The recorded interface of the last release, and the working tree's differences from it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from tests.interface import commands, declared, facts, others, python, settings
from tests.interface.compare import compare
from tests.paths import ROOT

FOLDER = Path(__file__).parent / "lists"
PATH = FOLDER / "interface.txt"  # each line has a public name, a tab, and its facts as JSON
CHANGELOG = ROOT / "CHANGELOG.md"


@cache
def existing() -> facts.Interface:
    """Return the interface of the working tree, including undeclared flags and variables."""
    return python.collect() | commands.collect() | settings.collect() | others.collect()


def collect() -> facts.Interface:
    """Return the public interface of the working tree."""
    options, internal = declared.options("options"), declared.internal_settings()
    public = {}
    for name, entry in existing().items():
        key = name.removeprefix("toml run.toml ").partition(" [")[0]
        if key in internal or (declared.is_option(name) and name not in options):
            continue
        public[name] = dict(entry)
        if "words" in entry:
            words = entry["words"]
            public[name]["words"] = [word for word in words if f"{key}={word}" not in internal]
    return public


def read() -> facts.Interface:
    """Return the interface of the last release."""
    return facts.decode(dict(line.split("\t") for line in PATH.read_text().splitlines()))


def write() -> int:
    """Record the working tree's interface as that of the last release; return its length."""
    assert declared.HAS_TORCH, "the list includes mpidl.torch: run make setup-torch"
    entries = facts.encode(collect())
    PATH.write_text("".join(f"{name}\t{entries[name]}\n" for name in sorted(entries)))
    return len(entries)


def find_differences() -> list[str]:
    """Return "NAME: WHAT" for everything that may break a program for the last release."""
    return list(compare(read(), collect()))


def find_unannounced(differences: Iterable[str], changelog: str) -> list[str]:
    """Return the differences whose subject the newest section of the changelog does not name."""
    section = re.split(r"^## ", changelog, flags=re.MULTILINE)[1]
    named = set(re.findall(r"[\w-]+", " ".join(re.findall(r"`([^`]+)`", section))))
    return [line for line in differences if not named.issuperset(_subjects(line))]


def _subjects(difference: str) -> list[str]:
    """Return the last word of the changed name, and the parameter, member or value, if any."""
    name, _, what = difference.partition(": ")
    words = re.findall(r"[\w-]+", name.partition(" [")[0])
    return words[-1:] + re.findall(r"(?:^|no |parameter |take )'([\w-]+)'", what)
