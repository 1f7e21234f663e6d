"""Records which batch norm layers are synchronized, and detects ghost batch norm.

A synchronized call is taken to hold this rank's part of one batch. If a module instead normalizes
small groups of samples one after another, the k-th groups of all ranks are joined.
"""

from __future__ import annotations

from mpidl.log import logger
from mpidl.patches import private


class NormCallLog:
    """The synchronized calls of one `NormReduction`.

    Args:
        remedy: Completes "to normalize each group by itself, ...".
    """

    def __init__(self, remedy: str) -> None:
        self._is_new: dict[str, bool] = {}  # by layer, in the order of their first calls
        self._remedy = remedy
        self._samples = 0
        self._called_with_part: set[str] = set()
        self._has_warned = False

    def begin_batch(self, samples: int) -> None:
        """Begin a batch of which this rank has `samples` samples; 0 if that is unknown."""
        self._samples = samples
        self._called_with_part.clear()

    def take_new_layers(self) -> list[str]:
        """Return the layers that have been called, except those of earlier results."""
        layers = [layer for layer, is_new in self._is_new.items() if is_new]
        self._is_new = dict.fromkeys(self._is_new, False)
        return layers

    def record(self, layer: str, rows: int) -> None:
        """Record a call, and warn if it is the layer's second with only a part of the batch."""
        self._is_new.setdefault(layer, True)
        if rows >= self._samples or self._has_warned or private.graph_task_id() != -1:
            return  # a call within a backward pass is a recomputation
        if layer in self._called_with_part:
            self._has_warned = True
            logger.shared_warning(
                f"batch norm {layer} is called several times with parts of a batch, and each call "
                "is joined with that of the other ranks, so the groups may differ from those of "
                f"one process\n  what to do: to normalize each group by itself, {self._remedy}"
            )
        self._called_with_part.add(layer)
