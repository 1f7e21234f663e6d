"""The automatic choices that a resumed run must repeat."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

from mpidl.comm.context import Context
from mpidl.config import Config
from mpidl.task.transforms import InputTransforms


@dataclass(frozen=True)
class SavedChoices:
    """The choices of the run to resume.

    Attributes:
        micro_batches: If not 0, it replaces the automatic choice of `train.micro_batches`.
        transforms: If given, they are not fitted again.
    """

    micro_batches: int = 0
    transforms: InputTransforms | None = None


NEW_RUN = SavedChoices()


def kernels_of_run(config: Config, context: Context) -> AbstractContextManager[None]:
    """Make `model.kernels = "auto"` repeat the choice of the run's checkpoints. Collective."""
    if getattr(config.model.options, "kernels", None) != "auto":
        return nullcontext()
    from mpidl.checkpoint.file.reader import read_parameter_names
    from mpidl.checkpoint.retention import list_checkpoints
    from mpidl.models.custom import as_stored

    def read_names() -> list[str]:
        paths = list_checkpoints(Path(config.train.output) / "checkpoints")
        return next(filter(None, map(read_parameter_names, paths)), [])

    return as_stored(context.on_root(read_names, "reading the checkpoints", list[str]), verify=True)
