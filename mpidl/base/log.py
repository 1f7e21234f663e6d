"""The "mpidl" logger, through which all messages for users go; stdout is for results.

`logger.notice`, `logger.warning` and `logger.error` always print "mpidl: LABEL: TEXT" to stderr.
`logger.info` (a remark on the settings or the data), `logger.routed_warning` and `logger.status` (a
line of progress) go to the innermost `route_messages` or `route_notes` block, and are dropped
outside of one: the front end decides where they appear, and on which ranks.

Records do not propagate to the root logger, so configuring it does not duplicate them. To copy them
elsewhere, add a handler to `logging.getLogger("mpidl")`.
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, TextIO, TypeVar

from mpidl.base.installed import locate_pages
from mpidl.base.messages import list_names
from mpidl.errors import outage_code

T = TypeVar("T")
Writer = Callable[[str], object]

NOTICE = 25  # between INFO and WARNING, as in syslog

# Set by the launchers of Open MPI, MPICH and SLURM for their ranks, but not for a batch script
_LAUNCHED = ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "SLURM_STEP_NUM_TASKS")
_CONTROLS = {code: "?" for code in (*range(32), *range(127, 160)) if chr(code) not in "\t\n\r"}
_QUOTED = re.compile("'[^']*'|\"[^\"]*\"")  # as repr quotes a name
_ASSIGNMENT = re.compile(r"""(--[a-z-]+) (?:['"].*?|\S*?)=([^\s'"]+)['"]*""")  # --read NAME=id
_RULE = "=" * 78
_WARNINGS_MUTED = ContextVar("warnings_muted", default=False)
# Receives the label and the text of each INFO record
_ROUTE: ContextVar[Callable[[str, str], object] | None] = ContextVar("route", default=None)


class WarningText(str):
    """A warning in a list of notes; `logger.info` and `logger.notice` log it as a warning."""


class _Handler(logging.NullHandler):
    """Prints log records, or passes them to the function set by `route_messages`.

    The handler has no lock, because the watchdog must be able to log while other threads hang.
    """

    def handle(self, record: Any) -> bool:
        label = getattr(record, "label", record.levelname.lower())
        text = record.getMessage() if record.args else record.msg  # keeps a MessageText
        if record.levelno < NOTICE:
            if route := _ROUTE.get():
                route(label, text)
        elif not (label == "warning" and _WARNINGS_MUTED.get()):
            message = f"mpidl: {label}: {text}\n"
            if getattr(record, "framed", False):
                message = _frame(message)
            elif label.startswith("error"):
                message = highlight_error(message)
            _write(message)
        return True


class _Logger:
    """Adds labels to the records of a standard logger."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)
        self._logger.setLevel(self._logger.level or logging.INFO)
        self._logger.propagate = False
        self._logger.addHandler(_Handler())
        self.share_warning: Callable[[str], None] | None = None  # set by the watchdog

    def log(self, level: int, text: str, label: str, *, framed: bool = False) -> None:
        """Log a message. If `framed` is true, print it between two horizontal lines."""
        if level >= self._logger.level:
            extra = {"label": label, "framed": framed}
            name = self._logger.name
            text = locate_pages(text)
            # Not Logger.log: logging.disable and dictConfig, which programs use to silence other
            # libraries, must not hide why a job has failed.
            self._logger.callHandlers(
                self._logger.makeRecord(name, level, "", 0, text, (), None, extra=extra)
            )

    def status(self, text: str) -> None:
        self.log(logging.INFO, text, "")

    def info(self, text: str) -> None:
        self.log(logging.INFO, text, "warning" if isinstance(text, WarningText) else "note")

    def routed_warning(self, text: str) -> None:
        self.log(logging.INFO, text, "warning")

    def notice(self, text: str, label: str = "note") -> None:
        if isinstance(text, WarningText):
            self.warning(text)
        else:
            self.log(NOTICE, text, label)

    def warning(self, text: str, *, framed: bool = False) -> None:
        self.log(logging.WARNING, text, "warning", framed=framed)

    def shared_warning(self, text: str) -> None:
        """Warn of a fault that any rank may find. Of the ranks with the same text, one prints it.

        This is not collective. Ranks that mpidl has not connected each print their own warning.
        """
        if not _WARNINGS_MUTED.get():
            (self.share_warning or self.warning)(text)

    def error(self, text: str, rank: int | None = None) -> None:
        self.log(logging.ERROR, text, "error" if rank is None else f"error on rank {rank}")


logger = _Logger("mpidl")


def route_messages(write: Writer | None) -> AbstractContextManager[None]:
    """Send this thread's status lines and notes to `write` within a block; None drops them."""
    if write is None:
        return _setting(_ROUTE, None)
    return _setting(_ROUTE, lambda label, text: write(f"{label}: " + text if label else text))


def route_notes(write: Writer) -> AbstractContextManager[None]:
    """Like `route_messages`, but omit the "note: " prefix, for callers that collect the notes."""

    def route(label: str, text: str) -> None:
        write(WarningText(text) if label == "warning" else text)

    return _setting(_ROUTE, route)


def merge_notes(notes: Iterable[str]) -> list[str]:
    """Drop repeated notes, and join three or more that differ only in names and numbers.

    Warnings are joined only if they differ in nothing but their first name.
    """
    kinds: dict[tuple[bool, str], dict[str, tuple[str, str]]] = {}  # each note's name and its rest
    for note in notes:
        name, rest, is_warning = "", note, isinstance(note, WarningText)
        if match := _QUOTED.search(note):
            name = match[0]
            rest = _ASSIGNMENT.sub(r"\1 \2", note.replace(name, ""))
        kind = re.sub(rf"{_QUOTED.pattern}|\S*\d\S*", "", rest) if name and not is_warning else rest
        kinds.setdefault((is_warning, kind), {}).setdefault(note, (name, rest))
    merged: list[str] = []
    for (is_warning, _), parts in kinds.items():
        names, rests = zip(*parts.values(), strict=True)
        if len(set(names)) < 3:
            merged += parts
            continue
        others = list_names(name for name in names if name != names[0])
        values = "" if len(set(rests)) == 1 else ", with their own values"
        note = next(iter(parts)) + f" (likewise {others}{values})"
        merged.append(WarningText(note) if is_warning else note)
    return merged


def print_messages(*, enabled: bool = True) -> AbstractContextManager[None]:
    """Print this thread's status lines and notes to stderr if `enabled`, or else drop them."""
    return route_messages(print_line if enabled else None)


def current_writer() -> Writer:
    """Return a function that writes to this thread's current destination for status lines."""
    route = _ROUTE.get()
    return lambda text: route and route("", text)


def muted_warnings() -> AbstractContextManager[None]:
    """Suppress this thread's warnings in a `with` block, such as one that repeats earlier work."""
    return _setting(_WARNINGS_MUTED, True)


@contextmanager
def _setting(variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def replace_controls(text: str) -> str:
    """Replace the characters that are commands to a terminal, or invalid in XML, with "?"."""
    return text.translate(_CONTROLS)


def to_printable(text: str) -> str:
    """Like `replace_controls`, but also reveal invisible characters in names, such as tabs."""
    return "".join(letter if letter.isprintable() or letter == "\n" else "?" for letter in text)


def print_line(text: str) -> None:
    """Print a line to stderr."""
    _write(f"{text}\n")


def highlight_error(message: str) -> str:
    """Under mpirun or srun, frame an error message so that their own output does not bury it.

    The launcher prints its report whenever a rank exits with a nonzero status, and the rank cannot
    suppress it.
    """
    return _frame(message) if any(name in os.environ for name in _LAUNCHED) else message


def print_traceback(error: BaseException) -> None:
    """Print an exception as Python does, with its message highlighted; see `highlight_error`."""
    text = "".join(traceback.format_exception(error))
    message = "".join(traceback.format_exception_only(error))
    if text.endswith(message):  # not for exception groups
        text = text.removesuffix(message) + highlight_error(message)
    _write(text)


def _frame(lines: str) -> str:
    return f"\n{_RULE}\n{lines}{_RULE}\n\n"


def _write(text: str) -> None:
    """Write to stderr in one call, so that lines of other ranks do not get in between."""
    write_to_log(replace_controls(text), sys.stderr)


def write_to_log(text: str, stream: TextIO) -> bool:
    """Write and flush a standard stream. Return False if an outage of its file prevents that.

    The stream's buffer then keeps some kilobytes, which follow with the next line.
    """
    try:
        print(text, end="", file=stream, flush=True)
    except OSError as error:
        if not outage_code(error):
            raise
        _protect_exit_status(stream)
        return False
    return True


def flush_logs() -> None:
    """Flush stdout and stderr, unless their file system has an outage."""
    for stream in (sys.stdout, sys.stderr):
        write_to_log("", stream)


@cache
def _protect_exit_status(stream: TextIO) -> None:
    """Keep Python from exiting with status 120 because it cannot flush a stream."""

    def discard() -> None:
        with suppress(OSError, ValueError):  # the stream is closed
            if not write_to_log("", stream):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())

    atexit.register(discard)
