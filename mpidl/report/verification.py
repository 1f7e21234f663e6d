"""Stores the results of verification in a run directory, and reads them for display."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from mpidl.base.files import write_file
from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, DataError
from mpidl.migrations.stamps import add_version, read_versioned

NAME = "verification.json"
KEPT = 20  # warnings


class RunVerification(msgspec.Struct, frozen=True):
    """The findings about the training state of a run.

    Attributes:
        latest: The line that was printed last.
        warnings: The lines that report a loss. A later correct restart does not undo one.
        samples: The line on the sample order of the latest restart.
        repeated_steps: Number of steps that restarts have taken again.
        stall: Describes a pause of the latest job that has not ended.
        saved: The line on the latest file of a loop with one of mpidl's optimizers.
    """

    latest: str = ""
    warnings: list[str] = []
    samples: str = ""
    repeated_steps: int = 0
    stall: str = ""
    saved: str = ""

    @property
    def lines(self) -> list[str]:
        """Return the warnings, and then the other findings."""
        lines = [f"warning: {text}" for text in self.warnings]
        if self.stall:
            lines.append(f"warning: the job hangs, unless it has other work: {self.stall}")
        lines += [line for line in (self.latest, self.samples) if line not in ("", *self.warnings)]
        if self.saved:
            lines.append(self.saved)
        if self.repeated_steps:
            lines.append(f"restarts have repeated {self.repeated_steps:,} step(s)")
        return lines


def read_verification(run: Path) -> RunVerification:
    """Return the findings in a run directory, which are empty if it has none."""
    try:
        return decode_json(read_versioned(run / NAME), RunVerification)
    except (OSError, DataError, *UNDECODABLE):
        return RunVerification()


def store_finding(run: Path, text: str, *, is_warning: bool, field: str = "latest") -> None:
    """Add a line to the findings in a run directory."""
    warnings = read_verification(run).warnings
    if is_warning and text not in warnings:
        warnings = [*warnings[: KEPT - 1], text]
    update_verification(run, warnings=warnings, **{field: text})


def add_repeated_steps(run: Path, count: int) -> None:
    """Count the steps between a restart's checkpoint and the end of the job before it."""
    update_verification(run, repeated_steps=read_verification(run).repeated_steps + count)


def update_verification(run: Path, **changes: object) -> None:
    """Change fields of the `RunVerification` in a run directory."""
    before = read_verification(run)
    if (after := msgspec.structs.replace(before, **changes)) != before:
        with suppress(OSError):  # the findings are in the job's output too
            write_file(run / NAME, msgspec.json.encode(add_version(after)))
