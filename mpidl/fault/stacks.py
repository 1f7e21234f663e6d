"""Where a rank was in the code when it crashed, waited for too long, or was told to end.

Python's faulthandler writes that into a file beside the record of the rank: after a segmentation
fault from the signal handler, in the other cases from the thread of the recorder.
"""

from __future__ import annotations

import faulthandler
import re
import threading
from dataclasses import dataclass
from pathlib import Path

STACKS_SUFFIX = ".stacks"
MOST = 1 << 20  # bytes that are read
STDERR = 2
# The thread that trains was the first, and is listed last; "current" is the one that has crashed
_THREAD = re.compile(r"^(Current thread|Thread) .*\n((?:  .*\n?)+)", re.MULTILINE)
_FATAL = re.compile(r"^Fatal Python error: (.{1,200})$", re.MULTILINE)


@dataclass(frozen=True)
class Stack:
    """What a file says.

    Attributes:
        crash: Signal that has ended the process, such as "Segmentation fault"; empty if none has.
        calls: Calls on the stack, the most recent one first, such as 'File "x.py", line 3 in f'.
    """

    crash: str = ""
    calls: tuple[str, ...] = ()


class Stacks:
    """Writes the stacks of this process, once; after a crash in any case.

    The recorder and watchdog threads call `write` and the main thread calls `close`, under a lock.

    Args:
        path: File to create.

    Raises:
        OSError: It cannot be written.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("w")
        self._written = False
        self._lock = threading.Lock()
        self._before = faulthandler.is_enabled()
        faulthandler.enable(self._file)

    def write(self) -> None:
        """Write where all threads are now, unless that was done before."""
        with self._lock:
            if not self._written and not self._file.closed:
                self._written = True
                faulthandler.dump_traceback(self._file)

    def close(self) -> None:
        """Write no more; crashes are told on standard error again, if they were before."""
        if self._before:
            faulthandler.enable(STDERR)
        else:
            faulthandler.disable()
        with self._lock:
            self._file.close()


def read_stack(path: Path) -> Stack:
    """What is in the file of a rank; nothing where there is none."""
    try:
        with path.open("rb") as file:
            text = file.read(MOST).decode("utf-8", "replace")
    except OSError:
        return Stack()
    text = "".join(one if one.isprintable() or one == "\n" else "?" for one in text)
    fatal = _FATAL.search(text)
    threads = _THREAD.findall(text, fatal.end() if fatal else 0)
    if fatal:
        threads = [one for one in threads if one[0].startswith("Current")]
    calls = threads[-1][1].splitlines() if threads else []
    return Stack(fatal[1] if fatal else "", tuple(call.strip() for call in calls))
