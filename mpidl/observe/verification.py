"""Stores the results of verification in a run directory, and reads them for display."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.errors import UNDECODABLE, DataError
from mpidl.files import write_file
from mpidl.observe.versions import add_version, read_versioned

NAME = "verification.json"
KEPT = 20  # warnings


class RunVerification(msgspec.Struct, frozen=True):
    """The findings about the training state of a run.

    Attributes:
        latest: The line that was printed last.
        warnings: The lines that report a loss. A later correct restart does not undo one.
    """

    latest: str = ""
    warnings: list[str] = []

    @property
    def lines(self) -> list[str]:
        """Return the warnings, and then the latest line."""
        lines = [f"warning: {text}" for text in self.warnings]
        return lines if self.latest in ("", *self.warnings) else [*lines, self.latest]


def read_verification(run: Path) -> RunVerification:
    """Return the findings in a run directory, which are empty if it has none."""
    try:
        return msgspec.json.decode(read_versioned(run / NAME), type=RunVerification)
    except (OSError, DataError, *UNDECODABLE):
        return RunVerification()


def store_finding(run: Path, text: str, *, is_warning: bool) -> None:
    """Add a line to the findings in a run directory."""
    warnings = read_verification(run).warnings
    if is_warning and text not in warnings:
        warnings = [*warnings[: KEPT - 1], text]
    with suppress(OSError):  # the line is in the job's output too
        write_file(run / NAME, msgspec.json.encode(add_version(RunVerification(text, warnings))))
