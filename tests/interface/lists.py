"""The stored lists, and what has been left out of them on purpose."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from packaging.version import Version

from tests.interface import commands, declared, facts, others, python, settings
from tests.interface.compare import compare

FOLDER = Path(__file__).parent / "lists"
PRESENT = FOLDER / "present.txt"
LEFT_OUT = FOLDER / "left_out.txt"
RELEASES = tuple(sorted((path.stem for path in FOLDER.glob("*.*.*.txt")), key=Version))
NAMES = (*RELEASES, "present")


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


def write_present() -> int:
    """Store it; returns the number of its names."""
    assert declared.HAS_TORCH, "the list includes mpidl.torch: run make setup-torch"
    facts.write(collect(), PRESENT)
    return len(collect())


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
    return tuple(compare(facts.read(FOLDER / f"{name}.txt"), collect()))


def losses(name: str) -> list[str]:
    """What the working tree has lost of a stored list."""
    known = tuple(left_out())
    return [line for line in all_losses(name) if not line.startswith(known)]
