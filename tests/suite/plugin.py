"""The pytest plugin that selects tests by tier, and starts the ranks that they need.

tests/README.md describes its markers and options.
"""

import math
import re
import shlex
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import cached_property
from pathlib import Path

import pytest

from mpidl.comm import launcher
from tests.paths import ROOT
from tests.suite import sampling, tiers
from tests.suite.batches import BatchQueue, make_batches
from tests.suite.launches import HOST, LAUNCH, Launch, expand_launches, install_needs
from tests.suite.sampling import SLICES
from tests.suite.short import is_short
from tests.suite.tiers import TIER, TIERS
from tests.suite.warm import control
from tests.suite.worker import WorkerPlugin
from tests.support.account import make_user_environment

DEFAULT_WORKERS = 3  # they keep two cores busy, because tests also wait
EARLY_FOLDER = "tests/ranks"  # its core starts while the other folders are being collected


def pytest_addoption(parser):
    add = parser.getgroup("mpidl").addoption
    add("--all", action="store_true", help="run the tests of all tiers")
    add("--short", action="store_true", help="without a path or a tier: run suite/short.py's tests")
    add("--slice", type=int, choices=range(SLICES), help="run this part of the tests")
    add("--sample", type=int, metavar="N", help="run the Nth sample of the slow tests' cases")
    add("--minutes", type=float, default=math.inf, help="start no test after this time")
    add(
        "--workers",
        type=int,
        help=f"processes at a time (default: {DEFAULT_WORKERS}, or 1 with a path). With 1, the "
        "tests that need no ranks run in pytest's own process. With 0, only those tests run",
    )
    add("--install", action="store_true", help="install the components that the tests need")
    add("--strict-skips", action="store_true", help="fail a skip that tests/skips.txt lacks")
    add("--worker-folder", type=Path, help="internal: run the batch in this folder")


def pytest_configure(config):
    if folder := config.option.worker_folder:
        config.pluginmanager.register(WorkerPlugin(config, folder))
        return
    config.pluginmanager.register(TierSelection(config))
    config.pluginmanager.register(Dispatcher(config))
    if config.option.strict_skips:
        config.pluginmanager.register(StrictSkips(config))


def has_paths(config):
    return config.args_source == pytest.Config.ArgsSource.ARGS


def selects_all_tiers(config):
    """Return whether a path, `-m` or `--all` alone decides which tests run."""
    names_tier = set(re.findall(r"\w+", config.option.markexpr)) & set(TIERS)
    return bool(config.option.all or names_tier or has_paths(config))


def runs_short(config):
    return config.option.short and not selects_all_tiers(config)


def deselect(config, items, is_wanted):
    """Remove and return the other items."""
    removed = [item for item in items if not is_wanted(item)]
    items[:] = filter(is_wanted, items)
    if removed:
        config.hook.pytest_deselected(items=removed)
    return removed


class TierSelection:
    """Narrows what the paths, `-k` and `-m` select, and reports what that leaves out."""

    def __init__(self, config):
        self.config = config
        self.left_out = []
        self.ignored_files = set()
        self.is_only_core = runs_whole_core(config) and not config.option.all

    def pytest_ignore_collect(self, collection_path, config):
        if not collection_path.match("test_*.py"):
            return None
        if runs_short(config):
            if not is_short(collection_path.relative_to(config.rootpath).as_posix()):
                return True
        elif not self.is_only_core:
            return None
        if tiers.may_have_core_tests(collection_path, config.rootpath):
            return None
        self.ignored_files.add(collection_path)
        return True

    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        tiers.assign_tiers(items)
        tiers.check_core_files(items, config.rootpath)
        positions = {item: index for index, item in enumerate(items)}  # before any shuffling
        yield
        wanted = self.choose_tiers(items)
        failed = config.cache.get("cache/lastfailed", {}) if config.getoption("lf", False) else {}
        self.keep(items, lambda item: item.stash[TIER] in wanted or item.nodeid in failed)
        if runs_short(config):
            self.keep(items, lambda item: is_short(item.nodeid))
        if config.option.sample is not None:
            sample = sampling.draw_sample(items, config.option.sample)
            self.keep(items, lambda item: item in sample)
        if config.option.slice is not None:
            slices = sampling.assign_slices(sorted(items, key=positions.get))
            self.keep(items, lambda item: slices[item] == config.option.slice)

    def keep(self, items, is_wanted):
        self.left_out += deselect(self.config, items, is_wanted)

    def choose_tiers(self, items):
        if selects_all_tiers(self.config):
            return TIERS
        # That is the core, unless a selection such as `-k name` has only later tests.
        return [min((item.stash[TIER] for item in items), key=TIERS.index, default="core")]

    def make_command(self, tier):
        option = self.config.option
        words = ["pytest"]
        if has_paths(self.config):
            words += self.config.args
        if option.keyword:
            words += ["-k", option.keyword]
        if set(re.findall(r"\w+", option.markexpr)) - {*TIERS, "or"}:
            return shlex.join([*words, "-m", f"{tier} and ({option.markexpr})"])
        return shlex.join([*words, "-m", tier])

    def pytest_terminal_summary(self, terminalreporter):
        if runs_short(self.config):
            terminalreporter.line("these tests cover the main path; to run more: make test-core")
            return
        if self.ignored_files:
            terminalreporter.line(
                f"left out: {len(self.ignored_files)} file(s) and {len(self.left_out)} further "
                "test(s) of later tiers; to run them: pytest -m ci, or make test-all"
            )
            return
        counts = Counter(item.stash[TIER] for item in self.left_out)
        for tier in filter(counts.get, TIERS):
            terminalreporter.line(
                f"left out: {counts[tier]} {tier} test(s); to run them: {self.make_command(tier)}"
            )


def count_workers(config):
    if launcher.is_launched():  # the user has started the ranks
        return 0
    if config.option.workers is not None:
        return config.option.workers
    if has_paths(config) or config.option.usepdb or config.option.trace:
        return 1
    return DEFAULT_WORKERS


def runs_whole_core(config):
    """Return whether it is known before the collection that each test of the core will run."""
    narrowing = "keyword", "markexpr", "deselect", "lf", "stepwise", "short"
    narrowing += "collectonly", "showfixtures", "show_fixtures_per_test"
    if has_paths(config) or any(config.getoption(name, None) for name in narrowing):
        return False
    option = config.option
    return option.slice is None and option.sample is None and option.minutes == math.inf


class Dispatcher:
    """Gives each test its launches, and sends those that cannot run in this process to workers."""

    def __init__(self, config):
        self.workers = count_workers(config)
        self.deadline = time.monotonic() + 60 * config.option.minutes
        self.unsuited = []
        self.unfinished = set()
        self.config = config
        self.starts_early = self.workers > 1 and runs_whole_core(config)
        self.early_items = []  # the candidates, and then those that have started
        self.cleanup = ExitStack()
        config.add_cleanup(self.cleanup.close)

    @cached_property
    def queue(self):
        environment = make_user_environment()
        # A few files that do without PyTorch are done before a server has imported it.
        if not (has_paths(self.config) or runs_short(self.config)) or "torch" in sys.modules:
            environment |= control.find_servers(self.config)
        return self.cleanup.enter_context(closing(BatchQueue(self.workers, environment)))

    def pytest_collection(self):
        if self.starts_early:
            control.wake_servers(self.config)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self):
        report = yield
        if self.starts_early:
            report.result.sort(key=lambda node: node.nodeid != EARLY_FOLDER)
        return report

    def pytest_itemcollected(self, item):
        if not (self.starts_early and item.nodeid.startswith(f"{EARLY_FOLDER}/")):
            return
        needs_setup = item.stash[LAUNCH].environment != HOST or item.get_closest_marker("needs")
        if tiers.find_tier(item) == "core" and not needs_setup:
            self.early_items.append(item)

    def pytest_collectreport(self, report):
        if report.nodeid == EARLY_FOLDER and self.early_items:
            self.early_items = max(make_batches(self.early_items), key=len)
            self.queue.start(self.early_items)

    @pytest.hookimpl(wrapper=True)
    def pytest_pycollect_makeitem(self):
        cases = yield
        if not (isinstance(cases, list) and cases):
            return cases
        for pattern in tiers.find_unused_patterns(cases):
            cases[0].warn(pytest.PytestCollectionWarning(f"no case has the id {pattern!r}"))
        if self.workers == 0:
            return [expand_launches(case)[0] for case in cases]
        return [item for case in cases for item in expand_launches(case)]

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        def suits(item):
            marker = item.get_closest_marker("ranks")
            return marker is None or launcher.size() in marker.args

        if self.workers == 0:
            self.unsuited = deselect(config, items, suits)

    def runs_here(self, item):
        if self.workers == 0:
            return True
        # After an installation, the conditions of `skipif` must be evaluated anew.
        if self.workers > 1 or item.config.option.install:
            return False
        return item.stash[LAUNCH] == Launch()

    @pytest.hookimpl(wrapper=True, trylast=True)
    def pytest_runtestloop(self, session):
        option = session.config.option
        if option.collectonly:
            return (yield)
        items = session.items
        self.unfinished = {item.nodeid for item in items}
        session.items = list(filter(self.runs_here, items))
        try:
            result = yield
        finally:
            session.items = items
        if option.install and time.monotonic() < self.deadline:
            install_needs(items, make_user_environment())
        if others := [item for item in items if not self.runs_here(item)]:
            started = set(self.early_items)
            with self.cleanup:
                self.queue.run(session, [i for i in others if i not in started], self.deadline)
        if session.shouldfail:
            raise session.Failed(session.shouldfail)
        if session.shouldstop:
            raise session.Interrupted(session.shouldstop)
        return result

    def pytest_runtest_protocol(self):
        return time.monotonic() > self.deadline or None  # True: the test does not run

    def pytest_runtest_logfinish(self, nodeid):
        self.unfinished.discard(nodeid)

    def pytest_terminal_summary(self, terminalreporter):
        if self.unsuited:
            terminalreporter.line(
                f"left out: {len(self.unsuited)} test(s) that need another number of ranks; "
                "to run them: the same pytest command, without mpirun or --workers=0"
            )
        if self.unfinished and time.monotonic() > self.deadline:
            terminalreporter.line(
                f"left out: {len(self.unfinished)} test(s), because the time ran out; "
                "to run them: the same pytest command, without --minutes"
            )


class StrictSkips:
    """Turns a skip into a failure, unless tests/skips.txt accepts its reason."""

    def __init__(self, config):
        lines = (ROOT / "tests/skips.txt").read_text().splitlines()
        self.accepted = [line for line in lines if line and not line.startswith("#")]
        option = config.option
        # The core runs without the optional libraries that files of later tiers import.
        self.checks_files = bool(option.markexpr or option.all or option.short or has_paths(config))

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logreport(self, report):
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not any(re.search(entry, f"{report.fspath}: {reason}") for entry in self.accepted):
            report.outcome = "failed"
            report.longrepr = f"skipped for a reason that is not in tests/skips.txt: {reason}"

    @pytest.hookimpl(tryfirst=True)
    def pytest_collectreport(self, report):
        if self.checks_files:
            self.pytest_runtest_logreport(report)
