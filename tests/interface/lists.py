"""The stored lists, and what has been left out of them on purpose."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from tests.interface import commands, declared, facts, others, python, settings
from tests.interface.compare import compare
from tests.interface.history import PRESENT, read_lists, write_lists

FOLDER = Path(__file__).parent / "lists"
LEFT_OUT = FOLDER / "left_out.txt"
NAMES = tuple(read_lists())
FIRST_EXACT = "0.13.0"


@cache
def existing() -> facts.Interface:
    """Return the interface of the working tree, including undeclared flags and variables."""
    return python.collect() | commands.collect() | settings.collect() | others.collect()


def collect() -> facts.Interface:
    """Return the public interface of the working tree."""
    public = declared.options("options")
    entries = existing().items()
    return {
        name: facts for name, facts in entries if name in public or not declared.is_option(name)
    }


def read(name: str) -> facts.Interface:
    """Return the stored interface of a release, or the one named "present"."""
    return facts.decode(read_lists()[name])


def write_present(release: str = "") -> int:
    """Store the working tree's interface, also as that of `release`; return its length."""
    assert declared.HAS_TORCH, "the list includes mpidl.torch: run make setup-torch"
    assert release not in NAMES, f"the list of {release} must not change"
    entries = facts.encode(collect())
    lists = read_lists()
    del lists[PRESENT]  # it stays the last one
    if release:
        lists[release] = entries
    write_lists(lists | {PRESENT: entries})
    return len(entries)


def left_out() -> dict[str, str]:
    """Beginnings of losses that are none, and why."""
    found, reason = {}, ""
    for line in LEFT_OUT.read_text().splitlines():
        if line.startswith("#"):
            reason = line.removeprefix("#").strip()
        elif line:
            found[line] = reason
    return found


@cache
def all_losses(name: str) -> tuple[str, ...]:
    """Everything that differs from a stored list."""
    return tuple(compare(read(name), collect()))


def losses(name: str) -> list[str]:
    """What the working tree has lost of a stored list."""
    known = tuple(left_out())
    # The beginning of a line also matches later losses, so recent lists need the whole line.
    beginnings = known if NAMES.index(name) < NAMES.index(FIRST_EXACT) else ()
    lost = (line for line in all_losses(name) if line not in known)
    return [line for line in lost if not line.startswith(beginnings)]
