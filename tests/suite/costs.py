"""Read, write and update tests/costs.tsv; tests/README.md describes its columns."""

import json
import re
from collections import Counter, defaultdict
from dataclasses import astuple, dataclass, fields, replace
from statistics import median

from tests.paths import ROOT

TABLE = ROOT / "tests/costs.tsv"
CHEAP = 0.1  # seconds: a case up to this cost is part of its function's row
SLOW = 1.0  # a new case above this cost goes into a shard
SHARDS = 10
REFERENCE = "tests/unit/optim/"  # its recorded costs give the speed of a processor


@dataclass(frozen=True, order=True)
class Row:
    """One case, or all cases of a function that have no row of their own."""

    test: str
    section: str
    tier: str
    shard: str = "-"
    cases: int = 1
    seconds: float = 0.0
    source: str = "measured"

    @property
    def file(self):
        return self.test.partition("::")[0]

    @property
    def function(self):
        return self.test.partition("[")[0]

    @property
    def is_slow(self):
        return self.tier in ("full", "all")


def read_table():
    lines = TABLE.read_text().splitlines()[1:]
    values = (zip(fields(Row), line.split("\t"), strict=True) for line in lines)
    return [Row(*(field.type(text) for field, text in line)) for line in values]


def write_table(rows):
    lines = [[field.name for field in fields(Row)]]
    lines += [astuple(replace(row, seconds=round(row.seconds, 3))) for row in sorted(rows)]
    TABLE.write_text("".join("\t".join(map(str, line)) + "\n" for line in lines))


def split_functions(file, source):
    """Return the source code of each test function of a file, with its decorators."""
    blocks = re.split(r"\n\n\n(?=\S)", source)
    matches = ((re.search(r"^def (test_\w+)", block, re.MULTILINE), block) for block in blocks)
    return {f"{file}::{match[1]}": block for match, block in matches if match}


def find_functions():
    """Return the source code of all test functions, without importing them."""
    functions = {}
    for path in ROOT.glob("tests/**/test_*.py"):
        functions |= split_functions(path.relative_to(ROOT), path.read_text())
    return functions


def read_measurements(folder):
    """Return the rows that the batches in a folder ran, and each case's cost on all its ranks."""
    ran, cases = set(), {}
    for path in folder.glob("*.json"):
        batch = json.loads(path.read_text())
        ran |= {(test, batch["section"]) for test, selected in batch["rows"].items() if selected}
        for record in folder.glob(f"{path.stem}.*.costs"):
            for test, result in json.loads(record.read_text()).items():
                case = cases.setdefault((test, batch["section"]), result | {"seconds": 0.0})
                case["seconds"] += result["seconds"]
    return ran, cases


def is_reference(row):
    return row.test.startswith(REFERENCE) and row.section == "unit" and not row.is_slow


def update(rows, ran, cases):
    """Return the table with new measurements. A known test keeps its tier and its shard."""
    known = {(row.test, row.section): row for row in rows}
    owners = {key: known.get(key) or known.get((key[0].partition("[")[0], key[1])) for key in cases}
    now = Counter()
    for key, owner in owners.items():
        now[owner] += cases[key]["seconds"]
    scale = median(row.seconds / now[row] for row in filter(is_reference, rows) if now[row])
    # A row that no case has matched is outdated, unless its whole file has skipped itself.
    files = {(test.partition("::")[0], section) for test, section in cases}
    kept = {k: r for k, r in known.items() if k not in ran or (r.file, r.section) not in files}
    measured = {}
    for (test, section), case in cases.items():
        seconds, owner = case["seconds"] * scale, owners[test, section]
        if owner and (case["skipped"] or is_reference(owner)):
            kept[owner.test, section] = owner  # this run does not show its cost
            continue
        if (test, section) not in known and seconds <= CHEAP:
            test = test.partition("[")[0]
        owner = owner or Row(test, section, choose_tier(seconds, case))
        row = measured.get((test, section)) or Row(test, section, owner.tier, owner.shard, cases=0)
        measured[test, section] = replace(row, cases=row.cases + 1, seconds=row.seconds + seconds)
    return assign_shards((kept | measured).values())


def choose_tier(seconds, case):
    if seconds > SLOW or case["skipped"]:  # a skipped test may be slow where it runs
        return "full"
    return "core" if case["generated"] else "ci"


def assign_shards(rows):
    """Give each new slow function the shard with the least work. No other function moves."""
    slow = defaultdict(list)
    for row in sorted(rows):
        if row.is_slow:
            slow[row.function].append(row)
    shards = {row.function: row.shard for row in rows if row.shard != "-"}
    work = dict.fromkeys(map(str, range(SHARDS)), 0.0)
    for function in sorted(slow, key=lambda function: function not in shards):
        shard = shards.setdefault(function, min(work, key=work.get))
        work[shard] += sum(row.seconds for row in slow[function]) / len(slow[function])
    return [replace(row, shard=shards[row.function]) if row.is_slow else row for row in rows]
