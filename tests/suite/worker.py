"""A worker is a pytest process, or an mpirun of them, that runs one batch of the selected tests.

It shares a folder with the pytest that started it:

    tests.json   the ids of the batch
    N.jsonl      the events of rank N, one per line: a test has started, or has a report
    stop         if it exists, a worker without mpirun starts no further test
    pytest-N     the temporary files of the tests on rank N
    log          the output of all processes
"""

import json
import os
import signal
import subprocess
import time
from collections import defaultdict
from contextlib import suppress

import pytest

from mpidl.comm import launcher
from tests.suite.launches import LAUNCH, get_original

DIVERGENCE_SECONDS = 15  # how long the other ranks may take to finish a test that one has failed
CLEANUP_SECONDS = 30  # for the fixtures of an interrupted worker
STARTUP_SECONDS = 900  # for imports and compilers before the first test, and for the exit


class WorkerPlugin:
    """Selects the batch in the worker's processes, and writes their events."""

    def __init__(self, config, folder):
        self.config = config
        self.folder = folder
        # Processes that share pytest's default folder can fail when they clean it at the same time.
        config.option.basetemp = folder / f"pytest-{launcher.rank()}"
        # Opened now, because a test may replace `open` or make file calls fail.
        self.events = (folder / f"{launcher.rank()}.jsonl").open("w", buffering=1)

    def pytest_collection_modifyitems(self, items):
        batch = set(json.loads((self.folder / "tests.json").read_text()))
        items[:] = [item for item in items if item.nodeid in batch]

    def pytest_runtest_logstart(self, nodeid):
        if not launcher.is_launched() and (self.folder / "stop").exists():
            pytest.exit("stopped", returncode=0)
        self.write(test=nodeid)

    def pytest_runtest_logreport(self, report):
        data = self.config.hook.pytest_report_to_serializable(config=self.config, report=report)
        self.write(test=report.nodeid, report=data)

    def pytest_unconfigure(self):
        self.events.close()

    def write(self, **event):
        self.events.write(json.dumps(event, default=str) + "\n")


def make_report(item, outcome, text):
    """Return the report of a test that could not write one itself."""
    if outcome == "skipped":
        text = (str(item.path), item.location[1] + 1, text)
    return pytest.TestReport(item.nodeid, item.location, {}, outcome, text, "call")


class Worker:
    """Starts a worker, and combines the reports of its ranks.

    Attributes:
        pending: The tests without a result, by their ids in the worker.
        reports: For each pending test that has started, the reports of each rank so far.
        has_ended: Whether all results were returned. Pending tests then need a new worker.
    """

    def __init__(self, items, folder, options, environment, is_warm):
        self.config = items[0].config
        self.launch = items[0].stash[LAUNCH]
        self.folder = folder
        self.pending = {get_original(item).nodeid: item for item in items}
        self.offsets = [0] * max(1, self.launch.ranks)
        self.reports = defaultdict(lambda: [[] for _ in self.offsets])
        self.last_event = time.monotonic()
        self.last_item = None
        self.has_failures = False
        self.has_ended = False
        command, variables = self.launch.prepare(is_warm)
        (folder / "tests.json").write_text(json.dumps(list(self.pending)))
        files = dict.fromkeys(str(item.path) for item in items)
        with (folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [*command, *options, f"--worker-folder={folder}", *files],
                cwd=self.config.rootpath,
                env=environment | variables,
                stdin=subprocess.DEVNULL,
                stdout=None if self.config.getoption("capture") == "no" else log,
                stderr=subprocess.STDOUT,
                process_group=0,
            )

    def poll(self):
        """Return each test that has finished since the last call, with its reports."""
        status = self.process.poll()  # first, so that no event can follow those that are read
        self._read_events()
        results = []
        for test, ranks in list(self.reports.items()):
            failed = [any(report.failed for report in reports) for reports in ranks]
            is_complete = all(reports and reports[-1].when == "teardown" for reports in ranks)
            is_stuck = status is not None or self._silence() > DIVERGENCE_SECONDS
            if not is_complete and not (any(failed) and self.launch.ranks > 1 and is_stuck):
                break
            results.append(self._finish(test, failed.index(True) if any(failed) else 0))
            self.has_failures |= any(failed)
            if any(failed) and not (all(failed) and is_complete):
                self.interrupt()  # the ranks are out of step, so later results would be wrong
                return results
        is_stopping = (self.folder / "stop").exists()
        if status is not None:
            self.has_ended = True
            is_done = not self.pending or (is_stopping and not self.reports)
            if not is_done or status not in (0, int(self.has_failures)):
                results += self._blame(f"ended with status {status}")
        elif self._silence() > self._find_timeout():
            self.interrupt()
            results += self._blame(f"did not respond for {self._silence():.0f} s")
        elif is_stopping and self.launch.ranks and self.pending and (results or not self.reports):
            self.interrupt()  # ranks cannot agree to stop without communicating
        return results

    def stop(self):
        """Let the current test finish, and start no other."""
        (self.folder / "stop").touch()

    def interrupt(self):
        self.has_ended = True
        self.process.send_signal(signal.SIGTERM if self.launch.ranks else signal.SIGINT)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(CLEANUP_SECONDS)
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def _silence(self):
        return time.monotonic() - self.last_event

    def _find_timeout(self):
        """Return the longest silence. pytest-timeout cannot interrupt a call of MPI."""
        if not self.reports:
            return STARTUP_SECONDS
        seconds = self.config.getoption("timeout")
        if marker := self.pending[next(iter(self.reports))].get_closest_marker("timeout"):
            seconds = marker.args[0]
        elif seconds is None:
            seconds = float(self.config.getini("timeout") or 0)
        return seconds + CLEANUP_SECONDS if seconds else float("inf")

    def _read_events(self):
        for rank, offset in enumerate(self.offsets):
            with suppress(FileNotFoundError), (self.folder / f"{rank}.jsonl").open("rb") as file:
                file.seek(offset)
                for line in file.read().split(b"\n")[:-1]:  # the rest is still being written
                    self.offsets[rank] += len(line) + 1
                    self._add_event(rank, **json.loads(line))

    def _add_event(self, rank, test, report=None):
        self.last_event = time.monotonic()
        reports = self.reports[test][rank]
        if report is not None:
            item = self.pending[test]
            report |= {"nodeid": item.nodeid, "location": item.location}
            if isinstance(report["longrepr"], list):  # the place and reason of a skip
                report["longrepr"] = tuple(report["longrepr"])
            load = self.config.hook.pytest_report_from_serializable
            reports.append(load(config=self.config, data=report))

    def _finish(self, test, rank):
        reports = self.reports.pop(test)[rank]
        for report in reports:
            if report.failed and self.launch.ranks:
                report.sections.append(("MPI", f"on rank {rank} of {self.launch.ranks}"))
        self.last_item = self.pending.pop(test)
        return self.last_item, reports

    def _blame(self, event):
        """Return a failure of the running test, or of the tests that the worker has not started."""
        log = (self.folder / "log").read_text(errors="replace").replace("\0", "")[-6000:]
        earlier = []
        if self.reports:
            test, ranks = next(iter(self.reports.items()))
            earlier = [report for report in ranks[0] if report.failed]
            items = [self.pending.pop(test)]
            event += " during this test"
        elif self.pending:
            items = list(self.pending.values())
            self.pending.clear()
            event += " before it ran this test"
        else:
            items = [self.last_item]
            event += " after this test, which was its last"
        results = []
        for item in items:
            text = f"the worker ({self.launch}) {event}\n{'' if results else log}"
            results.append((item, [*earlier, make_report(item, "failed", text)]))
        return results
