"""Handles stop signals: a handler records the signal, and all ranks act on it at the next step.

With `#SBATCH --signal=USR1@120`, SLURM sends SIGUSR1 two minutes before the time limit, and mpirun
forwards it to every rank. Without a launcher, Ctrl-C also requests a stop, and a second Ctrl-C
terminates the process.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from types import FrameType
from typing import Any, ClassVar

from mpidl.errors import STOPPED

HOLD_SECONDS = 0.1  # between the checks of `_keep_holding`
SIGNALS = (signal.SIGUSR1, signal.SIGTERM)
_FATAL = (*SIGNALS, signal.SIGUSR2, signal.SIGHUP, signal.SIGXCPU)  # as batch systems send them
# Each returns whether a loop of the program has been told to stop; see `has_stopped`.
stop_checks: list[Callable[[], bool]] = []
_is_holding = False  # whether `hold_warning` has been called
# These access the handler of the process, but not the value of `signal.getsignal`.
get_native_handler = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int)(
    ("PyOS_getsig", ctypes.pythonapi)
)
set_native_handler = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_int, ctypes.c_size_t)(
    ("PyOS_setsig", ctypes.pythonapi)
)


class StopRequest:
    """Records whether a stop signal has arrived. Handlers are installed only in the main thread.

    A handler may interrupt any code, so it only sets flags and calls `os.write`.

    Args:
        tell: Callback invoked immediately on SIGTERM, which a launcher may follow with SIGKILL.

    Attributes:
        by_system: Whether one of `SIGNALS` arrived, as opposed to only Ctrl-C.
        ended_early: Whether this process's last run was stopped before it finished.
    """

    ended_early: ClassVar[bool] = False

    def __init__(self, tell: Callable[[], None] = lambda: None) -> None:
        self._tell = tell
        self._requested = self.by_system = False
        self.has_sigterm = False
        self._previous_handlers: dict[signal.Signals, Any] = {}

    @property
    def stop_requested(self) -> bool:
        """Whether a signal has arrived."""
        return self._requested

    def install(self) -> None:
        """Catch SIGUSR1 and SIGTERM, and also Ctrl-C if it still has the default handler."""
        heeded = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        self._install(*SIGNALS, *[signal.SIGINT] * heeded)

    def install_if_default(self) -> None:
        """Catch those of `SIGNALS` that still have their default handler."""
        self._install(*(number for number in SIGNALS if signal.getsignal(number) is signal.SIG_DFL))

    def withdraw(self) -> None:
        """Do as `close`, but keep each handler that the program has installed in the meantime."""
        for number in list(self._previous_handlers):
            if signal.getsignal(number) != self._handle:
                del self._previous_handlers[number]
        self.close()

    @classmethod
    @contextmanager
    def installed(cls, *more: signal.Signals) -> Iterator[StopRequest]:
        """Return a context that catches SIGUSR1, SIGTERM and the extra signals in `more`."""
        request = cls()
        request._install(*SIGNALS, *more)
        try:
            yield request
        finally:
            request.close()

    def _install(self, *numbers: signal.Signals) -> None:
        was_warned = _take_held_warning()
        if threading.current_thread() is threading.main_thread():
            _watch_forks()
            _ignore_warning_at_exit()
            self._previous_handlers = {
                number: signal.signal(number, self._handle) for number in numbers
            }
        if was_warned:
            self._handle(signal.SIGUSR1, None)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGTERM and not self._requested:
            self._tell()
        self._requested = True
        self.by_system |= number in SIGNALS
        self.has_sigterm |= number == signal.SIGTERM
        if number == signal.SIGINT:  # the next one ends the process at once
            signal.signal(number, self._previous_handlers[signal.SIGINT])

    def close(self) -> None:
        """Restore the previous signal handlers."""
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
            if number == signal.SIGUSR1 and _is_holding:
                replace_default_warning()
        self._previous_handlers = {}


class _LastAction(StopRequest):
    """Calls a function before a signal ends the process. Forked processes do not call it."""

    def __init__(self, action: Callable[[], None]) -> None:
        super().__init__()
        self._action = action
        self._pid = os.getpid()
        if threading.current_thread() is threading.main_thread():
            _watch_forks()
            for number in _FATAL:
                if signal.getsignal(number) == get_native_handler(number) == signal.SIG_DFL:
                    self._previous_handlers[number] = signal.signal(number, self._handle)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() == self._pid:
            self._action()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


@contextmanager
def before_fatal_signal(action: Callable[[], None]) -> Iterator[None]:
    """Call `action` if a signal without a handler ends the process within the block."""
    request = _LastAction(action)
    try:
        yield
    finally:
        request.withdraw()


def has_stopped() -> bool:
    """Return whether a stop request has cut this rank's run or loop short."""
    return StopRequest.ended_early or any(check() for check in stop_checks)


def is_stop(error: BaseException | None) -> bool:
    """Return whether an exception ends the program with the status `STOPPED`."""
    return isinstance(error, SystemExit) and error.code == STOPPED


def hold_warning() -> None:
    """Keep SIGUSR1 from killing this rank between runs, and with it the ranks that still save.

    The signal then stops the next run or loop. `signal.getsignal` still returns SIG_DFL, because
    programs and libraries such as Lightning install their handler only if they find the default.
    """
    global _is_holding
    if not _is_holding:
        _is_holding = True
        _take_held_warning()  # under `mpidl launch`, the signal is ignored without having arrived
        threading.Thread(target=_keep_holding, name="mpidl-signal", daemon=True).start()
    replace_default_warning()


def _keep_holding() -> None:
    """Hold SIGUSR1 again after a program has restored the handler that it found, SIG_DFL."""
    while _is_holding:
        time.sleep(HOLD_SECONDS)
        if is_holding_warning():
            replace_default_warning()


def is_holding_warning() -> bool:
    """Return whether SIGUSR1 is held for the next run or loop, as opposed to handled or fatal."""
    return _is_holding and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL


def replace_default_warning() -> None:
    """Hold or ignore SIGUSR1 if it has the default handler. Any thread may call this."""
    if get_native_handler(signal.SIGUSR1) == signal.SIG_DFL:
        handler = _find_holder() if _is_holding else signal.SIG_IGN
        previous = set_native_handler(signal.SIGUSR1, handler)
        if previous != signal.SIG_DFL:  # the program has just installed a handler
            set_native_handler(signal.SIGUSR1, previous)


@cache
def _find_holder() -> int:
    """Return the address of libc's `sigignore`. As a handler, it leaves SIG_IGN as its record."""
    return ctypes.cast(ctypes.CDLL(None).sigignore, ctypes.c_void_p).value or 0


def _take_held_warning() -> bool:
    """Return whether SIGUSR1 has arrived while it was held, and hold the next one."""
    has_arrived = is_holding_warning() and get_native_handler(signal.SIGUSR1) == signal.SIG_IGN
    if has_arrived:
        set_native_handler(signal.SIGUSR1, _find_holder())
    return has_arrived


@cache
def _ignore_warning_at_exit() -> None:
    """Python removes its handlers before mpi4py waits for the other ranks in MPI_Finalize."""

    def ignore() -> None:
        if getattr(signal.getsignal(signal.SIGUSR1), "__module__", None) == __name__:
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)

    atexit.register(ignore)


@contextmanager
def keeping_hangup_handler() -> Iterator[None]:
    """Restore the program's SIGHUP handler, if it has one, after a block that loads or starts MPI.

    UCX takes that signal for its debug log. Unlike `signal.signal`, this works in any thread, and
    for the handlers of compiled code.
    """
    sigaction = ctypes.CDLL(None).sigaction
    saved = (ctypes.c_size_t * 64)()  # room for `struct sigaction`, which starts with the handler
    sigaction(signal.SIGHUP, None, saved)
    try:
        yield
    finally:
        if saved[0] not in (signal.SIG_DFL, signal.SIG_IGN):
            sigaction(signal.SIGHUP, saved, None)


_forking = threading.local()


def _before_fork() -> None:
    # Python would drop a SIGTERM that reaches the child before it has its handler back.
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _after_fork() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore_in_child() -> None:
    """Let `Pool.terminate` end a forked process, which never acts on a stop request."""
    handler = current = signal.getsignal(signal.SIGTERM)
    while isinstance(request := getattr(handler, "__self__", None), StopRequest):
        handler = request._previous_handlers.pop(signal.SIGTERM, None) or signal.SIG_DFL
    if handler is not current:
        signal.set_wakeup_fd(-1)  # the child's signals are not the rank's
        signal.signal(signal.SIGTERM, handler)
    _after_fork()


@cache
def _watch_forks() -> None:
    os.register_at_fork(
        before=_before_fork, after_in_parent=_after_fork, after_in_child=_restore_in_child
    )
