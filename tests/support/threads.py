"""Helpers that force a specific interleaving of threads, so that race tests are deterministic."""

from __future__ import annotations

import resource
import threading
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path

DESCRIPTORS = Path("/proc/self/fd")
TIMEOUT = 20  # seconds; reached only if a test fails


class Pause:
    """Blocks the first thread that calls it until the test sets `resume`."""

    def __init__(self):
        self.reached, self.resume = threading.Event(), threading.Event()
        self._first = threading.Lock()

    def __call__(self):
        if self._first.acquire(blocking=False):
            self.reached.set()
            assert self.resume.wait(TIMEOUT)

    def before(self, function):
        """Return a wrapper of `function` whose first call pauses."""

        def wrapper(*args, **kwargs):
            self()
            return function(*args, **kwargs)

        return wrapper

    def wait_reached(self):
        assert self.reached.wait(TIMEOUT)


def in_thread(function, *args) -> Future:
    """Call a function in a daemon thread, so that a deadlock fails the test but not the exit."""
    future = Future()

    def run():
        try:
            future.set_result(function(*args))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def descriptors_below(folder) -> list[str]:
    """Return the path of every open file descriptor of this process that is inside `folder`."""
    paths = []
    for link in DESCRIPTORS.iterdir():
        try:
            paths.append(str(link.readlink()))
        except FileNotFoundError:  # closed since the listing
            continue
    return [path for path in paths if path.startswith(f"{folder}/")]


@contextmanager
def descriptor_limit(free):
    """Lower the soft limit on open files: `free` descriptors remain after a quarter is reserved."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = len(list(DESCRIPTORS.iterdir())) + free
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(needed * 4 // 3, needed + 16), limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
