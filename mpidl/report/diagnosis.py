"""Reads from the learning curves whether a run has diverged, overfits or underfits.

A diagnosis has the settings of the run to try next. The end of a run and its report both show it.
docs/reference/baselines.md states the rules.
"""

from __future__ import annotations

import math
import shlex
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, count, pairwise
from pathlib import Path
from typing import Any

from mpidl.base.files import read_value, write_value
from mpidl.report.causes import FALLEN, FEW, MANY_STEPS, LearningCurves, has_diverged, smooth_curve

PRECISE = 0.01  # relative error below which a model needs no advice
JUMP = 10  # factor by which the training loss rises in a divergence
SETBACK = 1.5  # factor by which the validation loss then rises at least
OVERFIT = 1.2  # factor by which the validation loss rises from its minimum
CLOSE = 3  # largest ratio of the validation loss to the training loss of a run that underfits
LONGER = 4  # factor for the length of the next run
ADAM = ("adam", "adamw")
ADAM_RATE = 0.01  # the highest learning rate that is suggested for these optimizers

NextSettings = Mapping[str, str | float | list[float]]  # by dotted name
WriteNextRun = Callable[[NextSettings], str]  # returns the command that starts that run


@dataclass(frozen=True)
class Diagnosis:
    """What limits a run.

    Attributes:
        what: The finding, with its evidence.
        settings: The settings to change; empty if there are none for the run's optimizer.
        remedy: What to do if `settings` is empty.
    """

    what: str
    settings: NextSettings
    remedy: str = ""


def write_overrides(settings: NextSettings) -> list[str]:
    """Return the arguments of `mpidl train` that apply settings."""
    arguments = []
    for name, value in settings.items():
        is_plain = isinstance(value, str) and read_value(value) == value
        arguments += ["--set", f"{name}={value if is_plain else write_value(value)}"]
    return arguments


def write_train_command(
    config: Path, overrides: Sequence[str], folder: Path, ranks: int, new: NextSettings
) -> str:
    """Return the command line that repeats the run in `folder` with new settings, beside it.

    Args:
        overrides: The values of `--set` of that run.
    """
    new = {**new, "train.output": name_next_run(folder)}
    launcher = ["mpirun", "-n", str(ranks)] if ranks > 1 else []
    kept = [text for text in overrides if text.partition("=")[0].strip() not in new]
    arguments = [word for text in kept for word in ("--set", text)]
    return shlex.join([*launcher, "mpidl", "train", str(config), *arguments, *write_overrides(new)])


def write_train_options(folder: Path, new: NextSettings) -> str:
    """Return what to add to the unknown command line of the run in `folder`."""
    options = write_overrides({**new, "train.output": name_next_run(folder)})
    return f"the same run with {shlex.join(options)}"


def name_next_run(folder: Path) -> str:
    """Return an unused run directory beside `folder`, such as "runs/mine-2"."""
    if folder.name in ("", ".."):
        folder = folder.resolve()
    stem, _, number = folder.name.rpartition("-")
    if not (stem and number.isdecimal()):
        stem, number = folder.name, "1"
    names = (folder.with_name(f"{stem}-{later}") for later in count(int(number) + 1))
    return str(next(name for name in names if not name.exists()))


@dataclass(frozen=True)
class _Curve:
    """The losses of one kind of record, and their steps."""

    steps: list[int]
    losses: list[float]

    @staticmethod
    def of(curves: LearningCurves, kind: str) -> _Curve:
        points = curves.select_points(kind)
        return _Curve([step for step, _ in points], [loss for _, loss in points])

    @property
    def end(self) -> float:
        """The median over the last tenth of the records."""
        return statistics.median(self.losses[-math.ceil(len(self.losses) / 10) :])

    def around(self, step: float, reach: float) -> float:
        """Return the median within `reach` steps of a step; NaN if there is no record."""
        points = zip(self.steps, self.losses, strict=True)
        near = [loss for at, loss in points if abs(at - step) <= reach]
        return statistics.median(near) if near else math.nan


class _Run:
    """The curves and settings of a finished run, with one method for each diagnosis."""

    def __init__(
        self, curves: LearningCurves, settings: Mapping[str, Any], *, has_schedule: bool
    ) -> None:
        self.curves = curves
        self.settings = settings
        self.optimizer = settings.get("optim.name") if has_schedule else None
        self.training = _Curve.of(curves, "step")
        self.validation = _Curve.of(curves, "evaluation")
        self.rates = curves.select("step", "lr")

    @property
    def is_readable(self) -> bool:
        """Whether there are enough losses, and their ratios have a meaning."""
        losses = self.training.losses
        if len(losses) < FEW or losses[0] <= 0 or min(losses + self.validation.losses) < 0:
            return False
        return not self.curves.select("step", "phase0_loss")  # optimizers may oppose each other

    @property
    def is_precise(self) -> bool:
        """Whether the best model has a small relative error, or misclassifies hardly any sample."""
        if r2 := self.curves.select("evaluation", "r2") or self.curves.select(
            "evaluation", "log_r2"
        ):
            return 1 - max(r2) < PRECISE**2
        if accuracies := self.curves.select("evaluation", "accuracy"):
            return 1 - max(accuracies) < PRECISE
        final = min(self.validation.losses, default=self.training.end)
        return final < PRECISE**2 * self.training.losses[0]

    @property
    def _has_high_rate(self) -> bool:
        return self.optimizer in ADAM and max(self.rates, default=0) > 3 * ADAM_RATE

    # --- divergence ---
    def find_divergence(self) -> Diagnosis | None:
        changes = [after - before for before, after in pairwise(self.rates) if after != before]
        if any(before < 0 < after for before, after in pairwise(changes)):
            return None  # a warm restart, as after a resume with more epochs, raises the loss too
        evidence = self._describe_jump() or self._describe_explosion() or self._describe_rise()
        if not evidence:
            return None
        what = f"the run has diverged: {evidence}"
        if self.optimizer is None:
            return Diagnosis(what, {}, "lower the learning rate in configure_optimizers")
        rate = self.settings["optim.lr"] / 5
        if self.optimizer in ADAM:
            rate = min(rate, ADAM_RATE)
        return Diagnosis(what, {"optim.lr": _round(rate)})

    @property
    def _untrained(self) -> float:
        """The loss of an untrained model. The first batch alone may be an easy one."""
        return max(self.training.losses[0], min(self.validation.losses, default=0))

    def _describe_jump(self) -> str:
        """Describe a lasting jump of the training loss, which the run has not made up for."""
        losses = self.training.losses
        width = max(3, len(losses) // 100)  # medians ignore single batches with outliers
        starts = range(0, len(losses) - width + 1, width)
        levels = [statistics.median(losses[start : start + width]) for start in starts]
        for start, level, low in zip(starts, levels, accumulate(levels, min), strict=True):
            if level > max(JUMP * low, 0.3 * self._untrained) and self.training.end > low / 2:
                step = self.training.steps[start]
                if self._is_confirmed(step):
                    jump = f"from {low:.3g} to {level:.3g} near step {step:,}"
                    return f"the training loss jumped {jump}"
        return ""

    def _is_confirmed(self, step: int) -> bool:
        """Return whether the validation curve, if there is one, shows a setback at a step.

        Single batches can differ widely, as when only a few of them contain a discontinuity.
        """
        points = list(zip(self.validation.steps, self.validation.losses, strict=True))
        before = [loss for at, loss in points if at < step]
        after = [loss for at, loss in points if at >= step]
        if not after:
            return True
        if not before:  # the harm then shows as a model that is hardly better than a new one
            return after[0] > FALLEN * self.training.losses[0]
        return max(after) > SETBACK * min(before)

    def _describe_explosion(self) -> str:
        """Describe a training loss far above that of an untrained model, which harms the units."""
        losses = self.training.losses
        peak = max(losses)
        index = losses.index(peak)
        # Only some steps are logged, so a low peak suffices if the learning rate is suspect.
        if peak < (3 if self._has_high_rate else JUMP) * self._untrained or self.is_precise:
            return ""
        if peak < 3 * max(losses[len(losses) // 2 :]):
            return ""  # outliers in the data recur
        after = statistics.median(losses[index + 1 : index + 4])
        is_undone = after > FALLEN * self._untrained and not self.curves.starts_fitted
        if not is_undone and losses[index + 1] < 2 * self._untrained:
            return ""  # a batch with an outlier has no effect on the next ones
        step = self.training.steps[index]
        if not self._is_confirmed(step):
            return ""
        return f"the training loss rose from {losses[0]:.3g} to {peak:.3g} at step {step:,}"

    def _describe_rise(self) -> str:
        """Describe a run that ends far above its best loss, on the training set too."""
        end = self.training.end
        if len(self.validation.losses) < 2:
            smooth = smooth_curve(self.training.losses)
            if has_diverged(smooth) and end > 2 * min(smooth) and not self.is_precise:
                return f"the training loss rose from {min(smooth):.3g} to {end:.3g}"
            return ""
        best, last = min(self.validation.losses), self.validation.end
        factor = 2 if last > 0.3 * self._untrained else 10 * JUMP  # small losses fluctuate more
        if last > factor * best and end > 1.5 * best and last > PRECISE**2 * self._untrained:
            return f"the validation loss rose from {best:.3g} to {last:.3g}, with the training loss"
        return ""

    # --- overfitting ---
    def find_overfitting(self) -> Diagnosis | None:
        losses = self.validation.losses
        if len(losses) < 4 or self.is_precise:
            return None
        best, last, training = min(losses), self.validation.end, self.curves.average_end()
        step = max(self.validation.steps[losses.index(best)], 1)
        if self.curves.starts_fitted and best > 0.98 * losses[0]:
            return None  # the network has never helped, and the best model is the linear path
        has_memorized = JUMP * training < best and losses.index(best) < len(losses) / 4
        if not (has_memorized or last > OVERFIT * best > OVERFIT**2 * training):
            return None
        if min(losses[-max(2, len(losses) // 4) :]) < 1.1 * best:
            return None  # the loss only fluctuates
        what = (
            f"the run overfits: the validation loss rose from {best:.3g} to {last:.3g}, while the "
            f"training loss fell to {training:.3g}"
        )
        return Diagnosis(what, self._raise_weight_decay(step), "add data or regularization")

    def _raise_weight_decay(self, step: int) -> NextSettings:
        """Return the weight decay that shrinks unused weights by 1 / e in twice `step` steps."""
        if self.optimizer not in (*ADAM, "sgd") or not max(self.rates, default=0):
            return {}
        decay = 1 / (2 * step * max(self.rates))
        if self.optimizer == "sgd":  # momentum amplifies an L2 penalty
            decay *= 1 - self.settings.get("optim.momentum", 0)
        decay = min(decay, 0.02 / max(self.rates))
        if self.optimizer == "adam":  # whose L2 penalty is no decay
            return {"optim.name": "adamw", "optim.weight_decay": _round(decay)}
        return {"optim.weight_decay": _round(max(decay, 3 * self.settings["optim.weight_decay"]))}

    # --- underfitting ---
    def find_underfitting(self) -> Diagnosis | None:
        if not self.validation.losses or self.is_precise or self.settings.get("train.max_steps"):
            return None
        last, training = self.validation.end, self.curves.average_end()
        losses = self.validation.losses
        if last > CLOSE * training or min(losses[-3:]) > OVERFIT * min(losses):
            return None
        if self._has_low_rate:
            what = (
                f"the run underfits: the validation loss falls steadily, but only from "
                f"{losses[0]:.3g} to {last:.3g}"
            )
            return Diagnosis(what, {"optim.lr": _round(10 * self.settings["optim.lr"])})
        lower_rate = {"optim.lr": ADAM_RATE} if self._has_high_rate else {}
        if lower_rate and not self.curves.has_learned:
            what = (
                "the run underfits, or its first steps have diverged: the training loss ends at "
                f"{training:.3g}, about as it began"
            )
            return Diagnosis(what, lower_rate)
        # Noise in the labels makes the curve flat early; a falling learning rate gains little then.
        steps = self.training.steps[-1]
        name, curve = "validation", self.validation
        if len(curve.losses) < FEW:
            name, curve = "training", self.training
        quarter, half = (curve.around(part * steps, steps / 12) for part in (0.25, 0.5))
        if steps >= MANY_STEPS or not (quarter > 1.6 * curve.end and half > 1.1 * curve.end):
            return None
        what = (
            f"the run underfits: in its second half, the {name} loss still fell from {half:.3g} "
            f"to {curve.end:.3g}"
        )
        return Diagnosis(what, {**self._lengthen(), **lower_rate})  # a longer run might diverge

    @property
    def _has_low_rate(self) -> bool:
        """Whether a new model improves in every evaluation, slowly and without slowing down."""
        losses, highest = self.validation.losses, max(self.rates, default=math.inf)
        if self.optimizer is None or self.settings.get("model.weights") or len(losses) < FEW:
            return False
        if 10 * highest > (ADAM_RATE / 3 if self.optimizer in ADAM else ADAM_RATE):
            return False
        first, half, last = losses[0], losses[len(losses) // 2], losses[-1]
        is_steady = all(after <= before for before, after in pairwise(losses))
        return is_steady and 0.3 * first < last < 0.99 * first and half - last > (first - last) / 10

    def _lengthen(self) -> NextSettings:
        name = "train.steps" if self.settings.get("train.steps") else "train.epochs"
        settings = {name: LONGER * self.settings[name]}
        if self.optimizer is not None and self.settings.get("optim.schedule") == "step":
            settings["optim.milestones"] = [LONGER * at for at in self.settings["optim.milestones"]]
        return settings


def _round(value: float) -> float:
    return float(f"{value:.2g}")


def diagnose_curves(
    curves: LearningCurves, settings: Mapping[str, Any], *, has_schedule: bool
) -> Diagnosis | None:
    """Return what limits a finished run, or None if its curves do not show it.

    Args:
        settings: The run's settings by dotted name.
        has_schedule: Whether `[optim]` applies, and not a module's `configure_optimizers`.
    """
    if settings.get("privacy.clip"):  # another run would spend the privacy budget again
        return None
    run = _Run(curves, settings, has_schedule=has_schedule)
    if not run.is_readable:
        return None
    return run.find_divergence() or run.find_overfitting() or run.find_underfitting()
