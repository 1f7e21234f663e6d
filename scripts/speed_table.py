"""Quotes a few rows of the tables in docs/evidence as the README's table of speedups.

The last row is the worst loss of all tables. scripts/document.py writes the result.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PAGE = "docs/evidence/tables.md"
Cells = dict[str, str]


class Claim(NamedTuple):
    """A row of the README, and the row of a benchmark's table that it quotes."""

    work: str
    peer: str
    anchor: str
    table: str
    row: str  # a regular expression
    times: tuple[str, str] | None = None  # the columns of the peer and of mpidl


CLAIMS = (
    Claim(
        "training a surrogate of 3 x 64 units, as `mpidl init` sets it up",
        "PyTorch",
        "a-table-with-mpidl-inits-settings",
        "table-steps",
        "`mpidl train`, 1 thread",
    ),
    Claim(
        "calling such a network from Fortran, for one cell",
        "ONNX Runtime",
        "calls-from-a-solver",
        "solver-calls",
        r"tanh .*`gcc -O2` \| 1 \|",
    ),
    Claim(
        "the same for 1,000 cells at once",
        "ONNX Runtime",
        "calls-from-a-solver",
        "solver-calls",
        r"tanh .*`gcc -O2` \| 1,000 \|",
    ),
    Claim(
        "the default all-reduce of 4 MiB on one node",
        "Open MPI",
        "all-reduce-on-one-node",
        "collectives",
        "^4,194,304",
        ("Allreduce", "auto"),
    ),
    Claim("training a CNN written in PyTorch", "DDP", "pytorch-modules", "module-step", "^cnn"),
    Claim(
        "the worst loss: serving gRPC requests of 256 bytes",
        "Triton",
        "beside-triton",
        "triton",
        "^256 B, gRPC",
        ("Triton, CPU ms", "mpidl, CPU ms"),
    ),
)


def read_tables(page: str) -> dict[str, list[Cells]]:
    """Return the rows of each benchmark. An empty first cell repeats the one above it."""
    tables = {}
    for name, text in re.findall(r"<!-- begin bench (\S+) -->(.*?)<!-- end", page, re.DOTALL):
        lines = [line[1:-1] for line in text.splitlines() if line.startswith("|")]
        head, _, *body = [[cell.strip() for cell in line.split("|")] for line in lines]
        for number, row in enumerate(body):
            row[0] = row[0] or body[number - 1][0]
        tables[name] = [dict(zip(head, row, strict=True)) for row in body]
    return tables


def read_number(cell: str) -> float:
    """Return the first number of a cell such as "1,024" or "0.8 (0.7 to 0.9)"."""
    return float(cell.split()[0].replace(",", ""))


def read_cell(rows: list[Cells], column: str, pattern: str) -> float:
    """Return the number in a column of the only row whose text fits a regular expression."""
    matching = [row for row in rows if re.search(pattern, " | ".join(row.values()))]
    if len(matching) != 1:
        raise ValueError(f"{PAGE} must have one row with {pattern!r}, but has {len(matching)}")
    return read_number(matching[0][column])


def read_speedup(tables: dict[str, list[Cells]], claim: Claim) -> float:
    """Return a claim's speedup. A table without that column has the times of both sides."""
    rows = tables[claim.table]
    if claim.times:
        theirs, ours = (read_cell(rows, column, claim.row) for column in claim.times)
        return theirs / ours
    return read_cell(rows, next(name for name in rows[0] if name.startswith("speedup")), claim.row)


def check_worst_loss(tables: dict[str, list[Cells]], stated: float) -> None:
    """Raise ValueError if a table has a lower speedup than the README's worst loss."""
    for name, rows in tables.items():
        for row in rows:
            cells = [cell for column, cell in row.items() if column.startswith("speedup") and cell]
            if any(read_number(cell) < round(stated, 1) for cell in cells):
                raise ValueError(f"the last of CLAIMS must be the worst loss, in {name}: {row}")


def summarize(root: Path) -> str:
    """Return the table for the README of the project at `root`."""
    tables = read_tables((root / PAGE).read_text())
    check_worst_loss(tables, read_speedup(tables, CLAIMS[-1]))
    lines = ["| work | peer | speedup |", "| --- | --- | --- |"]
    for claim in CLAIMS:
        speedup = f"{read_speedup(tables, claim):#.2g}".rstrip(".")
        lines.append(f"| [{claim.work}]({PAGE}#{claim.anchor}) | {claim.peer} | {speedup} |")
    return "\n".join(lines) + "\n"
