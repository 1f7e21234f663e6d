"""Rules about the data of a run: results that are too good to be true."""

from __future__ import annotations

from collections.abc import Sequence

from mpidl.report.advice.leaks import find_leaks
from mpidl.report.advice.overlap import find_overlap
from mpidl.report.advice.rule import Advice, Rule
from mpidl.report.facts import RunFacts


def tests_known_samples(facts: RunFacts) -> Advice | None:
    """Report validation or test samples that are also training samples."""
    for split in ("test", "validation"):
        if share := find_overlap(facts, split):
            return Advice(
                f"about {100 * share:.0f} % of the {split} data are also in the training data: the "
                f"{split} results are too good",
                "divide the raw data once, by 'mpidl shard --split 0.9,0.1', and remove repeated "
                "samples before",
            )
    return None


def knows_the_label(facts: RunFacts) -> Advice | None:
    """A label that lies among the features."""
    leaks = find_leaks(facts)
    if not leaks:
        return None
    return Advice(
        f"{leaks[0]} tells the label nearly alone: a model learns nothing else then",
        f"if it is not known when predictions are made, shard again with --read '{leaks[0]}=drop'",
    )


def is_always_right(facts: RunFacts) -> Advice | None:
    """No mistakes on many samples."""
    best, tests = facts.best or {}, facts.of_kind("evaluation", "loss")
    if best.get("accuracy", 0) < 0.999 or not tests or best.get("samples", 0) < 100:
        return None
    return Advice(
        f"{100 * best['accuracy']:.2f} % of the {facts.split} data are right, which is rarely true",
        f"look for {facts.split} samples among the training data, and for features that are made "
        "from the label ('mpidl look')",
    )


DATA_RULES: Sequence[Rule] = (tests_known_samples, knows_the_label, is_always_right)
