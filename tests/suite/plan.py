"""Select the rows of each part of the plan; tests/README.md describes the parts."""

import itertools
import os
import re
import subprocess
from collections import defaultdict
from dataclasses import replace

from tests.paths import ROOT
from tests.suite.costs import CHEAP, SHARDS, SLOW, Row, find_functions, split_functions

COUNTER = ".ci/counter"
BUDGETS = {"core": 645, "fixed": 2650, "changed": 250, "shard": 1500}  # CPU seconds
FILE_SECONDS = 0.2  # to import a test file without its bytecode
CORE_SECTIONS = "unit", "ranks3"  # `make test` takes their cheap cases
ON_DEVICES = (
    r"ranks/(devices|custom_step|large|optimization|c10d/test_operations"
    r"|pytorch/test_(horovod|loop_equivalence|torch_loops|torch_norm))"
)
# scripts/test.sh has each section's command. Here: its files, and the seconds that a start costs.
SECTIONS = {
    "unit": (r"(?!arm|gpu/contract|gpu/ptx/runs|jobs|ranks|static|versions)", 15),
    "peer": ("unit/", 20),
    "slurm": ("unit/cluster/", 5),
    "static": ("static/", 3),
    "jobs": ("jobs/", 10),
    "fresh": ("jobs/training/test_train.py", 3),
    **{f"ranks{count}": ("ranks/", 10 * count) for count in (1, 2, 3, 4)},
    "cuda": (ON_DEVICES, 20),
    "rocm": (ON_DEVICES, 20),
    "cupy": ("ranks/devices/", 20),
    "cupy1": ("unit/(backend/test_torch_ops|nn/test_torch|train/test_torch_step).py", 10),
    "ptx": ("gpu/ptx/runs/", 3),
    "contract": ("gpu/contract/", 3),
    "arm": ("arm/", 30),
    "versions": ("versions/", 120),
}
# Arguments of scripts/setup.sh: a pattern of the "SECTION TEST" that needs it, and its seconds
SETUPS = {
    "peers": (r"^(peer|jobs|slurm|ranks\d|cuda|rocm|cupy) |tests/promise/", 0),
    "cuda": ("^(ptx|contract) ", 0),
    "slurm": ("^(slurm|jobs) ", 0),
    "cluster": ("^jobs |test_netns", 0),
    "mpi mpich@5.0.2": ("test_mpis|test_srun", 10),
    "apptainer": ("test_apptainer", 10),
    "solver": ("test_outside_solver", 30),
    "arm": ("^arm ", 30),
    "account": ("test_an_ordinary_account", 10),
    "clients": ("test_load.*(page|site_)|secured.*(browser|form$)|page_gen|kserve$|_clang_", 120),
    "embeddings": ("test_real_weights", 20),
}
# Folders and files of tests for a changed path, besides those that are named after its package
RELATED = {
    "mpidl/(collectives|comm|distributed)/": "ranks/(collectives|c10d)|jobs/exchange",
    "mpidl/(sync|compression|fleet)/": "ranks/strategies|jobs/exchange",
    "mpidl/(train|optim|config|task)/": "ranks/(optimization|custom_step|differential)|jobs/train",
    "mpidl/(checkpoint|storage|migrations|compat)/": "ranks/state|promise",
    "mpidl/(torch|nn|accelerator|patches)/": "ranks/(pytorch|large|devices)|versions",
    "mpidl/(inference|generation|pretrained)/": "jobs/models",
    "mpidl/(modeling|report|observe)/": "unit/(modeling|report|train)",
    "mpidl/files/": "unit/(storage|checkpoint)|jobs/hosts",
    "mpidl/options/": "unit/(config|cli)",
    "mpidl/parallel/": "ranks/divided",
    "mpidl/fault/": "jobs/(faults|hosts)",
    "mpidl/backend/|kernels/": "unit/(backend|nn)|gpu|arm",
    "requirements/|setup.py|scripts/|Makefile": "unit/scripts|suite|versions",
    "docs/|examples/|README.md": "jobs/manual",
}
GENERAL = "jobs/training"  # for a package without slow tests of its own


def read_counter():
    return int((ROOT / COUNTER).read_text())


def find_setups(rows):
    labels = [f"{row.section} {row.test}" for row in rows if not is_core(row)]
    return [name for name in SETUPS if any(map(re.compile(SETUPS[name][0]).search, labels))]


def find_overheads(rows):
    """Return the costs that rows share, by their cause: starts, imports of files, and setups."""
    starts = {row.section: SECTIONS[row.section][1] for row in rows}
    imports = {(row.section, row.file): FILE_SECONDS for row in rows}
    return starts | imports | {("setup", name): SETUPS[name][1] for name in find_setups(rows)}


def estimate_seconds(rows):
    return sum(find_overheads(rows).values()) + sum(row.seconds for row in rows)


def is_core(row):
    if row.tier == "ci" and row.section in CORE_SECTIONS:
        return row.seconds <= CHEAP * row.cases
    return row.tier == "core"


def is_fixed(row):
    return not row.is_slow and not is_core(row)


def make_placeholders(rows, only_new):
    """Return a row for each section in which a function could run, but has no row."""
    recorded = {(row.function, row.section) for row in rows}
    functions = find_functions().keys()
    if only_new:
        functions -= {row.function for row in rows}
    return [
        Row(function, section, "core", source="guessed")
        for section, (files, _) in SECTIONS.items()
        for function in functions
        if re.match(f"tests/{files}", function) and (function, section) not in recorded
    ]


def select_shard(rows, counter):
    """Return one row of each function of a shard: the next one in every tenth run."""
    functions = defaultdict(list)
    for row in sorted(rows, key=lambda row: (row.tier == "all", row)):
        if row.is_slow and row.shard == str(counter % SHARDS):
            functions[row.function].append(row)
    return [cases[counter // SHARDS % len(cases)] for cases in functions.values()]


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True).stdout


def find_base():
    """Return the commit before the change.

    For a pull request, it is the merge base with the target branch. On that branch itself, it is
    the parent of the commit that advanced the counter.
    """
    target = os.environ.get("GITHUB_BASE_REF") or "main"
    is_branch = git("branch", "--show-current").strip() not in ("", target)
    for name in (f"upstream/{target}", f"origin/{target}", target):
        base = git("merge-base", "HEAD", name)
        if base and (is_branch or base != git("rev-parse", "HEAD")):
            return base.strip()
    if git("status", "--porcelain", "--", COUNTER):
        return "HEAD"
    return git("log", "-1", "--format=%P", "--", COUNTER).partition(" ")[0].strip()


def find_change():
    """Return the changed paths and test functions."""
    base = find_base()
    if not base:
        raise SystemExit("the part 'changed' needs the git history: git fetch --unshallow")
    paths = git("diff", "--name-only", "--no-renames", base).splitlines()
    paths += git("ls-files", "--others", "--exclude-standard").splitlines()
    before = {}
    for path in filter(re.compile(r"tests/(.*/)?test_\w+\.py").fullmatch, paths):
        before |= split_functions(path, git("show", f"{base}:{path}"))
    now = {name: text for name, text in find_functions().items() if name.split("::")[0] in paths}
    return paths, {name for name, text in now.items() if before.get(name) != text}


def select_changed(rows, paths, edited):
    """Return slow rows within the budget: edited functions first, then each package in turn."""
    slow = sorted((row for row in rows if row.is_slow), key=lambda row: (row.seconds, row))
    packages = {match[1] for path in paths if (match := re.match(r"mpidl[/_](\w+)", path))}
    patterns = [rf"(unit/|jobs/|ranks/|unit/test_){package}\b" for package in sorted(packages)]
    patterns += [RELATED[key] for key in RELATED if any(re.match(key, path) for path in paths)]
    queues = [[row for row in slow if re.match(f"tests/({p})", row.test)] for p in patterns]
    if not all(queues):
        queues.append([row for row in slow if row.test.startswith(f"tests/{GENERAL}")])
    in_turn = filter(None, itertools.chain(*itertools.zip_longest(*queues)))
    selected, paid, seconds = [], {}, 0.0
    for row in dict.fromkeys([*(row for row in slow if row.function in edited), *in_turn]):
        overheads = paid | find_overheads([row])
        if seconds + row.seconds + sum(overheads.values()) <= BUDGETS["changed"]:
            selected.append(row)
            paid, seconds = overheads, seconds + row.seconds
    return selected


def select(part, rows):
    """Return the rows of a part of the plan."""
    if part == "core":
        if os.environ.get("CI") == "true":  # a new test may need what only `fixed` installs
            return list(filter(is_core, rows))
        return [*filter(is_core, rows), *make_placeholders(rows, only_new=True)]
    if part == "fixed":
        new = make_placeholders(rows, only_new=True)
        return [*filter(is_fixed, rows), *(replace(row, tier="ci", seconds=SLOW) for row in new)]
    if part == "shard":
        return select_shard(rows, read_counter())
    if re.fullmatch(r"shard\d", part):
        return select_shard(rows, read_counter() // SHARDS * SHARDS + int(part[-1]))
    if part == "changed":
        in_shard = set(select("shard", rows))
        return select_changed([row for row in rows if row not in in_shard], *find_change())
    if part == "full":
        return [row for row in rows if row.tier != "all"] + make_placeholders(rows, only_new=True)
    if part == "all":
        return rows + make_placeholders(rows, only_new=False)
    if part == "new":
        return make_placeholders(rows, only_new=True)
    raise SystemExit(f"unknown part {part!r}; tests/README.md lists the parts")
