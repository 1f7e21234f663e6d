"""The one-sample trial, for calls of a module that no stored `ModuleCall` describes.

Those are calls with another grid size, with the code of `--code`, or from a checkpoint without the
record. The trial infers from the module's operators whether one sample is enough.
"""

from __future__ import annotations

import math

from mpidl.adapter.batch_norm import BatchNormCalls
from mpidl.adapter.tracking.effects import EffectProbe, are_close
from mpidl.adapter.tracking.operator_probe import BATCHED_ELEMENTS, OperatorProbe
from mpidl.adapter.trial import (
    ModuleTrial,
    TrialPasses,
    find_output_shape,
    make_flop_counter,
)
from mpidl.base.patches.dispatch import counting_flops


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
        operators = OperatorProbe(self._samples)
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
