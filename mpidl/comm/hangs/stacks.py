"""Finds the user's line in the stack of a thread, and whether that thread can act by itself.

Only names are compared. Resolving a path or reading a source file could block on a file system.
"""

from __future__ import annotations

import sys
import threading
import traceback
from enum import Enum, auto
from pathlib import PurePath
from types import FrameType

from mpidl.errors import as_unicode

LINES = 3  # frames that a report shows for each rank
_STANDARD_LIBRARY = (f"{PurePath(threading.__file__).parent}/", "<frozen ")
# Threads that run these functions never make a call for which another rank waits.
PASSIVE_FUNCTIONS = (
    "mpidl.comm.signals:_keep_holding",
    "mpidl.comm.hangs.watchdog:Watchdog.run",
    "mpidl.data.storage.stalls:StallReporter._run",
    "mpidl.comm.fault.recorder:Recorder._heartbeat",
    "mpidl.base.files.lock:LockFile._beat",
    "mpidl.launch.observer:ScriptObserver._watch",
    "mpidl.launch.process.logs:_Tee._follow",
    "mpidl.launch.process.warning:WarningWatch._run",
    "mpidl.report.tensorboard:TensorBoardThread.run",
    "mpidl.torch.backend.store:_serve_requests",
    "multiprocessing.queues:Queue._feed",
    "tqdm._monitor:TMonitor.run",
)
# A thread that sleeps in one of these functions is woken only by another thread of its process.
IDLE_FUNCTIONS = (
    "concurrent.futures.thread:_worker",
    "mpidl.comm.transport:CommunicationThread._work",
    "mpidl.comm.transport:CommunicationThread.wait",
    "mpidl.distributed.channel:Channel._work",
    "mpidl.distributed.channel:Channel.wait",
    "mpidl.distributed.negotiation:Negotiator._drive_until",
    "mpidl.torch.backend.work:WorkQueue._serve",
    "mpidl.torch.backend.work:WorkQueue._sleep",
)
JOINING_FUNCTIONS = ("threading:Thread.join", "threading:_shutdown")
EXIT_FUNCTION = "mpidl.comm.hangs.watchdog:_leave"


class ThreadState(Enum):
    """What a thread is doing, as far as its stack shows."""

    PASSIVE = auto()  # see `PASSIVE_FUNCTIONS`
    IDLE = auto()  # see `IDLE_FUNCTIONS`
    JOINING = auto()  # waits for another thread to end
    ENDED = auto()  # waits at exit for the other ranks
    IN_MPIDL = auto()
    IN_PROGRAM = auto()


def _is_mpidl(frame: FrameType) -> bool:
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    return package == "mpidl" or frame.f_code.co_filename.endswith(("/mpidl", "/mpidl/__main__.py"))


def _is_package(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return "/site-packages/" in file or "/dist-packages/" in file


def _is_library(frame: FrameType) -> bool:
    return _is_package(frame) or frame.f_code.co_filename.startswith(_STANDARD_LIBRARY)


def _function_name(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}:{frame.f_code.co_qualname}"


class ThreadStack:
    """The frames of a thread, innermost first."""

    def __init__(self, innermost: FrameType) -> None:
        self.frames = [frame for frame, _ in traceback.walk_stack(innermost)]

    @property
    def user_line(self) -> str:
        """The program's lines, such as "train.py:5 < train.py:20"; "" in a command of mpidl."""
        frames = [frame for frame in self.frames if not (_is_mpidl(frame) or _is_library(frame))]
        if not frames:  # the program may be an installed package that calls mpidl
            for frame in reversed(self.frames):
                if _is_mpidl(frame):
                    break
                if _is_package(frame):
                    frames.insert(0, frame)
        folder = f"{next(iter(sys.path), '') or '.'}/"  # of the script
        return " < ".join(
            f"{as_unicode(frame.f_code.co_filename.removeprefix(folder))}:{frame.f_lineno}"
            for frame in frames[:LINES]
        )

    @property
    def innermost(self) -> str:
        """The innermost functions, with their files and lines."""
        return " < ".join(
            f"{frame.f_code.co_name} ({as_unicode(frame.f_code.co_filename)}:{frame.f_lineno})"
            for frame in self.frames[:LINES]
        )

    @property
    def entry_point(self) -> str:
        """The function of mpidl that the program has called, such as "save_model", or ""."""
        name = ""
        for frame in self.frames:
            if not _is_mpidl(frame):
                if not _is_library(frame):
                    return name
            elif "<" not in frame.f_code.co_qualname:  # not the wrapper of a decorator
                name = frame.f_code.co_qualname.removesuffix(".__init__").removesuffix(".__enter__")
        return ""

    @property
    def state(self) -> ThreadState:
        """What the thread is doing."""
        names = [_function_name(frame) for frame in self.frames]
        if EXIT_FUNCTION in names:
            return ThreadState.ENDED
        if any(name in PASSIVE_FUNCTIONS for name in names):
            return ThreadState.PASSIVE
        for frame, name in zip(self.frames, names, strict=True):
            if name in IDLE_FUNCTIONS:
                return ThreadState.IDLE
            if not name.startswith("threading:") or frame.f_locals.get("timeout") not in (None, -1):
                break
            if name in JOINING_FUNCTIONS:
                return ThreadState.JOINING
        for frame in self.frames:
            if _is_mpidl(frame):
                return ThreadState.IN_MPIDL
            if not _is_library(frame):
                break
        return ThreadState.IN_PROGRAM

    def read_variables(self, function: str) -> dict[str, object]:
        """Return the local variables of the innermost call of "module:function", if any."""
        for frame in self.frames:
            if _function_name(frame) == function:
                return dict(frame.f_locals)
        return {}


def read_stacks() -> dict[int | None, ThreadStack]:
    """Return the stack of each Python thread, by its identifier.

    The watchdog's own frames are omitted. They would form a reference cycle with the result, which
    would keep the program's local variables alive.
    """
    frames = sys._current_frames()
    if threading.get_ident() != threading.main_thread().ident:
        del frames[threading.get_ident()]
    return {thread: ThreadStack(frame) for thread, frame in frames.items()}


def at_line(line: str) -> str:
    """Return the end of a sentence that names a `user_line`, if there is one."""
    return f", at {line}" if line else ""
