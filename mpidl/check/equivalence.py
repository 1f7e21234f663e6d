"""Checks that a job gives the same results as plain PyTorch, and as the job on a single rank."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import combinations
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from mpidl.base.usercode.code import is_code
from mpidl.check.causes import Cause, Experiment, Randomness, list_experiments
from mpidl.check.compare import (
    ROUNDING,
    Comparison,
    Reference,
    Rounding,
    compare_averages,
    compare_with_reference,
)
from mpidl.check.findings import CheckResult
from mpidl.check.steps import RecordedStep, find_module_layer
from mpidl.check.trials import (
    OneRank,
    Settings,
    Trials,
    is_asynchronous,
    is_plain_step,
    open_on_one_rank,
    with_settings,
)
from mpidl.errors import MpidlError
from mpidl.nn import Dropout
from mpidl.task import AUTO
from mpidl.task.custom import CustomTask
from mpidl.train.assemble import Parts
from mpidl.train.micro_batches import with_micro_batches
from mpidl.train.optimization.module_optimizers import ModuleOptimizers

if TYPE_CHECKING:
    from mpidl.adapter.convert.weights import WeightOrigin


@dataclass(frozen=True)
class JobFacts:
    """The properties of a job that were found in its first test run.

    Attributes:
        is_module: PyTorch computes the model.
        origins: If `model.kernels` has converted a module, the source of each parameter in it.
        has_batch_norm: The model has layers with batch statistics.
        has_dropout: The model has built-in dropout layers.
        data_ranks: Number of ranks that split a batch.
        loss: `loss.name`, with "auto" resolved.
        is_plain: A step is `loss(model(x), y)`, or a custom step.
        is_custom: The module defines the step.
        has_optimizers: The module defines `configure_optimizers`.
        is_on_gpu: This rank computes on a GPU.
        transport: How gradients travel between the ranks.
        drops_last: The job omits an incomplete last batch, by a setting or for a coupled loss.
    """

    is_module: bool
    origins: Mapping[str, WeightOrigin] | None
    has_batch_norm: bool
    has_dropout: bool
    data_ranks: int
    loss: str
    is_plain: bool
    is_custom: bool
    has_optimizers: bool
    is_on_gpu: bool
    transport: str
    drops_last: bool

    @classmethod
    def of(cls, parts: Parts, trials: Trials) -> JobFacts:
        """Return the facts of a job. Collective."""
        model, loss = parts.model, trials.config.loss.name
        local = (
            find_module_layer(model) is not None,
            any(layer.has_batch_statistics for layer in model.walk()),
            any(isinstance(layer, Dropout) for layer in model.walk()),
        )
        ranks = trials.context.allgather_object(local, tuple[bool, bool, bool])
        is_module, has_batch_norm, has_dropout = map(any, zip(*ranks, strict=True))
        slots = model.parameters.whole.slots.values()
        sources = [getattr(slot.spec, "source", None) for slot in slots]
        return cls(
            is_module=is_module,
            origins=next((source.origins for source in sources if source is not None), None),
            has_batch_norm=has_batch_norm,
            has_dropout=has_dropout,
            data_ranks=parts.feed.sampler.size,
            loss=next(iter(parts.task.losses), "") if loss == AUTO else loss,
            is_plain=is_plain_step(parts),
            is_custom=isinstance(parts.task, CustomTask),
            has_optimizers=isinstance(parts.rate, ModuleOptimizers),
            is_on_gpu=model.ops.name != "numpy",
            transport=parts.strategy.transport,
            drops_last=bool(parts.plan.config.data.drop_last),
        )

    @property
    def is_pytorch(self) -> bool:
        """Return whether the user wrote the model in PyTorch, even if mpidl has converted it."""
        return self.is_module or self.origins is not None


T = TypeVar("T")
FIXED = "random numbers fixed"
BRANCH_STEPS = 50  # two ranks differ in a branch of probability 0.05 in 99 % of such trials
CONCLUSIVE = 0.05  # larger rounding errors of the gradients could hide a fault
ASYNCHRONOUS = CheckResult(
    "not checked",
    "the ranks of an asynchronous strategy take their steps in an order that depends on timing",
    remedy="check the model with --set sync.strategy=allreduce",
)


class _UnfixableRandomness(MpidlError):
    """A comparison needs fixed random numbers from a source that the check cannot replace."""


Compare = Callable[[Settings], tuple[Comparison, str]]  # also returns how randomness was treated


class Equivalence:
    """Compares a job with reference runs on rank 0: plain PyTorch, and mpidl on one rank.

    Args:
        is_repeatable: Two runs of the job have given the same result, up to rounding.
    """

    def __init__(self, trials: Trials, facts: JobFacts, *, is_repeatable: bool) -> None:
        self._trials = trials
        self._config = trials.config
        if trials.is_split_by_ranks:  # the references then draw the same random numbers
            self._config = with_micro_batches(trials.config, facts.data_ranks)
        if facts.drops_last:
            self._config = with_settings(self._config, {"data.drop_last": True})
        self._facts = facts
        self._is_repeatable = is_repeatable

    def check_pytorch(self) -> CheckResult:
        """Compare the job with plain PyTorch in one process."""
        from mpidl.check.pytorch.counterparts import LOSSES, OPTIMIZERS

        config, facts = self._config, self._facts
        if is_asynchronous(config):
            return ASYNCHRONOUS
        if not facts.is_plain or config.privacy.is_on:
            reason = "rollouts, distillation and differential privacy have no PyTorch reference"
            return CheckResult("not checked", reason)
        if not (facts.is_custom or facts.loss in LOSSES or hasattr(config.loss.chosen, "function")):
            return CheckResult("not checked", f"the loss {facts.loss} has no PyTorch reference")
        if facts.is_custom and self._has_same_split({}):
            finding = self._judge(self._compare_with_replay)
        else:
            finding = self._whole_batches
        if finding.status != "passed" or facts.has_optimizers or config.optim.name in OPTIMIZERS:
            return finding
        reason = f"loss and gradients agree, but {config.optim.name} has no PyTorch reference"
        return CheckResult("not checked", reason)

    def check_whole_batches(self) -> CheckResult:
        """Compare `training_step` on micro-batches with plain PyTorch on whole global batches."""
        return ASYNCHRONOUS if is_asynchronous(self._config) else self._whole_batches

    @cached_property
    def _whole_batches(self) -> CheckResult:
        return self._judge(self._compare_with_pytorch)

    def check_ranks(self) -> CheckResult:
        """Compare the job on all ranks with the job on one rank."""
        if self._trials.context.size == 1:
            remedy = "start the check on several ranks: mpirun -n 2 mpidl check ..."
            return CheckResult("not checked", "the job has only one rank", remedy=remedy)
        if is_asynchronous(self._config):
            return ASYNCHRONOUS
        finding = self._judge(self._compare_with_one_rank)
        if finding.inconclusive:
            return finding
        return self._find_different_norms() or finding

    def _find_different_norms(self) -> CheckResult | None:
        """Train for longer if random numbers may send the ranks to different batch norm layers."""
        is_local = getattr(self._config.model.options, "synchronized", True) is False
        if is_local or not (self._facts.is_module and self._facts.has_batch_norm):
            return None
        from mpidl.check.pytorch.randomness import SAMPLE_AXIS

        trials, randomness = self._trials, self._randomness
        if not randomness.others and all(SAMPLE_AXIS in axes for axes in randomness.axes.values()):
            return None
        try:
            trials.run(trials.new_run({}), BRANCH_STEPS, records=False)
        except MpidlError as error:
            if not error.agreed:
                raise
            if error.setting == "model.synchronized":
                return CheckResult.of_error("failed", error)
        return None

    def _compare_with_pytorch(self, settings: Settings) -> tuple[Comparison, str]:
        from mpidl.check.pytorch.converted import SelectedBuffers, to_module_layout

        randomness = self._randomness
        _require_replaceable(randomness, "")
        fixed = randomness if randomness.replaceable else None
        steps = self._trials.record(settings, fixed=fixed)

        def compare() -> Comparison:
            if self._facts.is_custom:
                return self._compare(steps, self._pytorch.on_whole_batches())
            if (origins := self._facts.origins) is None:
                return self._compare(steps, self._pytorch)
            converted = [to_module_layout(step, origins) for step in steps]
            reference = SelectedBuffers(self._pytorch, list(converted[0].buffers))
            return self._compare(converted, reference)

        comparison = self._on_root(compare, "training in plain PyTorch", Comparison)
        return comparison, FIXED if fixed else ""

    def _compare_with_replay(self, settings: Settings) -> tuple[Comparison, str]:
        if "train.micro_batches" in settings:  # the reference keeps the original value
            return self._compare_with_pytorch(settings)
        steps = self._trials.record(settings)
        comparison = self._on_root(
            lambda: self._compare(steps, self._pytorch), "training in plain PyTorch", Comparison
        )
        return comparison, "same micro-batches and random numbers"

    def _compare(self, steps: Sequence[RecordedStep], reference: Reference) -> Comparison:
        comparison = compare_with_reference(steps, reference, self._rounding)
        difference = comparison.difference or compare_averages(steps, self._config.optim.ema)
        return replace(comparison, difference=difference)

    def _compare_with_one_rank(self, settings: Settings) -> tuple[Comparison, str]:
        context, same_split = self._trials.context, self._has_same_split(settings)
        randomness = self._randomness
        if not same_split:
            _require_replaceable(
                randomness, "use a number of ranks that divides train.micro_batches"
            )
        is_replaced = randomness.replaceable and not same_split
        fixed = randomness if is_replaced and self._facts.is_module else None
        treatment = (
            FIXED if fixed else f"random numbers {'disabled' if is_replaced else 'replayed'}"
        )
        if is_replaced and not fixed:
            settings = {**settings, "model.dropout": 0.0}

        steps = self._trials.record(settings, fixed=fixed)

        def compare() -> Comparison:
            reference = OneRank(with_settings(self._config, settings), context, fixed=fixed)
            return compare_with_reference(steps, reference, self._rounding)

        comparison = self._on_root(compare, "training on one rank", Comparison)
        return comparison, treatment if randomness.replaceable or randomness.others else ""

    def _on_root(self, work: Callable[[], T], activity: str, kind: Any) -> T:
        """Run a reference on rank 0."""
        if self._facts.is_module and self._facts.is_on_gpu:
            from mpidl.check.pytorch.tensors import keeping_activations_on_host

            work = partial(keeping_activations_on_host, work)
        return self._trials.on_root(work, activity, kind)

    def _has_same_split(self, settings: Settings) -> bool:
        """Return whether a single-rank run has the same micro-batches and random numbers."""
        train = self._config.train
        micro_batches = settings.get("train.micro_batches", train.micro_batches)
        is_even = micro_batches % self._facts.data_ranks == 0 and train.shares == "even"
        return bool(is_even and self._config.parallel.sequence == 1)

    def _judge(self, compare: Compare) -> CheckResult:
        try:
            comparison, treatment = compare({})
        except MpidlError as error:
            if not error.agreed:
                raise
            finding = CheckResult.of_error("not checked", error)
            return replace(finding, inconclusive=not isinstance(error, _UnfixableRandomness))
        suffix = f"; {treatment}" if treatment else ""
        if (difference := comparison.difference) is not None:
            finding = CheckResult("failed", difference.describe() + suffix, difference)
            return self._diagnose(finding, compare)
        if not self._is_repeatable:
            cause = Cause.of("unseeded")
            return CheckResult("not checked", cause.text, remedy=cause.remedy)
        if not comparison.steps:
            overflow = " or overflowed" if self._config.train.precision == "float16" else ""
            reason = f"the gradients were zero{overflow} in all steps{suffix}"
            remedy = "raise --steps, or look for the reason why the loss has no gradient"
            return CheckResult("not checked", reason, remedy=remedy, inconclusive=True)
        if treatment == FIXED and self._randomness.constant:
            return CheckResult(
                "not checked",
                f"gradients agree, but a mask from {self._randomness.constant[0]} selects all rows "
                "or none in the check, because no axis of it indexes the samples",
                remedy="draw the mask in the dataset, or with one row per sample",
            )
        if comparison.error > CONCLUSIVE:
            return CheckResult(
                "not checked",
                f"the model amplifies rounding errors to {comparison.error:.0%} of its gradients, "
                "which could hide a fault",
                remedy="check in float32, or with a larger train.global_batch",
            )
        agreement = f"within {comparison.error:.0e}" if comparison.error else "identical"
        return CheckResult("passed", f"gradients {agreement}{suffix}")

    def _diagnose(self, finding: CheckResult, compare: Compare) -> CheckResult:
        """Add to a failed check its likely cause, and the fewest setting changes that fix it."""
        if not self._is_repeatable:
            cause = Cause.of("unseeded")
            return replace(finding, cause=cause.text, remedy=cause.remedy)
        is_whole = self._facts.is_custom and compare == self._compare_with_pytorch
        if is_whole and (term := self._split_dependence):  # no setting helps on several ranks
            return replace(finding, cause=term.text, remedy=term.remedy)
        candidates = list(list_experiments(self._trials.config, self._trials.context.size))
        for size in range(1, len(candidates) + 1):
            for chosen in combinations(candidates, size):
                if _removes_difference(chosen, compare):
                    causes = [(change.cause or self._split_cause).text for change in chosen]
                    advice = tuple(change.advice for change in chosen)
                    remedy = f"set {' and '.join(advice)}, with which this check passes"
                    return replace(finding, cause="; ".join(causes), remedy=remedy, settings=advice)
        cause = self._split_dependence or Cause.of("unknown")
        return replace(finding, cause=cause.text, remedy=cause.remedy)

    @property
    def _split_cause(self) -> Cause:
        """Return the reason why the result depends on the number of micro-batches."""
        fallback = Cause.of("batch norm" if self._facts.has_batch_norm else "micro-batches")
        return self._split_dependence or fallback

    @cached_property
    def _split_dependence(self) -> Cause | None:
        if not (self._facts.is_pytorch and self._facts.is_plain):
            return None
        from mpidl.check.pytorch.probes import find_split_dependence

        tolerance = max(self._rounding.tolerance, 1e-4)
        try:
            cause: Cause | None = self._on_root(
                lambda: (
                    self._pytorch.find_split_dependence(tolerance)
                    if self._facts.is_custom
                    else find_split_dependence(self._pytorch, tolerance)
                ),
                "looking for the cause of a difference",
                Cause | None,
            )
        except MpidlError:
            return None
        return cause

    @cached_property
    def _randomness(self) -> Randomness:
        if not self._facts.is_pytorch:
            if not is_code(self._config.model.name):
                return Randomness(bool(getattr(self._config.model.options, "dropout", 0)))
            return Randomness(others=("dropout layers",) if self._facts.has_dropout else ())
        activity = "running the module on a whole batch"
        randomness: Randomness = self._on_root(
            lambda: self._pytorch.randomness, activity, Randomness
        )
        if randomness.replaceable and not self._facts.is_module:
            return Randomness(others=("the dropout layers that model.kernels has made",))
        return randomness

    @cached_property
    def _pytorch(self) -> Any:
        """The plain PyTorch version of the job, for comparison. Built only on rank 0."""
        from mpidl.check.pytorch.custom import PlainSteps
        from mpidl.check.pytorch.reference import PlainPyTorch

        unconverted = {} if self._facts.is_module else {"model.kernels": "pytorch"}
        config = with_settings(self._config, unconverted)
        with open_on_one_rank(config, self._trials.context) as parts:
            kind = PlainSteps if self._facts.is_custom else PlainPyTorch
            return kind(config, parts, self._trials.steps)

    @property
    def _rounding(self) -> Rounding:
        return ROUNDING[self._config.train.precision]


def _require_replaceable(randomness: Randomness, remedy: str) -> None:
    if randomness.others:
        raise _UnfixableRandomness(
            f"the model draws random numbers from {', '.join(randomness.others)}, which mpidl "
            "check can neither replay nor fix",
            remedy=remedy or "disable that randomness for the check, by an option of the model",
            agreed=True,
        )


def _removes_difference(chosen: tuple[Experiment, ...], compare: Compare) -> bool:
    settings = {name: value for change in chosen for name, value in change.settings.items()}
    try:
        comparison, _ = compare(settings)
    except MpidlError as error:
        if not error.agreed:
            raise
        return False  # the job does not run with these settings
    return comparison.difference is None and comparison.steps > 0 and comparison.error <= CONCLUSIVE
