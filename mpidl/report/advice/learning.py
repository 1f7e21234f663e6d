"""Rules about what a run has learned, from its losses and metrics.

`docs/how-to/not-learning.md` says the same in words: what is seen, and the likely cause.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence
from itertools import pairwise

from mpidl.report.advice.rule import Advice, Rule
from mpidl.report.facts import RunFacts

STRETCHES = 24  # of equal length, whose means say how the loss goes
FEW = 8  # stretches that say too little
SUSTAINED_RISE, SUDDEN_RISE = 4, 16  # in units of the noise: about 1 % false alarms
LEAST_TESTED = 100  # samples of the test data, below which metrics say little


def diverges(facts: RunFacts) -> Advice | None:
    """The training loss ends far above its best, or is no number any more."""
    warmup = "a warmup" if facts.has_module_optimizers else "optim.warmup_epochs"
    rate = f"lower {_rate(facts)}, or add {warmup}"
    if "loss is not finite" in facts.reason:
        return Advice("the loss became infinite: steps are too long", rate)
    losses = smooth_losses(facts)
    if len(losses) < FEW:
        return None
    first, least, last = losses[0], min(losses), losses[-1]
    if not (last > 0 and (last > 1.5 * least and last > least + 0.3 * abs(first - least))):
        return None
    if not _rises_beyond_noise(losses):
        return None
    return Advice(
        f"the training loss rises: {last:.3g} at the end, {least:.3g} at its best",
        f"{rate}, or optim.clip_norm",
    )


def _rises_beyond_noise(losses: Sequence[float]) -> bool:
    """Check whether the final losses exceed the minimum by more than batch noise explains."""
    # Second differences remove the trend, and their median ignores a jump
    steps = [after - before for before, after in pairwise(losses)]
    noise = statistics.median(abs(after - before) for before, after in pairwise(steps))
    least = min(losses)
    sustained = statistics.median(losses[-3:]) - least > SUSTAINED_RISE * noise
    return sustained or losses[-1] - least > SUDDEN_RISE * noise


def predicts_one_class(facts: RunFacts) -> Advice | None:
    """All predictions are one class, and the loss is that of a guess."""
    tests, losses = facts.of_kind("evaluation", "accuracy", "macro_f1"), smooth_losses(facts)
    classes = facts.classes
    if not tests or not losses or classes < 2 or losses[-1] < 0.8 * math.log(classes):
        return None
    right, each = tests[-1]["accuracy"], tests[-1]["macro_f1"]
    # of the class that is always predicted the precision is the accuracy, and the recall is 1
    if each > 1.25 * 2 * right / (1 + right) / classes:
        return None
    return Advice(
        f"the model has collapsed: nearly all its predictions are one of {classes} classes "
        f"({100 * right:.0f} % right, training loss {losses[-1]:.3g}, a guess has "
        f"{math.log(classes):.3g})",
        f"lower {_rate(facts)} to a tenth, and again if that is not enough",
    )


def learns_nothing(facts: RunFacts) -> Advice | None:
    """The training loss is at the end what it was at the beginning."""
    losses = smooth_losses(facts)
    if len(losses) < 20 or facts.is_custom or min(losses) < losses[0] - 0.03 * abs(losses[0]):
        return None
    return Advice(
        f"the training loss stays where it began, at {losses[0]:.3g}",
        f"raise {_rate(facts)} tenfold; look at the labels with 'mpidl look'; try to learn 100 "
        "samples by heart",
    )


def learns_slowly(facts: RunFacts) -> Advice | None:
    """After a quarter of the steps most is still to be learned, and at the end much is left."""
    losses = smooth_losses(facts)
    if len(losses) < 20 or facts.is_custom:  # the scale of a custom loss is unknown
        return None
    first, early, last = losses[0], losses[len(losses) // 4], losses[-1]
    if last < 0.7 * first or early - last < 0.4 * (first - last):
        return None
    return Advice(
        f"the training loss falls slowly and evenly, from {first:.3g} to {last:.3g}",
        f"raise {_rate(facts)} tenfold; if the loss then jumps, train longer instead "
        f"(train.epochs, now {facts.settings.get('train.epochs')})",
    )


def learns_by_heart(facts: RunFacts) -> Advice | None:
    """The training data are learned, and of the test data no more is right than by guessing."""
    losses, classes = smooth_losses(facts), facts.classes
    tests = facts.of_kind("evaluation", "loss")
    if (
        facts.is_custom
        or len(losses) < FEW
        or not tests
        or tests[-1].get("samples", 0) < LEAST_TESTED
    ):
        return None
    if losses[-1] > 0.93 * losses[0]:
        return None
    right = max(one.get("accuracy", 1.0) for one in tests)
    explained = max(one.get("r2", 1.0) for one in tests)
    if classes > 1 and right < 1.5 / classes and tests[-1]["loss"] > 0.97 * math.log(classes):
        seen = (
            f"{100 * right:.0f} % of the {facts.split} data are right, as by guessing {classes} "
            "classes"
        )
    elif explained < 0.02:
        seen = f"nothing of the {facts.split} data is explained (R2 {explained:.2f})"
    else:
        return None
    return Advice(
        f"the training loss falls, but {seen}: labels do not belong to their samples, or the "
        f"{facts.split} data are of another kind",
        "look at both with 'mpidl look DATA --picture p.png', and shard again with samples and "
        "labels in the same order",
    )


def misses_classes(facts: RunFacts) -> Advice | None:
    """Most samples are right, but few of the rare classes."""
    best = facts.best or {}
    right, each = best.get("accuracy", 0.0), best.get("macro_f1", 1.0)
    if each > 0.6 * right or best.get("samples", 0) < LEAST_TESTED:
        return None
    return Advice(
        f"{100 * right:.0f} % of the {facts.split} data are right, but rare classes are hardly "
        f"found (macro F1 {each:.2f})",
        'draw all classes equally often (data.balance = "classes")',
    )


def overfits(facts: RunFacts) -> Advice | None:
    """The test loss has risen since its best, while the training loss has fallen."""
    tests = facts.of_kind("evaluation", "loss")
    if len(tests) < 4:
        return None
    best = min(range(len(tests)), key=lambda index: tests[index]["loss"])
    if best > len(tests) - 3 or tests[-1]["loss"] < 1.1 * tests[best]["loss"]:
        return None
    return Advice(
        f"the {facts.split} loss is lowest after evaluation {best + 1} of {len(tests)}, and rises "
        "since",
        "stop earlier (train.patience = 3), or add "
        + (
            "regularization or data" if facts.is_custom else "[augment], optim.weight_decay or data"
        ),
    )


def smooth_losses(facts: RunFacts) -> list[float]:
    """Means of the training loss over up to `STRETCHES` stretches of equal length."""
    if "phase0_loss" in facts.terms:  # the losses of several optimizers may oppose each other
        return []
    values = [record["loss"] for record in facts.of_kind("step", "loss")]
    count = min(STRETCHES, len(values))
    edges = [number * len(values) // count for number in range(count + 1)] if count else []
    return [statistics.fmean(values[start:stop]) for start, stop in pairwise(edges)]


def _rate(facts: RunFacts) -> str:
    if facts.has_module_optimizers:
        return "the learning rate in configure_optimizers"
    return f"optim.lr ({facts.settings.get('optim.lr')})"


LEARNING_RULES: Sequence[Rule] = (
    *(diverges, predicts_one_class, learns_nothing, learns_by_heart, learns_slowly),
    *(misses_classes, overfits),
)
