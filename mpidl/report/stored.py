"""The optional files of a run directory that hold its baselines, pictures and input ranges.

They are encrypted like all results. A reader treats a file that it cannot use as absent.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

from mpidl.comm.codec import pack, unpack
from mpidl.errors import MpidlError
from mpidl.files.outages import retry_io, try_twice
from mpidl.modeling.baselines.evidence import StoredErrors
from mpidl.modeling.baselines.fitting import FittedBaselines
from mpidl.modeling.history.ranges import ColumnRanges
from mpidl.observe.chart import Pictures
from mpidl.report.comparison import BaselineComparison
from mpidl.storage import is_sealed, read_bytes, write_output

T = TypeVar("T")
VERSION = 1


@dataclass(frozen=True)
class RunFile(Generic[T]):
    """A MessagePack file with the format version and a value of type `kind`.

    Attributes:
        waits: Whether a write waits for the end of an outage.
    """

    name: str
    kind: type[T]
    waits: bool = True

    def write(self, folder: Path, content: T | None) -> None:
        """Write the file, or delete it if `content` is None; raise OSError or MpidlError."""
        if content is None:
            retry_io(lambda: (folder / self.name).unlink(missing_ok=True))
            return
        attempt = partial(write_output, folder / self.name, pack((VERSION, content)))
        if self.waits:
            retry_io(attempt)
        else:
            try_twice(attempt)

    def read(self, folder: Path) -> T | None:
        """Return the content; None if it is absent, damaged, newer, or encrypted for others."""
        kind: Any = self.kind
        try:
            stored = retry_io(partial(read_bytes, folder / self.name))
            version, content = unpack(stored, tuple[int, kind])
        except (OSError, MpidlError):
            return None
        return content if version == VERSION else None

    def read_beside(self, checkpoint: Path) -> T | None:
        """Return the content for the run that a checkpoint is stored in, if there is one."""
        folder = checkpoint.absolute().parent
        if folder.name != "checkpoints":
            return None
        if is_sealed(folder.with_name(self.name)) and not is_sealed(checkpoint):
            return None  # opening it would require encrypted results for a released model
        return self.read(folder.parent)


COMPARISON = RunFile("comparison.bin", BaselineComparison)
FITTED = RunFile("baselines.bin", FittedBaselines)
PICTURES = RunFile("pictures.bin", Pictures)
RANGES = RunFile("ranges.bin", ColumnRanges)
ERRORS = RunFile("errors.bin", StoredErrors, waits=False)  # it is written during training
RESULT_FILES = (COMPARISON.name, FITTED.name, PICTURES.name, RANGES.name, ERRORS.name)
