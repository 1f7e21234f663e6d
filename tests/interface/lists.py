"""The stored lists, and what has been left out of them on purpose."""

from __future__ import annotations

from functools import cache
from pathlib import Path

from tests.interface import commands, facts, others, python, settings
from tests.interface.compare import compare

FOLDER = Path(__file__).parent / "lists"
PRESENT = FOLDER / "present.txt"
LEFT_OUT = FOLDER / "left_out.txt"
NAMES = ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "present")


@cache
def collect() -> facts.Interface:
    """The public interface of the working tree."""
    return python.collect() | commands.collect() | settings.collect() | others.collect()


def write_present() -> int:
    """Store it; returns the number of its names."""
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
