"""Lets DataLoader workers survive the stop signals that are sent to all processes of a job.

PyTorch raises an error in the training process when a worker dies, which would abort its save.
Workers still exit when their loader is shut down or their parent ends.
"""

from __future__ import annotations

import atexit
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from mpidl.base.patches.replace import START_WORKERS


def shield_workers() -> None:
    """Make the workers that start from now on ignore SIGTERM, SIGINT and SIGUSR1."""
    if START_WORKERS.is_applied:
        return
    start = START_WORKERS.current()

    def start_shielded(iterator: Any, loader: Any) -> None:
        initialize = loader.worker_init_fn
        # This function runs after PyTorch has installed its handlers, with every start method.
        loader.worker_init_fn = partial(_initialize_worker, initialize)
        try:
            start(iterator, loader)
        finally:
            loader.worker_init_fn = initialize
            for worker in getattr(iterator, "_workers", ()):
                worker._popen.terminate = partial(_kill_worker, worker.pid)
            _silence_at_exit()

    START_WORKERS.replace_permanently(start_shielded)


def _initialize_worker(initialize: Callable[[int], None] | None, index: int) -> None:
    signal.set_wakeup_fd(-1)  # inherited from the rank
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        signal.signal(number, lambda *_: None)  # a dataset's subprocesses would inherit SIG_IGN
    if initialize is not None:
        initialize(index)


def _kill_worker(process: int) -> None:
    """Replace `Process.terminate`, which sends SIGTERM."""
    with suppress(ChildProcessError, ProcessLookupError):
        if os.waitid(os.P_PID, process, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            os.kill(process, signal.SIGKILL)


@cache
def _silence_at_exit() -> None:
    """Keep PyTorch from reporting the workers that multiprocessing terminates at exit."""
    atexit.register(signal.signal, signal.SIGCHLD, signal.SIG_DFL)
