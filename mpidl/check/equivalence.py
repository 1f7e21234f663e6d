"""Checks that a job computes what plain PyTorch, and what one rank, computes."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from itertools import combinations
from typing import TYPE_CHECKING

from msgspec.structs import replace

from mpidl.check.causes import Cause, Experiment, Randomness, list_experiments
from mpidl.check.compare import ROUNDING, Comparison, Rounding, compare_with_reference
from mpidl.check.facts import JobFacts
from mpidl.check.findings import CheckResult
from mpidl.check.one_rank import OneRank, open_on_one_rank
from mpidl.check.trials import Settings, Trials, is_asynchronous, with_settings
from mpidl.errors import MpidlError
from mpidl.own.code import is_code

if TYPE_CHECKING:
    from mpidl.check.pytorch.reference import PlainPyTorch

CONCLUSIVE = 0.05  # larger rounding errors of the gradients could hide a fault
ASYNCHRONOUS = CheckResult(
    "not checked",
    "the ranks of an asynchronous strategy take their steps in an order that depends on timing",
    remedy="check the model with --set sync.strategy=allreduce",
)


Compare = Callable[[Settings], tuple[Comparison, str]]  # also returns how randomness was treated


class Equivalence:
    """Compares a job with references that rank 0 computes. Its methods are collective.

    Args:
        is_repeatable: Two runs of the job have given the same result, up to rounding.
    """

    def __init__(self, trials: Trials, facts: JobFacts, *, is_repeatable: bool) -> None:
        self._trials = trials
        self._config = trials.config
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
        if facts.loss not in LOSSES and not hasattr(config.loss.chosen, "function"):
            return CheckResult("not checked", f"the loss {facts.loss} has no PyTorch reference")
        finding = self._judge(self._compare_with_pytorch)
        if finding.status != "passed" or config.optim.name in OPTIMIZERS:
            return finding
        reason = f"loss and gradients agree, but {config.optim.name} has no PyTorch reference"
        return CheckResult("not checked", reason)

    def check_ranks(self) -> CheckResult:
        """Compare the job on all ranks with the job on one rank."""
        if self._trials.context.size == 1:
            remedy = "start the check on several ranks: mpirun -n 2 mpidl check ..."
            return CheckResult("not checked", "the job has only one rank", remedy=remedy)
        if is_asynchronous(self._config):
            return ASYNCHRONOUS
        return self._judge(self._compare_with_one_rank)

    def _compare_with_pytorch(self, settings: Settings) -> tuple[Comparison, str]:
        from mpidl.check.pytorch.converted import SelectedBuffers, to_module_layout

        randomness = self._randomness
        _require_replaceable(randomness, "")
        constant = randomness.replaceable
        steps = self._trials.record(settings, constant=constant)

        def compare() -> Comparison:
            if (origins := self._facts.origins) is None:
                return compare_with_reference(steps, self._pytorch, self._rounding)
            converted = [to_module_layout(step, origins) for step in steps]
            reference = SelectedBuffers(self._pytorch, list(converted[0].buffers))
            return compare_with_reference(converted, reference, self._rounding)

        comparison = self._trials.on_root(compare, "training in plain PyTorch", Comparison)
        return comparison, "random numbers disabled" if constant else ""

    def _compare_with_one_rank(self, settings: Settings) -> tuple[Comparison, str]:
        train, context = self._config.train, self._trials.context
        micro_batches = settings.get("train.micro_batches", train.micro_batches)
        # Random numbers are drawn per micro-batch, so they repeat only with the same micro-batches.
        same_split = micro_batches % self._facts.data_ranks == 0 and train.shares == "even"
        same_split &= self._config.parallel.sequence == 1
        randomness = self._randomness
        if not same_split:
            _require_replaceable(
                randomness, "use a number of ranks that divides train.micro_batches"
            )
        disabled = randomness.replaceable and not same_split
        constant = disabled and self._facts.is_module
        if disabled and not constant:
            settings = {**settings, "model.dropout": 0.0}

        steps = self._trials.record(settings, constant=constant)

        def compare() -> Comparison:
            reference = OneRank(with_settings(self._config, settings), context, constant=constant)
            return compare_with_reference(steps, reference, self._rounding)

        comparison = self._trials.on_root(compare, "training on one rank", Comparison)
        if not (randomness.replaceable or randomness.others):
            return comparison, ""
        return comparison, f"random numbers {'disabled' if disabled else 'replayed'}"

    def _judge(self, compare: Compare) -> CheckResult:
        try:
            comparison, treatment = compare({})
        except MpidlError as error:
            if not error.agreed:
                raise
            return CheckResult.of_error("not checked", error)
        suffix = f"; {treatment}" if treatment else ""
        if (difference := comparison.difference) is not None:
            finding = CheckResult("failed", difference.describe() + suffix, difference)
            return self._diagnose(finding, compare)
        if not self._is_repeatable:
            cause = Cause.of("unseeded")
            return CheckResult("not checked", cause.text, remedy=cause.remedy)
        if not comparison.steps:
            reason = "float16 gradients overflowed in all steps"
            return CheckResult("not checked", reason, remedy="raise --steps")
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
        """Add the cause of a difference, and the fewest settings that remove it."""
        if not self._is_repeatable:
            cause = Cause.of("unseeded")
            return replace(finding, cause=cause.text, remedy=cause.remedy)
        candidates = list(list_experiments(self._config, self._trials.context.size))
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
        """Why the number of micro-batches matters."""
        fallback = Cause.of("batch norm" if self._facts.has_batch_norm else "micro-batches")
        return self._split_dependence or fallback

    @cached_property
    def _split_dependence(self) -> Cause | None:
        if not (self._facts.is_pytorch and self._facts.is_plain):
            return None
        from mpidl.check.pytorch.probes import find_split_dependence

        tolerance = max(self._rounding.tolerance, 1e-4)
        try:
            cause: Cause | None = self._trials.on_root(
                lambda: find_split_dependence(self._pytorch, tolerance),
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
        from mpidl.check.pytorch.probes import find_randomness

        find = partial(find_randomness, with_loss=self._facts.is_plain)
        activity = "running the module on a whole batch"
        randomness = self._trials.on_root(lambda: find(self._pytorch), activity, Randomness)
        if randomness.replaceable and not self._facts.is_module:
            return Randomness(others=("the dropout layers that model.kernels has made",))
        return randomness

    @cached_property
    def _pytorch(self) -> PlainPyTorch:
        """The PyTorch reference, on rank 0. No experiment changes what it computes."""
        from mpidl.check.pytorch.reference import PlainPyTorch

        unconverted = {} if self._facts.is_module else {"model.kernels": "pytorch"}
        config = with_settings(self._config, unconverted)
        with open_on_one_rank(config, self._trials.context) as parts:
            return PlainPyTorch(config, parts, self._trials.steps)

    @property
    def _rounding(self) -> Rounding:
        precision = self._config.train.precision
        is_tf32 = precision == "float32" and self._config.backend.tf32
        return ROUNDING["float16" if is_tf32 else precision]  # TF32 has the mantissa of float16


def _require_replaceable(randomness: Randomness, remedy: str) -> None:
    if randomness.others:
        raise MpidlError(
            f"the model draws from {', '.join(randomness.others)}, which the check can neither "
            "replay nor disable",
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
    return comparison.difference is None and comparison.error <= CONCLUSIVE
