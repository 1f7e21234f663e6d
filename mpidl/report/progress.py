"""Show progress on stderr: a live bar on a terminal, or periodic lines otherwise."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any, TextIO

from mpidl.base.extras import load_extra
from mpidl.base.files.outages import ignoring_outages
from mpidl.base.log import print_line
from mpidl.errors import PlatformError

LINE_SECONDS = 10.0  # at least, between two lines
PARTS = 10  # of the work; a log file gets a line for each


def find_terminal() -> TextIO | None:
    """Return the terminal that displays stderr, open for writing, or None.

    Under mpirun, a rank's stderr is a pipe to the launcher, which forwards only complete lines and
    would hide a live bar. The launcher's terminal is therefore opened directly if it is on this
    node. The terminal of a Jupyter server is not used.
    """
    if sys.stderr.isatty():
        return sys.stderr
    if "ipykernel" in sys.modules:
        return None
    try:
        target = Path(f"/proc/{os.getppid()}/fd/2").readlink()
        if str(target).startswith(("/dev/pts/", "/dev/tty")):
            return open(target, "w", opener=lambda path, flags: os.open(path, flags | os.O_NOCTTY))
    except OSError:
        pass
    return None


def write_rate(rate: float) -> str:
    """Format a rate for display: 8,235 or 0.43."""
    return f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}"


class Progress:
    """A progress display: a tqdm bar on a terminal if tqdm is installed, else periodic lines.

    A log file gets a line after each tenth of the work, and whenever the elapsed time has doubled
    since the last line. So a job of two days prints about 20 lines, the first after 10 seconds.

    Args:
        total: Total number of units.
        unit: Plural name of the unit.
        label: Prefix of the display.
        initial: Number of units already done.
    """

    def __init__(
        self, total: int, unit: str, *, label: str = "", initial: int = 0, quiet: bool = False
    ) -> None:
        self.total = total
        self.unit = unit
        self.label = label
        self.initial = initial
        self.done = initial
        self._quiet = quiet
        self._started = time.monotonic()
        self._last = self._started
        self._done_at_last = initial
        self._note = ""
        self._terminal = None if quiet else find_terminal()
        self._bar = self._make_bar(self._terminal) if self._terminal is not None else None

    def _make_bar(self, terminal: TextIO) -> Any:
        try:
            tqdm = load_extra("tqdm", "a live bar").tqdm
        except PlatformError:
            return None  # lines show the same numbers
        return tqdm(
            total=self.total,
            initial=self.initial,
            unit=f" {self.unit}",
            desc=self.label or None,
            ncols=os.get_terminal_size(terminal.fileno()).columns,
            file=terminal,
        )

    def advance(self, count: int, note: str = "") -> None:
        """Add `count` finished units, and show `note` after the numbers."""
        self.done += count
        self._note = note or self._note
        if self._bar is not None:
            if note:
                self._bar.set_postfix_str(note, refresh=False)
            self._bar.update(count)
        elif self.shows(self.done):
            self.say(self._line())

    @property
    def has_terminal(self) -> bool:
        """Whether the display goes to a terminal instead of a log file."""
        return self._terminal is not None

    def shows(self, done: int) -> bool:
        """Return whether advancing to `done` units would display anything now."""
        if self._bar is not None:
            return True
        silence = time.monotonic() - self._last
        if self._quiet or silence < LINE_SECONDS:
            return False
        has_doubled = silence >= self._last - self._started
        return self.has_terminal or has_doubled or PARTS * (done - self._done_at_last) >= self.total

    def _line(self) -> str:
        seconds = time.monotonic() - self._started
        rate = (self.done - self.initial) / seconds if seconds > 0 else 0.0
        left = f", {(self.total - self.done) / rate:.0f} s left" if rate > 0 else ""
        percent = 100 * self.done / max(1, self.total)
        label = f"{self.label}: " if self.label else ""
        return (
            f"{label}{percent:.0f} % ({write_rate(rate)} {self.unit}/s{left}) {self._note}".rstrip()
        )

    def say(self, text: str) -> None:
        """Print a line of text above the bar. It postpones the next periodic line."""
        if self._quiet:
            return
        self._last = time.monotonic()
        self._done_at_last = self.done
        if self._bar is not None:
            with ignoring_outages():  # a terminal that has hung up returns EIO
                self._bar.write(text, file=self._terminal)
        else:
            print_line(text)

    def close(self) -> None:
        """Finish the bar."""
        if self._bar is not None:
            self._bar.close()
