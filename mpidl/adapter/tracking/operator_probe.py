"""Guesses from its operators whether a module's outputs depend on the size of its batch."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from mpidl.base.patches.dispatch import EagerDispatchMode
from mpidl.base.patches.private import operator_schema, tree_leaves
from mpidl.base.patches.untraced import untraced

BATCHED_ELEMENTS = 1 << 26  # a sample whose pass creates more is too large for batches on a CPU
REDUCTIONS = {
    *("sum", "nansum", "cumsum", "mean", "median", "var", "std", "var_mean", "std_mean"),
    *("max", "min", "amax", "amin", "aminmax", "linalg_vector_norm", "_softmax", "_log_softmax"),
}
PAIRWISE = ("aten::mm", "aten::_cdist_forward")  # as in `x @ x.T`


class OperatorProbe(EagerDispatchMode):
    """Observes the operators of a pass.

    Attributes:
        created: The elements of the tensors that they create.
        reduces_batch: Whether one of them may combine the samples of a batch, as `x.mean(0)` does.
        squeezes: Whether one of them may remove the axis of a single sample, as `x.squeeze()` does.
    """

    def __init__(self, samples: int) -> None:
        super().__init__()
        self._samples = samples
        self.created = 0
        self.reduces_batch = False
        self.squeezes = False

    @untraced
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        schema = operator_schema(func)
        if not (func.is_view or schema.is_mutable):
            tensors = (x for x in tree_leaves(result) if isinstance(x, torch.Tensor))
            self.created += sum(x.numel() for x in tensors)
        if schema.name.removeprefix("aten::") in REDUCTIONS and self._is_batch(args[0]):
            names = (argument.name for argument in schema.arguments)
            given = dict(zip(names, args, strict=False)) | (kwargs or {})
            dim = given.get("dim")
            axes = [dim] if isinstance(dim, int) else dim
            self.reduces_batch |= not axes or any(axis % args[0].ndim == 0 for axis in axes)
        if schema.name in ("aten::squeeze", "aten::squeeze_", "aten::select"):
            # Without the batch axis, a single channel would be taken for it.
            has_one_channel = args[0].shape[:2] == (1, 1)
            self.squeezes |= len(args) == 1 or (has_one_channel and 0 in np.ravel(args[1]))
        if schema.name in PAIRWISE and result.shape == (self._samples, self._samples):
            self.reduces_batch = True
        return result

    def _is_batch(self, x: torch.Tensor) -> bool:
        return bool(x.is_floating_point() and x.shape[:1] == (self._samples,))
