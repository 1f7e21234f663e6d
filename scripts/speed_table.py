"""Condenses the tables of docs/evidence into the README's table of speedups.

Each range covers all rows of its subject, so it includes the losses. scripts/document.py writes the
result.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

PAGE = "docs/evidence/tables.md"
Cells = dict[str, str]


class Claim(NamedTuple):
    """A row of the README."""

    work: str
    anchor: str
    peer: str
    speedups: list[float]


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


def select(rows: list[Cells], *columns: str, only: str = "", without: str = "^$") -> list[float]:
    """Return the numbers of some columns, in the rows whose text fits both regular expressions."""
    numbers = []
    for row in rows:
        text = " | ".join(row.values())
        if re.search(only, text) and not re.search(without, text):
            numbers += [read_number(row[column]) for column in columns if row[column]]
    if not numbers:
        raise ValueError(f"{PAGE} has no {columns} in rows with {only!r}")
    return numbers


def divide(dividends: list[float], divisors: list[float]) -> list[float]:
    return [a / b for a, b in zip(dividends, divisors, strict=True)]


def list_model_claims(tables: dict[str, list[Cells]]) -> list[Claim]:
    modules = tables["module-step"]
    dense = select(modules, "speedup", "speedup if PyTorch may compile", without="hogwild")
    sparse = select(modules, "speedup", only="hogwild")
    sparse += select(tables["sparse"], "speedup (range)", only="hogwild")
    built_in = select(tables["train-step"], "speedup")
    small = select(tables["surrogates"], "speedup over PyTorch", only="step.*float32")
    table = select(tables["table-steps"], "speedup (range)", only="mpidl train")
    loop = select(tables["plain-loop"], "speedup (range)")
    exported = select(tables["solver-calls"], "speedup", only="-O2")
    return [
        Claim("training a PyTorch module", "pytorch-modules", "DDP", dense),
        Claim("a built-in model", "built-in-models", "DDP", built_in),
        Claim("the program above", "the-readmes-loop", "NumPy and mpi4py", loop),
        Claim("sparse Hogwild!", "sparse-embeddings", "PyTorch", sparse),
        Claim("a table with `mpidl init`", "a-table-with-mpidl-inits-settings", "PyTorch", table),
        Claim("small float32 surrogates", "scientists-models", "PyTorch", small),
        Claim("calling an exported MLP", "calls-from-a-solver", "ONNX Runtime", exported),
    ]


def list_transfer_claims(tables: dict[str, list[Cells]]) -> list[Claim]:
    auto, ring, mpi = (select(tables["collectives"], way) for way in ("auto", "ring", "Allreduce"))
    reading = select(tables["plain-reading"], "speedup (range)")
    reading += select(tables["first-epoch"], "speedup")
    for row in tables["shards"]:
        peer = max(select([row], "h5py", "`np.memmap`"))
        reading += [rate / peer for rate in select([row], "first epoch", "later epochs")]
    writing = select(tables["writer"], "speedup (range)", only="append|shared=")
    copying = select(tables["plain-copying"], "speedup (range)")
    copying += select(tables["plain-commands"], "speedup (range)", only="`shard`")
    checkpoints = select(tables["checkpoint"], "value", only="speedup over torch")
    checkpoints += select(tables["plain-state"], "speedup (range)")
    for column in "stall", "durable after":
        state, *peers = select(tables["state-commit"], column)
        checkpoints.append(min(peers) / state)
    return [
        Claim("the default all-reduce", "all-reduce-on-one-node", "Open MPI", divide(mpi, auto)),
        Claim("the ring", "", "Open MPI", divide(mpi, ring)),
        Claim("reading", "data-loading", "h5py or `np.memmap`", reading),
        Claim("writing", "writing", "h5py", writing),
        Claim("sharding and staging", "sharding-and-staging", "h5py, pandas; a copy", copying),
        Claim("checkpoints", "checkpoints", "PyTorch", checkpoints),
    ]


def format_range(speedups: list[float]) -> str:
    """Return the extremes with two significant digits."""
    ends = (f"{speedup:#.2g}".rstrip(".") for speedup in (min(speedups), max(speedups)))
    return " to ".join(dict.fromkeys(ends))


def summarize(root: Path) -> str:
    """Return the table for the README of the project at `root`."""
    tables = read_tables((root / PAGE).read_text())
    lines = ["| work | peer | speedup |", "| --- | --- | --- |"]
    for claim in list_model_claims(tables) + list_transfer_claims(tables):
        work = f"[{claim.work}]({PAGE}#{claim.anchor})" if claim.anchor else claim.work
        lines.append(f"| {work} | {claim.peer} | {format_range(claim.speedups)} |")
    return "\n".join(lines) + "\n"
