"""Print parts of the test plan, or write their batches for scripts/test.sh."""

import argparse
import json
import re
from itertools import groupby
from pathlib import Path

from tests.suite import costs, plan

MAX_BATCH_SECONDS = 300  # so that an interruption loses little
MIN_BATCH_SECONDS = 60  # because each batch imports its libraries again


def make_batches(rows):
    """Divide rows into batches of one section and of similar cost, the most expensive first."""
    batches = []
    third = sum(row.seconds for row in rows) / 3  # three batches run at a time
    limit = min(max(third, MIN_BATCH_SECONDS), MAX_BATCH_SECONDS)
    rows = sorted(rows, key=lambda row: (row.section, row))
    for section, group in groupby(rows, key=lambda row: row.section):
        group = list(group)
        total = sum(row.seconds for row in group)
        count = 1 if section == "slurm" else 1 + int(total // limit)  # one SLURM at a time
        parts, seconds = [[] for _ in range(count)], 0.0
        for row in group:
            parts[int(count * seconds / (total + 1e-6))].append(row)
            seconds += row.seconds
        batches += filter(None, parts)
    return sorted(batches, key=plan.estimate_seconds, reverse=True)


def take_slice(rows, text):
    """Return the rows of every Nth batch, from batch K on, for the text "K/N"."""
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise SystemExit(f"--slice must be K/N with K from 1 to N, got {text}")
    return [row for batch in make_batches(rows)[number - 1 :: count] for row in batch]


def write_batches(selection, table, folder):
    (folder / "setups").write_text("".join(f"{name}\n" for name in plan.find_setups(selection)))
    for number, batch in enumerate(make_batches(selection), 1):
        section, files = batch[0].section, {row.file for row in batch}
        rows = {row.test: False for row in table if row.section == section and row.file in files}
        rows |= {row.test: True for row in batch}
        path = folder / f"{number:03}-{section}.json"
        path.write_text(json.dumps({"section": section, "rows": rows}))


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.suite", description=__doc__)
    parser.add_argument("parts", nargs="*", help="see tests/README.md")
    parser.add_argument("--only", default="", help='a pattern that "SECTION TEST" must contain')
    parser.add_argument("--slice", default="1/1", help="K/N: the Kth of N slices of similar cost")
    parser.add_argument("--list", action="store_true", help="also print each row")
    parser.add_argument("--write", type=Path, help="write the batches into this folder")
    parser.add_argument("--record", action="store_true", help="add the reference tests")
    parser.add_argument("--update", type=Path, help="enter the costs recorded in this folder")
    options = parser.parse_args()
    functions = costs.find_functions()
    table = [row for row in costs.read_table() if row.function in functions]
    if options.update:
        costs.write_table(costs.update(table, *costs.read_measurements(options.update)))
    selection = {row for row in table if options.record and costs.is_reference(row)}
    for part in options.parts:
        rows = plan.select(part, table)
        rows = [row for row in rows if re.search(options.only, f"{row.section} {row.test}")]
        rows = take_slice(rows, options.slice)
        budget = plan.BUDGETS.get(part.rstrip("0123456789"), "none")
        cases, seconds = sum(row.cases for row in rows), plan.estimate_seconds(rows)
        print(f"--- {part}: {cases} cases, about {seconds:.0f} CPU seconds (budget: {budget})")
        for row in sorted(rows) if options.list else ():
            print(f"{row.seconds:8.2f}  {row.section:8}  {row.test}")
        selection.update(rows)
    if options.write:
        write_batches(selection, table, options.write)


if __name__ == "__main__":
    main()
