"""A pytest plugin that runs one batch of the plan, and can record the cost of each case.

Without `--batch`, pytest runs whatever it is given that suits the current number of ranks.
"""

import importlib._bootstrap
import json
import os
import threading
import time
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from mpidl.comm import launcher

DEFAULT_RANKS = 2


def pytest_addoption(parser):
    parser.addoption("--batch", type=Path, help="a file that `python -m tests.suite` has written")
    parser.addoption("--record", action="store_true", help="store the costs beside that file")


def pytest_configure(config):
    if path := config.getoption("--batch"):
        config.pluginmanager.register(Selector(path))
    if config.getoption("--record"):
        config.pluginmanager.register(Recorder(path.with_suffix(f".{launcher.rank()}.costs")))


def pytest_collection_modifyitems(config, items):
    def suits(item):
        if marker := item.get_closest_marker("ranks"):
            return launcher.size() in marker.args
        if config.getoption("--batch") and item.get_closest_marker("mpi"):
            return launcher.size() == DEFAULT_RANKS
        return True

    keep(config, items, suits)


def keep(config, items, is_wanted):
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)


class Selector:
    """Imports only the files of a batch, and runs their selected and their unrecorded cases."""

    def __init__(self, path):
        self.selected = json.loads(path.read_text())["rows"]  # test -> whether it is in the batch
        files = {Path(test.partition("::")[0]) for test in self.selected}
        self.paths = files.union(*(file.parents for file in files))

    def pytest_ignore_collect(self, collection_path, config):
        return collection_path.relative_to(config.rootpath) not in self.paths or None

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config, items):
        functions = {item.nodeid: item.nodeid.partition("[")[0] for item in items}

        def is_selected(item):
            return self.selected.get(item.nodeid, self.selected.get(functions[item.nodeid], True))

        keep(config, items, is_selected)


def descendant_seconds(pid):
    """Return the CPU time of the running descendants of a process, such as a pool of ranks."""
    seconds = 0.0
    with suppress(OSError):  # the process or thread has just ended
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                ticks = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[11:15]
                seconds += sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
                seconds += descendant_seconds(child)
    return seconds


class Recorder:
    """Measures CPU seconds of this process and its descendants, without first imports.

    The cost of a shared fixture is divided between the cases that use it.
    """

    def __init__(self, path):
        self.path, self.results = path, {}
        self.seconds, self.users = Counter(), defaultdict(list)
        self.charged = 0.0  # the seconds that finished `charge` blocks have taken
        load = importlib._bootstrap._find_and_load  # every first import passes through it

        def load_for_free(*args):
            with self.charge("imports", time.process_time):
                return load(*args)

        importlib._bootstrap._find_and_load = load_for_free

    @staticmethod
    def read_clock():
        return time.process_time() + sum(os.times()[2:4]) + descendant_seconds(os.getpid())

    @contextmanager
    def charge(self, account, clock):
        """Add the time of a block to an account, except for that of nested blocks."""
        start, charged = clock(), self.charged
        try:
            yield
        finally:
            if threading.current_thread() is threading.main_thread():
                seconds = max(0.0, clock() - start - (self.charged - charged))
                self.seconds[account] += seconds
                self.charged += seconds

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef, request):
        if fixturedef.scope == "function":
            return (yield)
        with self.charge(fixturedef, self.read_clock):
            return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        for definitions in item._fixtureinfo.name2fixturedefs.values():
            self.users[definitions[-1]].append(item.nodeid)
        self.results[item.nodeid] = {"generated": hasattr(item.obj, "hypothesis"), "skipped": False}
        begin = time.monotonic()
        with self.charge(item.nodeid, self.read_clock):
            yield
        if item.get_closest_marker("slurm") or item.path.parent.name == "hosts":
            # These mostly wait, for daemons that are no descendants of this process.
            waited = (time.monotonic() - begin) / 2
            self.seconds[item.nodeid] = max(self.seconds[item.nodeid], waited)

    def pytest_runtest_logreport(self, report):
        self.results[report.nodeid]["skipped"] |= report.skipped

    def pytest_sessionfinish(self):
        for fixture, tests in self.users.items():
            for test in tests:
                self.seconds[test] += self.seconds[fixture] / len(tests)
        for test, result in self.results.items():
            result["seconds"] = self.seconds[test]
        self.path.write_text(json.dumps(self.results))
