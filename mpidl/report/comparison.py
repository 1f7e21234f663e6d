"""The record of a run's result, and its verdict in words. Commands and reports only display it."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from mpidl.assembly.baselines.scoring import (
    LATER_KINDS,
    LINEAR,
    PAST_CLASS,
    SEASON,
    START,
    Baseline,
)
from mpidl.assembly.baselines.user_metrics import isolate_metrics
from mpidl.assembly.history.leaks import Leak
from mpidl.base.files.decoding import decode_tree
from mpidl.base.log import to_printable
from mpidl.task import Evaluation, Task, format_metric, is_larger_better
from mpidl.task.classification import Classification
from mpidl.task.metrics import LOG_PREFIX, MEDIAN_ERROR, POOLED
from mpidl.task.variables import Quantity, list_quantities

Verdict = Literal["beats", "ties", "loses", "undecided"]
MARGIN = 0.02  # errors that differ by less than this fraction are a tie
OPEN_GAIN = 0.1  # if an interval allows a gain of this fraction, and none, more samples must decide
STANDARD_ERRORS = 2  # without an interval, scores that differ by fewer are a tie too
CLEAR_LOSS = 2  # a model with this multiple of an error loses, whatever the interval
LEARNED = (LINEAR, START)  # a tie with these baselines is no failure
ROUNDING = 1e-6  # relative error of a few float32 operations
MAX_OFFSET = 1000  # in standard deviations; targets with a larger one may be stored as float64
ONLY_LINEAR = "the network did not help: the best model is its linear path alone (task.linear_path)"
ONLY_START = (
    "training did not help: the best model is still model.weights. Lower optim.lr, or train "
    "longer; if the training data has a new kind of samples, the validation set needs some too"
)
R2_RESOLUTION = 1e-4  # the smallest relative error that follows from a stored R2
MAX_LISTED = 8  # quantities in a line of text
_DEFAULT_METRICS = ("accuracy", "mean_iou", "macro_f1", "rmse", "r2")


def choose_metric(task: Task, loss: str, best: str) -> str:
    """Return the metric that decides: `best` if baselines have it, or else a usual one.

    Args:
        loss: The name of the run's loss.
        best: The metric that selects the best checkpoint.
    """
    return _choose_among(isolate_metrics(task).metric_names, best, loss)


def _choose_among(known: Collection[str], best: str, loss: str = "") -> str:
    wanted = [best, *_DEFAULT_METRICS]
    if loss in POOLED:
        wanted.insert(1, loss)
    wanted += [LOG_PREFIX + name for name in wanted[1:]]
    return next((name for name in wanted if name in known), best)


class _PlainComparison(dict[str, object]):
    """A `BaselineComparison` as plain values, which still has its attributes and methods."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(decode_tree(dict(self), BaselineComparison), name)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, BaselineComparison):
            other = msgspec.to_builtins(other)
        return dict(self) == other

    __ne__ = object.__ne__  # `dict.__ne__` would ignore `__eq__`
    __hash__ = None


class BaselineComparison(msgspec.Struct, frozen=True):
    """The scores of a model and of its baselines on the same samples.

    Attributes:
        split: The name of the data, such as "validation".
        step: The training step of the model.
        model: The metrics of the model.
        metric: The metric that decides. With several quantities, their errors replace a pooled one.
        is_sampled: Whether the metric counts correct samples, and so has a known sampling error.
        reason: Why all or some baselines are missing.
        source: A digest of the datasets and settings that the baselines depend on.
        further: The baselines of `LATER_KINDS`. `whole` has them in `baselines`.
        test: The same comparison on the test set, if the run has one besides this split.
        leaks: None if the data were not searched.
        ignores_rounding: Whether errors within float32's rounding count as equal.
        limits: See `FittedBaselines`.
    """

    split: str = ""
    step: int = 0
    samples: int = 0
    model: dict[str, float] = {}
    baselines: list[Baseline] = []
    metric: str = "loss"
    quantities: list[Quantity] = []
    is_sampled: bool = False
    reason: str = ""
    source: str = ""
    further: list[Baseline] = []
    test: BaselineComparison | None = None
    leaks: list[Leak] | None = None
    ignores_rounding: bool = False
    limits: tuple[str, ...] = ()

    def __deepcopy__(self, memo: dict[int, object]) -> _PlainComparison:
        # `dataclasses.asdict` copies the fields of a `RunResult`, and programs pass them to `json`.
        return _PlainComparison(msgspec.to_builtins(self))

    @staticmethod
    def of(
        task: Task, result: Evaluation, baselines: list[Baseline], metric: str
    ) -> BaselineComparison:
        """Compare by `metric` if the baselines have it, or else by a usual one."""
        return BaselineComparison(
            samples=result.samples,
            model=Baseline.of("", result.metrics).metrics,
            baselines=[baseline for baseline in baselines if baseline.name not in LATER_KINDS],
            further=[baseline for baseline in baselines if baseline.name in LATER_KINDS],
            metric=_choose_among({name for each in baselines for name in each.metrics}, metric),
            quantities=list_quantities(task.locate_variables(), task.spec.plan),
            is_sampled=isinstance(task, Classification),
        )

    @property
    def whole(self) -> BaselineComparison:
        """The comparison on this split with all kinds of baselines."""
        return replace(self, baselines=[*self.baselines, *self.further], further=[], test=None)

    @property
    def final(self) -> BaselineComparison:
        """The comparison that gives the verdict: on the test set, if there is one."""
        return replace((self.test or self).whole, limits=self.limits)

    @property
    def _prefix(self) -> str:
        """The start of the names of the metrics over all quantities."""
        return LOG_PREFIX if any(quantity.is_log for quantity in self.quantities) else ""

    def has_units(self, metric: str) -> bool:
        """Return whether a metric over all quantities is in their units."""
        return metric.removeprefix(self._prefix) in ("rmse", "mae")

    @property
    def compared(self) -> list[Quantity]:
        """The quantities whose errors decide; empty if `metric` itself decides."""
        if self.metric.removeprefix(self._prefix) not in POOLED or len(self.quantities) < 2:
            return []
        # An error of 0, as of a constant level, has no ratio.
        return [q for q in self.quantities if all(b.metrics.get(q.key) for b in self.baselines)]

    @property
    def pools_units(self) -> bool:
        """Whether a metric over all quantities would add numbers of different or unknown units."""
        units = {quantity.units for quantity in self.quantities}
        return len(self.quantities) > 1 and (len(units) > 1 or "" in units)

    def error(self, metrics: Mapping[str, float]) -> float:
        """Return the deciding error. Its ratios do not depend on the units of any quantity."""
        if compared := self.compared:
            errors = [metrics.get(quantity.key, math.inf) for quantity in compared]
            return statistics.geometric_mean(errors) if min(errors) > 0 else 0.0
        if self.metric not in metrics:  # it was not finite
            return math.inf
        value = metrics[self.metric]
        return 1 - value if is_larger_better(self.metric) else value

    def _list_rounded(self, baseline: Baseline) -> list[str]:
        """Return the errors that are within float32's rounding for the model and a linear fit."""
        mean = next((each.metrics for each in self.baselines if each.name == "mean"), None)
        if not (self.ignores_rounding and mean and baseline.name in LEARNED):
            return []
        keys = [quantity.key for quantity in self.quantities]
        limit = ROUNDING
        if len(keys) < 2:
            keys = [f"{self._prefix}rmse"]
            # The mean's relative error is the spread of the targets, divided by their magnitude.
            limit /= min(1, max(mean.get(f"{self._prefix}relative_l2", 1), 1 / MAX_OFFSET))
        pair = self.model, baseline.metrics
        return [k for k in keys if all(m.get(k, math.inf) < limit * mean.get(k, 0) for m in pair)]

    def judge(self, baseline: Baseline) -> Verdict:
        """Return how the model compares with one baseline."""
        rounded = self._list_rounded(baseline)
        if rounded and len(rounded) >= len(self.quantities):
            return "ties"
        ours = self.error(self.model | {key: baseline.metrics[key] for key in rounded})
        theirs = self.error(baseline.metrics)
        if math.isinf(ours) or math.isinf(theirs):
            return "beats" if ours < theirs else "loses"
        margin = MARGIN * theirs
        if interval := baseline.interval:
            if interval.groups and math.isinf(interval.low):
                return "undecided"
            if interval.high < 0 and ours < theirs - margin:
                return "beats"
            if interval.low > 0 and ours > theirs + margin:
                return "loses"
            if ours > CLEAR_LOSS * theirs > 0 and not self.is_sampled:
                return "loses"  # one huge error widens the interval at any number of samples
            return "undecided" if interval.low < -OPEN_GAIN * interval.scale else "ties"
        if ours == 0 and theirs > 0:
            return "beats"
        if self.is_sampled and self.samples and 0 <= theirs <= 1:
            margin = max(margin, STANDARD_ERRORS * math.sqrt(theirs * (1 - theirs) / self.samples))
        elif baseline.name == "held_out_mean":  # the R2 that a correlation reaches by chance
            margin = max(margin, STANDARD_ERRORS**2 / max(self.samples, 1))
        if abs(ours - theirs) <= margin:
            return "ties"
        return "beats" if ours < theirs else "loses"

    @property
    def ranked(self) -> list[Baseline]:
        """The baselines, best first."""
        return sorted(self.baselines, key=lambda baseline: self.error(baseline.metrics))

    @property
    def rival(self) -> Baseline:
        """The baseline that the verdict names: the best of those with the worst outcome."""

        def severity(baseline: Baseline) -> int:
            verdict = self.judge(baseline)
            if verdict in ("ties", "undecided") and baseline.name in LEARNED:
                return 1
            return {"beats": 0, "undecided": 2, "ties": 3, "loses": 4}[verdict]

        if self.groups and {*map(self.judge, self.baselines)} == {"undecided"}:
            return next((each for each in self.ranked if each.name != START), self.ranked[0])
        return max(self.ranked, key=severity)

    @property
    def verdict(self) -> Verdict:
        """The outcome against `rival`; "beats" only if the model beats every baseline."""
        return self.judge(self.rival)

    @property
    def has_failed(self) -> bool:
        """Whether the model loses to a baseline, or only ties a naive one."""
        if not self.baselines:
            return False
        return self.verdict == "loses" or (
            self.verdict == "ties" and self.rival.name not in LEARNED
        )

    @property
    def is_poor(self) -> bool:
        """Whether the model has failed, or is far behind on groups that are too few to decide."""
        if not self.groups or self.has_failed:
            return self.has_failed
        is_far_behind = self.error(self.model) > CLEAR_LOSS * self.error(self.ranked[0].metrics)
        return is_far_behind and self.verdict == "undecided"

    @property
    def needs_warning(self) -> bool:
        """Whether the model is poor, by more than rounding or a few misclassified samples."""
        if self.has_failed or not self.is_poor:
            return self.has_failed
        best = self.ranked[0]
        if self.is_sampled:
            return self.error(self.model) > self.error(best.metrics) + OPEN_GAIN
        return self.judge(best) == "undecided"

    @property
    def groups(self) -> int:
        """The number of groups that the intervals rest on; 0 if they rest on single samples."""
        return max((each.interval.groups for each in self.baselines if each.interval), default=0)

    @property
    def is_linear_path(self) -> bool:
        """Whether the verdict is that the model of step 0 ties its linear path."""
        if self.step or all(each.name != START for each in self.baselines):
            return False
        return self.verdict == "ties" and self.rival.name in LEARNED

    @property
    def lacks_linear_model(self) -> bool:
        """Whether all baselines are naive ones."""
        return all(each.name not in LEARNED for each in self.baselines)

    @property
    def at_chance(self) -> list[str]:
        """The quantities that are no better than the training mean, if others are."""
        indices = [index for baseline in self.baselines for index in baseline.unbeaten]
        if len(indices) >= len(self.quantities):
            return []
        return [self.quantities[index].name for index in indices]

    @property
    def relative_errors(self) -> dict[str, float]:
        """The RMSE of each quantity, divided by the standard deviation of its targets.

        If the task reports no R2 for a quantity, the divisor is the error of the training mean.
        """
        mean = next((each.metrics for each in self.baselines if each.name == "mean"), {})
        errors = {}
        for position, quantity in enumerate(self.quantities):
            key = quantity.key if len(self.quantities) > 1 else f"{self._prefix}rmse"
            if (error := self.model.get(key)) is None:
                continue
            # The R2 of a table's column is listed under the column's position.
            for name in (key, f"{key.partition('[')[0]}[{position}]"):
                r2 = self.model.get(name.replace("rmse", "r2", 1))
                if r2 is not None and math.isclose(self.model[name], error, rel_tol=1e-8):
                    errors[quantity.name] = math.sqrt(1 - r2)
            # The scores have ten digits, so the R2 of a very precise fit has lost its error.
            if mean.get(key) and errors.get(quantity.name, 0) < R2_RESOLUTION:
                errors[quantity.name] = error / mean[key]
        return errors

    def describe_relative_errors(self, *, is_complete: bool = False) -> str:
        """Return `relative_errors` as a line, or "". A line with too many has the largest ones."""
        errors = list(self.relative_errors.items())
        if len(errors) > MAX_LISTED and not is_complete:
            errors.sort(key=lambda item: -item[1])
        items = [
            f"{name if len(self.quantities) > 1 else ''} {float(f'{100 * error:.3g}'):g} %".strip()
            for name, error in errors
        ]
        text = "; ".join(items) if is_complete else _list_some(items)
        return text and f"{'log ' if self._prefix else ''}rmse / standard deviation: {text}"

    def record(self) -> dict[str, Any]:
        """Return the comparison for --json and `Run.baselines`; empty if there are no baselines.

        Only the key "result" has the test set and the verdict "undecided".
        """
        if not self.baselines:
            return {}
        is_undecided = self.verdict == "undecided"
        splits = {each.split: each.whole._record_split() for each in (self, self.test) if each}
        leaks = [leak.what for leak in self.leaks or ()]
        return {
            "result": splits[self.final.split] | {"splits": splits, "leaks": leaks},
            "verdict": "ties" if is_undecided else self.verdict,
            "warning": self.has_failed or (is_undecided and self.rival.name != LINEAR),
            "best": self.ranked[0].name,
            "metric": self.metric,
            "split": self.split,
            "step": self.step,
            "samples": self.samples,
            "model": dict(self.model),
            "scores": {baseline.name: dict(baseline.metrics) for baseline in self.ranked},
        }

    def _record_split(self) -> dict[str, object]:
        baselines: dict[str, dict[str, object]] = {}
        for each in self.ranked:
            baselines[each.name] = {"metrics": dict(each.metrics), "verdict": self.judge(each)}
            if each.interval and math.isfinite(each.interval.low):
                baselines[each.name]["error"] = each.interval.error
                baselines[each.name]["interval"] = [each.interval.low, each.interval.high]
        return {
            "verdict": self.verdict,
            "warning": self.has_failed,
            "against": self.rival.name,
            "split": self.split,
            "samples": self.samples,
            "model": dict(self.model),
            "baselines": baselines,
            **({"groups": self.groups} if self.groups else {}),
            "at_chance": self.at_chance,
            **({"relative_errors": errors} if (errors := self.relative_errors) else {}),
        }

    def describe(self) -> str:
        """Return the verdict, and its numbers in a second line."""
        verdict = self._state_verdict()
        if self.lacks_linear_model:
            verdict += "; no linear model was fitted"
        return f"{verdict}\n  {'; '.join([self._list_numbers(), *self.limits])}"

    def _state_verdict(self) -> str:
        """Return one short sentence, such as "the model beats the best baseline, persistence"."""
        rival = self.rival
        if self.is_linear_path:
            return ONLY_LINEAR
        if self.verdict == "ties" and rival.name == START:
            return "the network did not help: the model only ties its linear path"
        if self.verdict == "undecided":
            count, unit = (self.groups, "group") if self.groups else (self.samples, "sample")
            units = f"1 {unit} is" if count == 1 else f"{count:,} {unit}s are"
            if self.needs_warning:
                return f"the model is far behind {rival.title}, although {units} too few to be sure"
            return f"{units} too few to tell the model from {rival.title}"
        verb = {"beats": "beats", "ties": "only ties", "loses": "loses to"}[self.verdict]
        if self.lacks_linear_model:
            return f"the model {verb} {rival.title}"
        role = "the best baseline" if rival == self.ranked[0] else "a baseline"
        return f"the model {verb} {role}, {rival.title}"

    def _list_numbers(self) -> str:
        naive = [each for each in self.baselines if each.name not in LEARNED]
        if naive and (self.is_linear_path or self._is_own_rival):
            others = replace(self, baselines=naive)
            return f"compared with {others.rival.title}: {others._list_numbers()}"
        text = self._describe_scores().lstrip()
        interval = self.rival.interval
        if (
            interval
            and -math.inf < interval.low < interval.high
            and not self._list_rounded(self.rival)
        ):
            limits = f"{interval.low:.3g} to {interval.high:.3g}"
            over = f" over {interval.groups:,} groups" if interval.groups else ""
            text += f"; 95 % interval of the difference in {interval.error}{over}: {limits}"
        if not any(each.interval for each in self.baselines):
            text += "; no confidence interval could be computed"
        if self.at_chance:
            text += f"; no better than the mean for {_list_some(self.at_chance)}"
        return text

    @property
    def _is_own_rival(self) -> bool:
        """Whether the model is its linear path, and `rival` is the same fit."""
        if self.step or self.rival.name not in LEARNED:
            return False
        return math.isclose(self.error(self.model), self.error(self.rival.metrics), rel_tol=MARGIN)

    def _describe_scores(self) -> str:
        rival, text = self.rival, self.split
        if not (compared := self.compared):
            score, other = self.format_score(self.model), self.format_score(rival.metrics)
            text += f" {self.metric.replace('_', ' ')} {score} against {other}"
            others = [each for each in self.ranked if each != rival and self.metric in each.metrics]
            listed = ", ".join(f"{each.title} {self.format_score(each.metrics)}" for each in others)
            return f"{text} ({listed})" if others else text
        ratio = self.error(self.model) / self.error(rival.metrics)
        text += " log rmse" if self._prefix else " rmse"
        text += f" is {ratio:.3g} times as large (geometric mean over {len(compared)} targets)"
        worse = [
            quantity.name
            for quantity in compared
            if self.model.get(quantity.key, math.inf) > (1 + MARGIN) * rival.metrics[quantity.key]
        ]
        if 0 < len(worse) < len(compared):
            text += f"; it is worse for {_list_some(worse)}"
        return text

    def format_score(self, metrics: Mapping[str, float]) -> str:
        """Return the value of `metric`, with its units if it has any."""
        value = format_metric(self.metric, metrics.get(self.metric, math.nan))
        if self.has_units(self.metric) and self.quantities and not self.pools_units:
            return f"{value} {self.quantities[0].units}".rstrip()
        return value

    def describe_briefly(self) -> str:
        """Return the verdict for a table cell, such as "beats persistence (rmse 0.84)"."""
        rival = self.rival
        verb = {"loses": "LOSES to", "undecided": "undecided against"}.get(
            self.verdict, self.verdict
        )
        if self.compared:
            ratio = self.error(self.model) / self.error(rival.metrics)
            return f"{verb} {rival.name} ({ratio:.3g} times its {self.split} rmse)"
        metric = self.metric.replace("_", " ")
        return f"{verb} {rival.name} ({self.split} {metric} {self.format_score(rival.metrics)})"

    def advise(self, causes: str) -> str:
        """Return what to do about the verdict, or "". `causes` are those of a failed training."""
        if not self.baselines:
            return ""
        best = self.ranked[0]
        is_behind = self.error(self.model) > (1 + OPEN_GAIN) * self.error(best.metrics)
        if best.name == SEASON and (is_behind or self.judge(best) == "loses"):
            return "shard with a longer window (--frames), which covers a whole season"
        if best.name == PAST_CLASS and self.judge(best) == "loses":
            return "give the model the past class: add a copy of the label's column as a feature"
        if self.is_poor:
            return causes
        naive = (each for each in self.baselines if each.name not in LEARNED)
        if "undecided" in map(self.judge, naive):
            return f"hold out more {'groups' if self.groups else 'samples'} (--split)"
        if self.at_chance:
            return f"check whether the inputs can determine {_list_some(self.at_chance)}"
        return ""

    def list_lines(self, causes: str = "") -> list[str]:
        """Return the lines that end a command: the errors by name, the verdict, and the leaks."""
        final = self.final
        lines = []
        errors = [
            f"{quantity.name} {final.model[quantity.key]:.4g} {quantity.units}".rstrip()
            for quantity in final.quantities
            if quantity.key in final.model
        ]
        if len(final.quantities) > 1 and errors:
            lines.append(f"{'test ' if self.test else ''}rmse by target: {_list_some(errors)}")
        if relative := final.describe_relative_errors():
            lines.append(f"{'test ' if self.test else ''}{relative}")
        if final._prefix and MEDIAN_ERROR in final.model:
            percent = 100 * final.model[MEDIAN_ERROR]
            lines.append(f"{'test ' if self.test else ''}median relative error: {percent:.3g} %")
        if final.baselines:
            label = "baseline" if final.verdict == "beats" else "note"
            lines.append(f"{'warning' if final.needs_warning else label}: {final.describe()}")
            if remedy := final.advise(causes):
                lines[-1] += f"\n  what to do: {remedy}"
        for leak in self.leaks or ():
            if leak.split in ("", final.split):
                lines.append(f"warning: {leak.what}\n  what to do: {leak.remedy}")
        return [to_printable(line) for line in lines]


def _list_some(items: Sequence[str]) -> str:
    more = f"; and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return "; ".join(items[:MAX_LISTED]) + more
