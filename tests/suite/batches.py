"""Divide the selected tests into batches, and run each batch in a worker.

pytest-xdist cannot start ranks, and each of its workers would import all test files.
"""

import math
import shutil
import signal
import tempfile
import time
from collections import defaultdict, deque
from pathlib import Path

from tests.suite.launches import LAUNCH, UnavailableError
from tests.suite.worker import Worker, make_report

# The kinds of tests that share a process, and the most cases in a batch. The first kinds mostly
# wait, so they start first; ranks come last, since one batch of them can use all cores.
BATCH_SIZES = {"slurm": 1000, "jobs": 200, "other": 600, "unit": 2800, "peer": 300, "ranks": 800}
OVERTIME_SECONDS = 240  # after --minutes, for the tests that are running


def find_kind(item):
    for marker in ("slurm", "peer"):
        if item.get_closest_marker(marker):
            return marker
    folder = item.nodeid.removeprefix("tests/").partition("/")[0]
    return folder if folder in BATCH_SIZES else "other"


def make_batches(items):
    """Return lists of tests with the same kind and launch."""
    groups = defaultdict(list)
    for item in items:
        groups[find_kind(item), item.stash[LAUNCH]].append(item)
    batches = []
    for (kind, _), group in groups.items():
        size = math.ceil(len(group) / math.ceil(len(group) / BATCH_SIZES[kind]))
        batches += [group[start : start + size] for start in range(0, len(group), size)]
    return sorted(batches, key=lambda batch: list(BATCH_SIZES).index(find_kind(batch[0])))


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


def start_worker(batch, folder, environment):
    """Return a worker for a batch, or skip its tests and return None."""
    options = list_worker_options(batch[0].config)
    environment = environment | {"TMPDIR": folder}
    try:
        return Worker(batch, Path(tempfile.mkdtemp(dir=folder)), options, environment)
    except UnavailableError as error:
        for item in batch:
            publish(item, [make_report(item, "skipped", str(error))])
        return None


def run_batches(session, items, count, deadline, environment):
    """Run tests in `count` workers at a time, until the deadline or the limit of failures."""
    queue = deque(make_batches(items))
    workers = []
    # Workers must end with pytest. They would also inherit an ignored SIGINT from a shell's `&`.
    numbers = signal.SIGINT, signal.SIGTERM
    handlers = {number: signal.signal(number, signal.default_int_handler) for number in numbers}
    # The name is short, because tests create Unix sockets in this folder.
    with tempfile.TemporaryDirectory(prefix="t", ignore_cleanup_errors=True) as folder:
        try:
            while (queue or workers) and time.monotonic() < deadline + OVERTIME_SECONDS:
                if time.monotonic() > deadline:
                    queue.clear()
                    for worker in workers:
                        worker.stop()
                if queue and len(workers) < count:
                    workers += filter(None, [start_worker(queue.popleft(), folder, environment)])
                for worker in list(workers):
                    for item, reports in worker.poll():
                        publish(item, reports)
                        if session.shouldfail or session.shouldstop:
                            return
                    if worker.has_ended:
                        workers.remove(worker)
                        shutil.rmtree(worker.folder, ignore_errors=True)
                        if worker.pending:
                            queue.appendleft(list(worker.pending.values()))
                time.sleep(0.1)
        finally:
            for worker in workers:
                worker.interrupt()
            for number, handler in handlers.items():
                signal.signal(number, handler)
