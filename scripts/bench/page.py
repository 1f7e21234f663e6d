"""Puts the tables of benchmarks into the pages of docs/evidence.

    python scripts/bench/page.py runs/bench

`make bench` leaves a file NAME.txt for each benchmark there. Its table takes the place between
`<!-- begin bench NAME -->` and the end marker, with the machine, release, day and command.
"""

from __future__ import annotations

import os
import platform
import re
import sys
from datetime import date
from pathlib import Path

from mpidl import __version__

PAGES = sorted((Path(__file__).parents[2] / "docs" / "evidence").glob("*.md"))
VECTORS = {"avx512f": "AVX-512", "avx2": "AVX2", "sve": "SVE", "asimd": "NEON"}  # widest first
PLACE = re.compile(r"(<!-- begin bench (\S+) -->\n).*?(<!-- end bench -->)", re.DOTALL)


def main(folder: Path) -> None:
    texts = {path.stem: path.read_text() for path in folder.glob("*.txt")}
    pages = "\0".join(page.read_text() for page in PAGES)
    for page, text in zip(PAGES, update(pages, texts, describe_machine()).split("\0"), strict=True):
        page.write_text(text)


def update(page: str, texts: dict[str, str], machine: str) -> str:
    """The page with new tables.

    Args:
        page: The page so far.
        texts: What each benchmark has printed, by its name.
        machine: Where and when they ran.

    Raises:
        ValueError: A benchmark has no place in the page, or has printed no table.
    """
    places = {match[2] for match in PLACE.finditer(page)}
    if unknown := texts.keys() - places:
        raise ValueError(f"docs/evidence has no place for {', '.join(sorted(unknown))}")
    tables = {name: find_table(name, text) for name, text in texts.items()}

    def replace(match: re.Match[str]) -> str:
        if match[2] not in tables:
            return match[0]
        source = f"{machine}.\n`make bench NAMES={match[2]}`"
        return f"{match[1]}\n{tables[match[2]]}\n\n{source}\n\n{match[3]}"

    return PLACE.sub(replace, page)


def find_table(name: str, text: str) -> str:
    """The rows among the lines that a benchmark has printed; those of equal columns are joined."""
    rows = [line for line in text.splitlines() if line.startswith("| ")]
    if not rows:
        raise ValueError(f"{name} has printed no table")
    cells = [[cell.strip() for cell in row.strip().strip("|").split("|")] for row in rows]
    head = cells[0]
    body = [row for row in cells[1:] if row != head and set("".join(row)) != {"-"}]
    lines = [head, ["---"] * len(head), *body]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def describe_machine() -> str:
    """Return the processor, its cores and instruction set, the release, and the date."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    models = [line.partition(": ")[2] for line in lines if line.startswith("model name")]
    cores = len(os.sched_getaffinity(0))
    model = next(iter(models), platform.machine())
    flags = {flag for line in lines for flag in line.split()}
    vectors = next((name for flag, name in VECTORS.items() if flag in flags), platform.machine())
    return f"{cores} cores of {model} ({vectors}), mpidl {__version__}, {date.today()}"


if __name__ == "__main__":
    main(Path(sys.argv[1]))
