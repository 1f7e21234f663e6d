"""The one-sample trial, for checkpoints up to 0.9.0, which lack a `ModuleCall`.

It also serves calls that no record describes: another grid size, or the code of `--code`. It
guesses from a list of operators whether one sample is enough. These rules are frozen: add no case.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch

from mpidl.nn.torch.batch_norm import BatchNormCalls
from mpidl.nn.torch.tracking.effects import EffectProbe, are_close
from mpidl.nn.torch.trial import (
    ElementCounter,
    ModuleTrial,
    TrialPasses,
    find_output_shape,
    make_flop_counter,
)
from mpidl.patches.dispatch import counting_flops
from mpidl.patches.private import operator_schema
from mpidl.patches.untraced import untraced

BATCHED_ELEMENTS = 1 << 26  # a sample whose pass creates more is too large for batches on a CPU
REDUCTIONS = {
    *("sum", "nansum", "cumsum", "mean", "median", "var", "std", "var_mean", "std_mean"),
    *("max", "min", "amax", "amin", "aminmax", "linalg_vector_norm", "_softmax", "_log_softmax"),
}
PAIRWISE = ("aten::mm", "aten::_cdist_forward")  # as in `x @ x.T`


class EvaluationPasses(TrialPasses):
    """Runs the trial passes only in evaluation mode, which needs less memory."""

    def _examine(self) -> ModuleTrial:
        probe = EffectProbe(self._module.eval())
        y = self._first_evaluation()
        self._check_output(y)
        y = y.detach()
        run = self._pass_or(y)
        effects = probe.classify(lambda number, _: run(number, False), ())
        counter = make_flop_counter()
        operators = _OperatorProbe(self._samples)
        with counting_flops(counter), operators, BatchNormCalls() as norms:
            again = run(0, False)
        shape = self._input.shape
        # With one sample, broadcasting may hide that a module adds the channel axis of a volume.
        is_volume = len(shape) > 3 and shape[-1] == 1 and operators.created < BATCHED_ELEMENTS
        if self._samples == 1 and (operators.squeezes or y.dim() == 1 or is_volume):
            # The caller tries again.
            raise self._rejected("a single sample does not show its axes", "try two samples")
        is_random = self._draws or not are_close(y, again, self._tolerance)
        mixes_samples = operators.reduces_batch and operators.created < BATCHED_ELEMENTS
        if self._needs_autograd:  # it sums over the batch only to differentiate each sample
            mixes_samples = False
        if norms.count or is_random or mixes_samples:
            # `build_for_inference` then repeats the run's trial, which gives validation's batches.
            raise self._rejected("its outputs depend on the batch size", "try it in training mode")
        return ModuleTrial(
            input=self._input,
            output=find_output_shape(y),
            unused=(),
            has_batch_statistics=False,
            needs_autograd=self._needs_autograd,
            draws_in_backward=False,
            kept=math.ceil(operators.created / self._samples),
            flops=counter.get_total_flops() / self._samples,
            effects=effects,
            evaluation_error=None,
        )


class _OperatorProbe(ElementCounter):
    """Observes the operators of a pass.

    Attributes:
        reduces_batch: Whether one of them may combine the samples of a batch, as `x.mean(0)` does.
        squeezes: Whether one of them may remove the axis of a single sample, as `x.squeeze()` does.
    """

    def __init__(self, samples: int) -> None:
        super().__init__()
        self._samples = samples
        self.reduces_batch = False
        self.squeezes = False

    @untraced
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_dispatch__(func, types, args, kwargs)
        schema = operator_schema(func)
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
