"""Count the small faults that the in-process tests of the core detect. No file is edited."""

import argparse
import math
import random
import sys
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from tests.mutants.changes import count_mutants
from tests.mutants.targets import TARGETS
from tests.mutants.trials import VERDICTS, MutationPlugin, call_in_fork

SELECTION = "core and not mpi"


def list_files(path):
    return sorted(map(str, Path(path).rglob("*.py"))) or [path]


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("modules", nargs="*", help="files or folders (default: all in targets.py)")
    parser.add_argument("--tests", nargs="+", help="test paths (default: as in targets.py)")
    parser.add_argument("--sample", type=int, default=20, help="mutants to draw from each file")
    parser.add_argument(
        "--total", type=int, help="instead, mutants to draw from all files together"
    )
    parser.add_argument("--seed", type=int, default=0, help="seed of that sample")
    parser.add_argument(
        "--seconds", type=float, default=math.inf, help="CPU time after which a mutant survives"
    )
    options = parser.parse_args()
    options.modules = [file for path in options.modules for file in list_files(path)]
    unlisted = set(options.modules).difference(*(modules for modules, _ in TARGETS))
    if unlisted and not options.tests:
        parser.error(f"{min(unlisted)} is not in targets.py, so it needs --tests")
    if options.tests and not options.modules:
        parser.error("--tests must follow at least one source file")
    return options


def choose_targets(options):
    if options.tests:
        yield options.modules, options.tests
        return
    for modules, tests in TARGETS:
        if chosen := [path for path in modules if path in (options.modules or modules)]:
            yield chosen, tests


def draw_sizes(options):
    """Return the sample size of each file. With `--total`, all mutants are equally likely."""
    paths = [path for modules, _ in choose_targets(options) for path in modules]
    if options.total is None:
        return dict.fromkeys(paths, options.sample)
    mutants = [path for path in paths for _ in range(count_mutants(path))]
    return Counter(random.Random(options.seed).sample(mutants, min(options.total, len(mutants))))


def run_session(samples, tests, options):
    plugin = MutationPlugin(samples, options.seed, options.seconds)
    with tempfile.TemporaryDirectory() as folder:
        words = [
            "-qq",
            "--disable-warnings",
            "--timeout=0",
            f"--basetemp={folder}/tests",
            "-m",
            SELECTION,
            *tests,
        ]
        pytest.main(words, plugins=[plugin])
    return plugin.verdicts


def main():
    options = parse_options()
    rows = {}
    sizes = draw_sizes(options)
    for modules, tests in choose_targets(options):
        if samples := {path: sizes[path] for path in modules if sizes[path]}:
            rows |= call_in_fork(partial(run_session, samples, tests, options)) or {}
        if missing := samples.keys() - rows.keys():
            sys.exit(f"{min(missing)} could not be measured")
    rows["total"] = sum(rows.values(), Counter())
    print(f"\n| file | {' | '.join(VERDICTS)} |\n| --- |{' --- |' * len(VERDICTS)}")
    for path, counts in rows.items():
        print(f"| {path} | {' | '.join(str(counts[verdict]) for verdict in VERDICTS)} |")


if __name__ == "__main__":
    main()
