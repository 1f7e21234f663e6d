"""Records which batch norm layers are synchronized, and rejects ghost and scripted ones.

A synchronized call is taken to hold this rank's part of one batch. If a module instead normalizes
small groups of samples one after another, the k-th groups of all ranks are joined.
"""

from __future__ import annotations

import torch

from mpidl.base.patches import private
from mpidl.errors import ConfigError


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

    @property
    def has_calls(self) -> bool:
        """Return whether any layer has been synchronized so far."""
        return bool(self._is_new)

    def begin_batch(self, samples: int) -> None:
        """Begin a batch of which this rank has `samples` samples; 0 if that is unknown."""
        self._samples = samples
        self._called_with_part.clear()

    def take_new_layers(self) -> list[str]:
        """Return the layers that have been called, except those of earlier results."""
        layers = [layer for layer, is_new in self._is_new.items() if is_new]
        self._is_new = dict.fromkeys(self._is_new, False)
        return layers

    def record(self, layer: str, rows: int, *, may_join: bool = False) -> None:
        """Record a call, and raise if it is the layer's second with only a part of the batch.

        Args:
            may_join: Whether the user has asked for this layer to join any call.
        """
        self._is_new.setdefault(layer, True)
        if rows >= self._samples or may_join or private.graph_task_id() != -1:
            return  # a call within a backward pass is a recomputation
        if layer in self._called_with_part:
            raise ConfigError(
                f"batch norm {layer} is called several times with parts of a batch, and joining "
                "each call with that of the other ranks would change the groups of one process",
                remedy=f"to normalize each group by itself, {self._remedy}",
            )
        self._called_with_part.add(layer)


def reject_scripted_norms(module: torch.nn.Module) -> None:
    """Raise ConfigError if TorchScript runs a batch norm, which cannot be synchronized."""
    for part in module.modules():
        # The graph of a parent does not show whether its layers are in evaluation mode.
        is_parent = any(_find_scripted_norms(child) for child in part.children())
        if getattr(part, "training", False) and not is_parent and _find_scripted_norms(part):
            raise ConfigError(
                f"cannot synchronize the batch norm of the TorchScript module {part.original_name}",
                remedy="train the unscripted module; or, for per-rank statistics, pass "
                "synchronized=False to use_all_ranks, or set model.synchronized = false",
                agreed=True,
            )


def _find_scripted_norms(module: torch.nn.Module) -> list[object]:
    """Return the calls in a TorchScript `forward` that may normalize with batch statistics."""
    is_scripted = isinstance(module, torch.jit.ScriptModule)
    graph = getattr(module, "inlined_graph", None) if is_scripted else None  # none in a container
    norms = [] if graph is None else graph.findAllNodes("aten::batch_norm")
    # The sixth input is `training`, which is a constant in a traced module.
    return [norm for norm in norms if norm.inputsAt(5).toIValue() is not False]
