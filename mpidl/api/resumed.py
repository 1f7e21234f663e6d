"""The run that `fit(resume=True)` continues, whose choices replace those for a new run."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from mpidl.api.inputs.samples import SampleOptions
from mpidl.checkpoint.file.format import read_input_spec
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import list_checkpoints
from mpidl.checkpoint.settings import stored_settings
from mpidl.comm.context import Context
from mpidl.data.schema.field import GIVEN_AS
from mpidl.errors import CheckpointError
from mpidl.train.state.kept_choices import is_failed_attempt


@dataclass(frozen=True)
class ResumedRun:
    """What the newest intact checkpoint of a run records.

    Attributes:
        uses_axes: Whether the run has read an `xarray.Dataset` by its axes, and not as a dict.
        marks_columns: Whether the label records that y had the shape (n, 1).
        label_names: The columns that the label records.
    """

    settings: dict[str, Any]
    uses_axes: bool
    marks_columns: bool
    label_names: tuple[str, ...]

    def adapt(self, wish: SampleOptions) -> SampleOptions:
        """Return options that store the same samples as the run's first call."""
        return replace(
            wish,
            uses_axes=self.uses_axes,
            marks_columns=self.marks_columns,
            label_names=self.label_names,
        )


def read_resumed_run(output: str | None, context: Context) -> ResumedRun | None:
    """Return the run in `output`, or None if the call starts a new one. Collective."""
    if output is None:
        return None
    read = partial(_read_newest, Path(output))
    return context.on_root(read, "looking for checkpoints", ResumedRun | None)


def _read_newest(run: Path) -> ResumedRun | None:
    if is_failed_attempt(run):  # it is resumed only if it has the settings of a new run
        return None
    for file in list_checkpoints(run / "checkpoints"):
        with suppress(CheckpointError), open_checkpoint(file) as opened:  # the resume reports it
            meta = read_meta(opened, file)
            spec = read_input_spec(meta, str(file))
            is_marked = any(GIVEN_AS in (label.reference or {}) for label in spec.target.fields)
            uses_axes = spec.plan is not None and spec.plan.from_xarray
            return ResumedRun(
                stored_settings(meta, file), uses_axes, is_marked, spec.target.columns
            )
    return None
