"""The interface through which a layer reports which parameters it used or changed in a step.

A layer such as a PyTorch module decides this at run time. Built-in layers give every parameter a
gradient and never change it, so they have no `Binding`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array

# Changes of a parameter that agree within these tolerances are the same change: repeating a
# projection can move values by a rounding error.
RTOL, ATOL = 2e-6, 1e-12


@dataclass(frozen=True)
class Tracking:
    """The kinds of run-time parameter use that a training step supports.

    Attributes:
        early: Whether the layer may report a gradient as final during the backward pass. This
            requires a training step that also all-reduces any later contributions to that gradient.
        changes: Record how the layer changes its parameters, and undo changes made in evaluation.
        unfreezing: The step trains parameters that were frozen when the model was built.
        bucket_bytes: Size of the buckets in which the step sends gradients, or 0.
    """

    early: bool = False
    changes: bool = False
    unfreezing: bool = False
    bucket_bytes: int = 0


@dataclass
class ParameterUsage:
    """What the passes of one step have done with the parameters, by their names in the model.

    Attributes:
        unused: Parameters of the flat buffer that got no gradient.
        changed: Parameters of the flat buffer that the layer has changed.
        uneven: Changed parameters whose new values may depend on how the batch is split into
            micro-batches.
        overlooked: Changed parameters whose changes in earlier steps may have been missed.
        discarded: Parameters that got a gradient outside the backward pass, which was dropped.
        extra: Flattened gradients that are not in the flat buffer: gradients of unfrozen
            parameters, and contributions that arrived after a gradient was reported as final.
    """

    unused: list[str] = field(default_factory=list)
    changed: list[str] = field(default_factory=list)
    uneven: list[str] = field(default_factory=list)
    overlooked: list[str] = field(default_factory=list)
    discarded: list[str] = field(default_factory=list)
    extra: dict[str, Array] = field(default_factory=dict)

    def __bool__(self) -> bool:
        """Return whether anything is recorded."""
        return any(vars(self).values())


class ParameterChange(NamedTuple):
    """A parameter on one rank after the passes of a step, as flat host arrays.

    Attributes:
        values: Its values, valid at the elements that either mask selects.
        changed: Mask of the elements that the layer has changed.
        relied_on: Mask of the elements that may have influenced the loss.
    """

    values: NDArray[Any]
    changed: NDArray[np.bool_]
    relied_on: NDArray[np.bool_]


class Binding(Protocol):
    """Tracks the parameters of a layer that decides at run time which ones it uses or changes.

    Attributes:
        names: Names in the model of its trainable parameters, then of its frozen parameters.
    """

    names: list[str]

    def track(self, tracking: Tracking) -> None:
        """Start recording parameter use. `tracking` states what the training step supports."""

    def add_usage(self, usage: ParameterUsage) -> None:
        """Add the parameter use that was recorded since the last `end_step` to `usage`."""

    def find_only_unused(self) -> frozenset[int] | None:
        """Return the indices of the unused parameters, or None if `add_usage` may add more."""

    def inspect(self, name: str) -> ParameterChange:
        """Return how this rank has changed and used a trainable parameter in this step."""

    def end_step(self, *, keep_changes: bool) -> None:
        """Clear the recorded use. Undo the layer's parameter changes unless `keep_changes`."""

    def release(self) -> None:
        """Remove the layer's hooks and patches. Another pass installs them again."""

    def accept_update(self) -> None:
        """Record that an optimizer, not the layer, has changed the parameters in place."""

    def touched_frozen(self) -> list[str]:
        """Return the frozen parameters that the layer may have written to."""

    def requires_grad(self) -> list[bool]:
        """Return one flag per name in `names`: whether the last training pass had it unfrozen."""

    def set_requires_grad(self, flags: Sequence[bool]) -> None:
        """Restore the flags that `requires_grad` returned."""
