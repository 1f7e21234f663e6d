"""The argument of every hook: what a callback can read of a run, and what it can request."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# Keys of the records in metrics.jsonl
_RESERVED = ("kind", "step", "epoch", "loss", "samples", "split", "seconds", "seen", "sent_bytes")


@dataclass
class RunView:
    """A run as a hook sees it.

    Attributes:
        step: Number of finished steps.
        epoch: Epoch of the last finished step, from 0.
        metrics: "loss" and the other metrics of the event, by name.
        rank: The rank on which the hook runs.
        ranks: Number of ranks.
        output: The run directory.
        checkpoint: The newest complete checkpoint, if there is one.
        interrupted: A signal ends the job before the run is complete.
    """

    step: int
    epoch: int
    metrics: Mapping[str, float]
    rank: int
    ranks: int
    output: Path
    checkpoint: Path | None
    interrupted: bool
    _module: Callable[[], Any] = field(repr=False)
    _logged: dict[str, float] = field(default_factory=dict, repr=False)
    _stops: bool = field(default=False, repr=False)

    @property
    def module(self) -> Any:
        """A copy of the PyTorch module with the current weights, on the CPU, in evaluation mode."""
        return self._module()

    def log(self, name: str, value: Any) -> None:
        """Add a metric: a number, or a tensor with one element."""
        is_taken = name in self.metrics and name not in self._logged
        if not isinstance(name, str) or name in _RESERVED or is_taken:
            raise ValueError(f"the name of a metric must be a string that is not in use: {name!r}")
        self._logged[name] = float(value.item() if hasattr(value, "item") else value)
        self.metrics = {**self.metrics, name: self._logged[name]}

    def stop(self) -> None:
        """End the run after this step, as early stopping does."""
        self._stops = True

    def requests(self) -> tuple[dict[str, float], bool]:
        """Return the metrics that were added, and whether `stop` was called."""
        return self._logged, self._stops
