"""Divide the selected tests into batches, and run each batch in a worker.

pytest-xdist cannot start ranks, and each of its workers would import all test files.
"""

import math
import shutil
import signal
import tempfile
import time
from collections import defaultdict, deque
from itertools import pairwise
from pathlib import Path

from tests.suite.launches import LAUNCH, UnavailableError
from tests.suite.tiers import TIER
from tests.suite.warm.stub import SERVERS
from tests.suite.worker import Worker, make_report

# The kinds of tests that share a process, in starting order, and the most cases in a batch
BATCH_SIZES = {"slurm": 1000, "jobs": 200, "other": 600, "ranks": 800, "peer": 300, "unit": 2800}
# More unit tests are cut at these fractions, and start in reverse order; `torch` and `train` cost
# the most. Two long batches keep the cores busy while the other kinds wait for their processes, and
# two short ones come last, so that all workers end together.
UNIT_CUTS = 0, 0.22, 0.4, 0.85, 1
LONG_BATCH = 1000  # unit tests, which would otherwise run alone at the end of `make test`
OVERTIME_SECONDS = 240  # after --minutes, for the tests that are running


def find_kind(item):
    for marker in ("slurm", "peer"):
        if item.get_closest_marker(marker):
            return marker
    folder = item.nodeid.removeprefix("tests/").partition("/")[0]
    return folder if folder in BATCH_SIZES else "other"


def make_batches(items):
    """Return lists of tests with the same kind and launch, in the order in which to start them.

    The batches never depend on timing, so a failure that depends on earlier tests is repeatable.
    """
    groups = defaultdict(list)
    for item in items:
        kind = find_kind(item)
        is_long = kind == "jobs" and item.stash.get(TIER, None) == "slow"
        groups[kind, item.stash[LAUNCH], item.path if is_long else None].append(item)
    first = []
    batches = []
    for (kind, *_), group in groups.items():
        count = math.ceil(len(group) / BATCH_SIZES[kind])
        if kind == "unit" and count > 1:
            parts = cut(group, UNIT_CUTS)[::-1]
            first += parts[:2]
            batches += parts[2:]
        elif kind == "unit" and len(group) > LONG_BATCH:
            first += cut(group, (0, 0.5, 1))
        else:
            batches += cut(group, [number / count for number in range(count + 1)])
    return first + sorted(batches, key=lambda batch: list(BATCH_SIZES).index(find_kind(batch[0])))


def cut(items, fractions):
    bounds = [round(fraction * len(items)) for fraction in fractions]
    return [items[start:stop] for start, stop in pairwise(bounds)]


def may_start_warm(batch):
    """Return whether a batch's worker may be a fork. A long batch in one process gains little."""
    if batch[0].stash[LAUNCH].ranks:
        return True
    return find_kind(batch[0]) == "unit" and all(item.stash[TIER] == "core" for item in batch)


def list_worker_options(config):
    """Return the options that affect how a test runs or is reported."""
    option = config.option
    options = ["-p", "no:cacheprovider", "--color=no", f"--verbosity={option.verbose}"]
    options += [f"--tb={option.tbstyle}", f"--capture={option.capture}"]
    options += [f"-W{entry}" for entry in option.pythonwarnings or ()]
    options += [f"-p{entry}" for entry in option.plugins]
    options += [f"-o{entry}" for entry in option.override_ini or ()]
    options += [f"--{flag}" for flag in ("showlocals", "runxfail") if config.getoption(flag)]
    if option.timeout is not None:
        options.append(f"--timeout={option.timeout}")
    prefixes = "--random-order", "--hypothesis-seed=", "--setup-"
    return options + [word for word in config.invocation_params.args if word.startswith(prefixes)]


def publish(item, reports):
    """Pass a worker's result to pytest's terminal, cache and other plugins."""
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)


class BatchQueue:
    """Runs batches in `count` workers at a time. `close` ends the workers that are left."""

    def __init__(self, count, environment):
        self._count = count
        self._batches = deque()
        self._workers = []
        # The name is short, because tests create Unix sockets in this folder.
        self._folder = tempfile.TemporaryDirectory(prefix="t", ignore_cleanup_errors=True)
        self._environment = environment | {"TMPDIR": self._folder.name}
        # Workers must end with pytest. They would also inherit an ignored SIGINT from a shell's &.
        numbers = signal.SIGINT, signal.SIGTERM
        self._handlers = {n: signal.signal(n, signal.default_int_handler) for n in numbers}

    def start(self, batch):
        """Start a worker at once, or skip its tests. Its reports wait until `run` is called."""
        options = list_worker_options(batch[0].config)
        folder = Path(tempfile.mkdtemp(dir=self._folder.name))
        is_warm = SERVERS in self._environment and may_start_warm(batch)
        try:
            self._workers.append(Worker(batch, folder, options, self._environment, is_warm))
        except UnavailableError as error:
            for item in batch:
                publish(item, [make_report(item, "skipped", str(error))])

    def run(self, session, items, deadline):
        """Run further tests, and report all, until the deadline or the limit of failures."""
        self._batches += make_batches(items)
        while (self._batches or self._workers) and time.monotonic() < deadline + OVERTIME_SECONDS:
            if time.monotonic() > deadline:
                self._batches.clear()
                for worker in self._workers:
                    worker.stop()
            if self._batches and len(self._workers) < self._count:
                self.start(self._batches.popleft())
            for worker in list(self._workers):
                for item, reports in worker.poll():
                    publish(item, reports)
                    if session.shouldfail or session.shouldstop:
                        return
                if worker.has_ended:
                    self._retire(worker)
            time.sleep(0.1)

    def _retire(self, worker):
        self._workers.remove(worker)
        shutil.rmtree(worker.folder, ignore_errors=True)
        if worker.pending:
            self._batches.appendleft(list(worker.pending.values()))

    def close(self):
        for worker in self._workers:
            worker.interrupt()
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        self._folder.cleanup()
