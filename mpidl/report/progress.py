"""Show progress on stderr: a live bar on a terminal, or periodic lines otherwise."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any, TextIO

from mpidl.base.extras import load_extra
from mpidl.base.files.outages import (
    ignoring_outages,
)
from mpidl.base.log import print_line
from mpidl.errors import PlatformError

LINE_SECONDS = 10.0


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
        elif self._is_line_due():
            self._last = time.monotonic()
            self.say(self._line())

    def _is_line_due(self) -> bool:
        return not self._quiet and time.monotonic() - self._last >= LINE_SECONDS

    @property
    def shows_next_note(self) -> bool:
        """Return whether a call of `advance` would display anything now."""
        return self._bar is not None or self._is_line_due()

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
        """Print a line of text above the bar."""
        if self._quiet:
            return
        if self._bar is not None:
            with ignoring_outages():  # a terminal that has hung up returns EIO
                self._bar.write(text, file=self._terminal)
        else:
            print_line(text)

    def close(self) -> None:
        """Finish the bar."""
        if self._bar is not None:
            self._bar.close()
