"""Training steps with a module's own optimizers: one phase for each, on the same batch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.errors import ConfigError
from mpidl.sync import StepScalars
from mpidl.train.optimization.module_optimizers import GradientRecorder, ModuleOptimizers
from mpidl.train.step.engine import MicroBatch, StepBatch, TrainingStep

if TYPE_CHECKING:
    from mpidl.nn.torch.optimizers.bound import Evaluated


class PhasedStep(TrainingStep):
    """Evaluates the global batch for each optimizer, and whenever a closure is called again.

    An evaluation is a whole step of the base class, up to the clipped gradients of all ranks.

    Attributes:
        rates: Has the optimizers; set before the first step.
        on_gradients: Called with the phase and its gradients by name before each optimizer step.
        phase: As in `CustomStep`, like the next three.
    """

    optimizer: GradientRecorder
    rates: ModuleOptimizers
    on_gradients: Callable[[int, Mapping[str, Array]], None] | None = None
    phase = 0
    may_skip = reuses_batch = is_skipped = False
    _has_checked_monitors = False

    def run(
        self,
        batches: Iterator[StepBatch],
        lr: float,
        *,
        step: int = 0,
        flags: StepScalars | None = None,
    ) -> StepScalars:
        """Take a step. Its loss is the sum over the phases; the optimizers have their own `lr`."""
        bound = self.rates.bound
        self.may_skip, self.reuses_batch = len(bound.optimizers) > 1, bound.may_repeat
        if self.may_skip:
            self._require_plain_sums("several optimizers")
        batches = self._replay(batches) if self.reuses_batch else batches
        result, losses, terms = StepScalars(), {}, dict[str, tuple[float, float]]()
        for phase in range(len(bound.optimizers)):
            self.phase, rate = phase, bound.learning_rate(phase)
            self.dynamic.optimized = bound.tensors(phase)
            sums = self._evaluate(batches, step, flags if phase == 0 else None)
            result = sums if phase == 0 else replace(result, count=result.count or sums.count)
            terms |= self.terms
            if self.is_skipped:
                continue
            losses[phase] = sums.mean_loss
            if self.may_skip:
                terms[f"phase{phase}_loss"] = sums.mean_loss, 1.0
                terms[f"phase{phase}_lr"] = rate, 1.0
            if self.optimizer.gradients:  # none after an overflow in float16
                self._update_phase(batches, step, sums.mean_loss)
        self.terms, loss = terms, sum(losses.values())
        self.rates.finish_step(step, set(losses), terms | {"loss": (loss, 1.0)})
        if len(losses) == len(bound.optimizers) and not self._has_checked_monitors:
            self._has_checked_monitors = True
            self.rates.check_monitors(step + 1)
        return replace(result, loss=loss * result.count, present=0.0) if self.may_skip else result

    def used_rate(self, lr: float) -> float:
        """Return the learning rate of the last step's first phase that was not skipped."""
        rates = (self.terms.get(f"phase{phase}_lr") for phase in range(self.phase + 1))
        return next((term[0] for term in rates if term), lr)

    def _replay(self, batches: Iterator[StepBatch]) -> Iterator[StepBatch]:
        """Yield the next batch any number of times."""
        batch = next(batches)
        kept = list(self._copies(batch))
        batch = replace(batch, micro_batches=kept)
        while True:
            yield replace(batch, micro_batches=self._copies(batch))

    def _copies(self, batch: StepBatch) -> Iterator[MicroBatch | None]:
        """Copy the micro-batches, which share their memory, and which a module may overwrite."""
        return (item and (item[0].copy(), item[1].copy()) for item in batch.micro_batches)

    def _evaluate(
        self, batches: Iterator[StepBatch], step: int, flags: StepScalars | None = None
    ) -> StepScalars:
        self.optimizer.gradients.clear()
        return super().run(batches, 0.0, step=step, flags=flags)

    def _update_phase(self, batches: Iterator[StepBatch], step: int, loss: float) -> None:
        """Take the step of the current optimizer, whose first evaluation is complete."""
        bound, gradients = self.rates.bound, self.optimizer.gradients
        name = type(bound.optimizers[self.phase]).__name__
        activity = f"{name}.step"

        def evaluate() -> Evaluated:
            self.context.raise_on_all(None, activity)  # a rank whose optimizer has failed is there
            self._require_plain_sums(f"{name}, which calls its closure several times,")
            if self.scaler.dynamic:
                what = f"{name} calls its closure several times, which loss scaling does not allow"
                raise _unsupported(what, "train.precision", 'use "bfloat16" or "float32"')
            return self._evaluate(batches, step).mean_loss, gradients

        if self.on_gradients is not None:
            optimized = gradients.keys() & bound.tensors(self.phase)
            self.on_gradients(self.phase, {name: gradients[name] for name in optimized})
        phases.enter("update")
        with self.rates.together(activity, step, self.phase):
            bound.step(self.phase, (loss, gradients), evaluate)

    def _require_plain_sums(self, feature: str) -> None:
        """Reject strategies that carry something over from one exchange to the next."""
        if not self.strategy.sums_gradients(self.strategy.options):
            what = f"{feature} cannot be used with this gradient synchronization"
            remedy = 'use "allreduce" without sync.compression and sync.noise_scale'
            raise _unsupported(what, "sync.strategy", remedy)


def _unsupported(what: str, setting: str, remedy: str) -> ConfigError:
    return ConfigError(
        what, where="configure_optimizers", setting=setting, remedy=remedy, agreed=True
    )
