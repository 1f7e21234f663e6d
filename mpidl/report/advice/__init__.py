"""Rules that detect problems in a run and recommend a change of settings.

The rules cover crashes, data leakage, the learning curves and performance.
`docs/how-to/not-learning.md` describes the same symptoms and causes.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.checkpoint.origin import TENSOR_CORES
from mpidl.data import Reader
from mpidl.data.custom.names import names_dataset
from mpidl.data.schema.field import Field
from mpidl.data.schema.manifest import Manifest
from mpidl.data.schema.plan import OPEN, ReadingPlan
from mpidl.data.schema.ranges import spread_ranges
from mpidl.errors import MpidlError
from mpidl.fault.flight import SAMPLE
from mpidl.modeling.history.copies import LEAST, estimate_copies
from mpidl.report.comparison import list_likely_causes
from mpidl.report.facts import STEP, Rank, RunFacts


class Advice(NamedTuple):
    """A detected problem and its fix.

    Attributes:
        what: The symptom, with the measured value.
        remedy: The recommended action, with the name of the setting.
    """

    what: str
    remedy: str


Rule = Callable[[RunFacts], Advice | None]


SAMPLES = 2000  # samples inspected for target leakage
PIECES = 20  # contiguous ranges from which those samples are read
COLUMNS = 4096  # wider features are not treated as tabular
FEWEST = 50  # samples below which a feature may fit the label by chance
KNOWN, KNOWN_CLASS = 0.98, 0.95  # results of `explain` above which a feature counts as a leak


def find_leaks(facts: RunFacts) -> list[str]:
    """Return the names of features that almost determine the label, strongest first.

    The list is empty if the data are not tabular or cannot be read.
    """
    manifest, place = facts.data.get("data.train"), facts.settings.get("data.train")
    if manifest is None or not isinstance(place, str):
        return []
    try:
        return _leaking_columns(manifest, Path(place))
    except (MpidlError, OSError):
        return []


def _leaking_columns(manifest: Manifest, folder: Path) -> list[str]:
    labels = [name for name, spec in manifest.fields.items() if spec.role == "label"]
    tables = {
        name: spec
        for name, spec in manifest.fields.items()
        if spec.role == "feature" and len(spec.shape) == 1 and spec.shape[0] <= COLUMNS
        if not spec.ragged
    }
    if len(labels) != 1 or not tables or manifest.samples < FEWEST:
        return []
    label = manifest.fields[labels[0]]
    if label.shape not in ((), (1,)) or label.ragged:
        return []
    reader = Reader(folder, verify=False, fields=[*tables, *labels])
    arrays = reader.read(spread_ranges(manifest.samples, SAMPLES, PIECES))
    targets, is_class = arrays[labels[0]].reshape(-1), label.classes is not None
    shares: dict[str, float] = {}
    for name, spec in tables.items():
        columns = _file_columns(name, spec, arrays[name], manifest.plan or OPEN)
        x = np.stack([*columns.values()], axis=1)
        shares |= zip(columns, explain(x, targets, is_class=is_class), strict=True)
    leaks = [name for name, share in shares.items() if share > (KNOWN_CLASS if is_class else KNOWN)]
    return sorted(leaks, key=lambda name: -shares[name])


def _file_columns(
    name: str, field: Field, x: NDArray[Any], plan: ReadingPlan
) -> dict[str, NDArray[Any]]:
    """Return the values of each column by name, with one code for a categorical column."""
    owners = {f"{n}={word}": n for n, column in plan.columns.items() for word in column.words}
    columns: dict[str, NDArray[Any]] = {}
    for place, column in enumerate(field.columns or [f"{name}[{n}]" for n in range(x.shape[1])]):
        if owner := owners.get(column) or (not plan.columns and column.rpartition("=")[0]):
            columns[owner] = columns.get(owner, 0) + (place + 1) * x[:, place]
        else:
            columns[column] = x[:, place]
    return columns


def explain(x: NDArray[Any], label: NDArray[Any], *, is_class: bool) -> list[float]:
    """Return how well each feature alone predicts the label, from 0 (not at all) to 1.

    Each label is compared with the label of its neighbor in the order of the feature, which finds
    nonlinear relations too.

    Args:
        x: Features, shape (n, columns).
        label: Class indices or continuous targets, shape (n,).
        is_class: Whether `label` holds class indices.
    """
    rows = np.random.default_rng(0).permutation(len(label))  # the file may be sorted by label
    rows = rows[~np.isnan(label[rows])]
    x = np.nan_to_num(x[rows].astype(np.float64), nan=-np.inf)
    _, ranks, counts = np.unique(label[rows], return_inverse=True, return_counts=True)
    if len(rows) - counts.max(initial=0) < LEAST or (is_class and len(counts) > len(rows) // 5):
        return [0.0] * x.shape[1]
    by_chance = 1 - np.sum((counts / len(rows)) ** 2) if is_class else 2 * ranks.var()
    shares = []
    for column in x.T:
        order = np.argsort(column, kind="stable")
        is_tied = column[order][1:] == column[order][:-1]
        # A repeated value, such as a category, is compared only with itself.
        touches_tie = np.r_[False, is_tied[:-1]] | np.r_[is_tied[1:], False]
        steps = np.diff(ranks[order])[is_tied | ~touches_tie]
        borders = min(len(counts) - 1, int(np.sum(~is_tied)))  # between intervals of classes
        error = np.count_nonzero(steps) - borders if is_class else np.sum(steps**2.0)
        shares.append(float(np.clip(1 - error / (by_chance * len(steps)), 0, 1)))
    return shares


def find_overlap(facts: RunFacts, split: str = "test") -> float:
    """Estimate the fraction of the validation or test samples that are also training samples."""
    train, place = facts.data.get("data.train"), facts.settings.get("data.train")
    test, other = facts.data.get(f"data.{split}"), facts.settings.get(f"data.{split}")
    if train is None or test is None or not (isinstance(place, str) and isinstance(other, str)):
        return 0.0
    return estimate_copies(Path(place), Path(other))


def tests_known_samples(facts: RunFacts) -> Advice | None:
    """Report validation or test samples that are also training samples."""
    for split in ("test", "validation"):
        if share := find_overlap(facts, split):
            return Advice(
                f"about {100 * share:.0f} % of the {split} data are also in the training data: the "
                f"{split} results are too optimistic",
                "remove duplicate samples, then split the raw data once with "
                "'mpidl shard --split 0.9,0.1'",
            )
    return None


def knows_the_label(facts: RunFacts) -> Advice | None:
    """Report target leakage: a feature that almost determines the label."""
    leaks = find_leaks(facts)
    if not leaks:
        return None
    from mpidl.data.schema.plan_options import write_option

    return Advice(
        f"possible target leakage: the feature {leaks[0]} alone almost determines the label",
        "if it is unavailable at prediction time, shard again with "
        + write_option("--read", leaks[0], "drop"),
    )


def is_always_right(facts: RunFacts) -> Advice | None:
    """Report a suspiciously perfect accuracy."""
    best, tests = facts.best or {}, facts.of_kind("evaluation", "loss")
    if best.get("accuracy", 0) < 0.999 or not tests or best.get("samples", 0) < 100:
        return None
    return Advice(
        f"a {facts.split} accuracy of {100 * best['accuracy']:.2f} % is suspiciously high",
        f"look for {facts.split} samples among the training data, and for features derived "
        "from the label ('mpidl look')",
    )


DATA_RULES: Sequence[Rule] = (tests_known_samples, knows_the_label, is_always_right)


STRETCHES = 24  # the loss curve is smoothed by averaging over this many equal windows
FEW = 8  # minimum number of windows to judge a trend
SUSTAINED_RISE, SUDDEN_RISE = 4, 16  # in units of the noise: about 1 % false alarms
FEW_CLASSES = 10  # more numbered classes may be a quantity
LEAST_TESTED = 100  # minimum number of evaluated samples for reliable metrics


def loses_to_baseline(facts: RunFacts) -> Advice | None:
    """Report a model that loses to a baseline, or only ties a naive one."""
    if facts.comparison is None or not facts.comparison.has_failed:
        return None
    return Advice(facts.comparison.describe(), list_likely_causes(facts.last_step, _rate(facts)))


def diverges(facts: RunFacts) -> Advice | None:
    """Report a training loss that is not finite or ends far above its minimum."""
    warmup = "a warmup" if facts.has_module_optimizers else "optim.warmup_epochs"
    rate = f"lower {_rate(facts)}, or add {warmup}"
    if "loss is not finite" in facts.reason:
        return Advice("training diverged: the loss became infinite or NaN", rate)
    losses = smooth_losses(facts)
    if len(losses) < FEW:
        return None
    first, least, last = losses[0], min(losses), losses[-1]
    if not (last > 0 and (last > 1.5 * least and last > least + 0.3 * abs(first - least))):
        return None
    if not _rises_beyond_noise(losses):
        return None
    return Advice(
        f"the training loss rises: {last:.3g} at the end, up from a minimum of {least:.3g}",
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
    """Report a model that predicts a single class and has a chance-level loss."""
    tests, losses = facts.of_kind("evaluation", "accuracy", "macro_f1"), smooth_losses(facts)
    classes = facts.classes
    if not tests or not losses or classes < 2 or losses[-1] < 0.8 * math.log(classes):
        return None
    accuracy, macro_f1 = tests[-1]["accuracy"], tests[-1]["macro_f1"]
    # The always-predicted class has precision = accuracy and recall = 1; all others have F1 = 0.
    if macro_f1 > 1.25 * 2 * accuracy / (1 + accuracy) / classes:
        return None
    return Advice(
        f"the model has collapsed: it almost always predicts the same one of {classes} classes "
        f"(accuracy {100 * accuracy:.0f} %, training loss {losses[-1]:.3g}, chance level "
        f"{math.log(classes):.3g})",
        f"lower {_rate(facts)} by a factor of 10, repeatedly if needed",
    )


def learns_nothing(facts: RunFacts) -> Advice | None:
    """Report a training loss that does not decrease."""
    losses = smooth_losses(facts)
    if len(losses) < 20 or facts.is_custom or min(losses) < losses[0] - 0.03 * abs(losses[0]):
        return None
    return Advice(
        f"the training loss has not decreased from its initial value of {losses[0]:.3g}",
        f"raise {_rate(facts)} tenfold; inspect the labels with 'mpidl look'; check that the "
        "model can overfit 100 samples",
    )


def learns_slowly(facts: RunFacts) -> Advice | None:
    """Report a training loss that falls by less than 30 %, and almost linearly."""
    losses = smooth_losses(facts)
    if len(losses) < 20 or facts.is_custom:  # the scale of a custom loss is unknown
        return None
    first, early, last = losses[0], losses[len(losses) // 4], losses[-1]
    if last < 0.7 * first or early - last < 0.4 * (first - last):
        return None
    return Advice(
        f"the training loss falls slowly and steadily, from {first:.3g} to {last:.3g}",
        f"raise {_rate(facts)} tenfold; if the loss then jumps, train longer instead "
        f"(train.epochs, now {facts.settings.get('train.epochs')})",
    )


def learns_by_heart(facts: RunFacts) -> Advice | None:
    """Report a falling training loss with chance-level validation results."""
    losses, classes = smooth_losses(facts), facts.classes
    tests = facts.of_kind("evaluation", "loss")
    if facts.is_custom or len(losses) < FEW or not tests:
        return None
    if tests[-1].get("samples", 0) < LEAST_TESTED or losses[-1] > 0.93 * losses[0]:
        return None
    accuracy = max(test.get("accuracy", 1.0) for test in tests)
    explained = max(test.get("r2", 1.0) for test in tests)
    if classes > 1 and accuracy < 1.5 / classes and tests[-1]["loss"] > 0.97 * math.log(classes):
        seen = f"{facts.split} accuracy is {100 * accuracy:.0f} % (chance for {classes} classes)"
    elif explained < 0.02:
        seen = f"the {facts.split} R2 is only {explained:.2f}"
    else:
        return None
    return Advice(
        f"the training loss falls, but {seen}: the labels may be misaligned with the samples, or "
        f"the {facts.split} data may come from another distribution",
        "inspect both datasets with 'mpidl look DATA --picture p.png', and shard again with "
        "samples and labels in the same order",
    )


def misses_classes(facts: RunFacts) -> Advice | None:
    """Report class imbalance: a high accuracy with a low macro F1."""
    best = facts.best or {}
    accuracy, macro_f1 = best.get("accuracy", 0.0), best.get("macro_f1", 1.0)
    if macro_f1 > 0.6 * accuracy or best.get("samples", 0) < LEAST_TESTED:
        return None
    remedy = 'sample all classes equally often (data.balance = "classes")'
    if facts.classes > FEW_CLASSES and all(map(str.isdigit, facts.class_names(facts.classes))):
        remedy = f"if the labels are counts or amounts, shard with --real-labels; else {remedy}"
    return Advice(
        f"class imbalance: {facts.split} accuracy is {100 * accuracy:.0f} %, but rare classes are "
        f"mostly missed (macro F1 {macro_f1:.2f})",
        remedy,
    )


def overfits(facts: RunFacts) -> Advice | None:
    """Report a validation loss that has risen by at least 10 % from its minimum."""
    tests = facts.of_kind("evaluation", "loss")
    if len(tests) < 4:
        return None
    best = min(range(len(tests)), key=lambda index: tests[index]["loss"])
    if best > len(tests) - 3 or tests[-1]["loss"] < 1.1 * tests[best]["loss"]:
        return None
    return Advice(
        f"overfitting: the {facts.split} loss was lowest at evaluation {best + 1} of {len(tests)} "
        "and has risen since",
        "use early stopping (train.patience = 3), or add more data or regularization"
        + ("" if facts.is_custom else " ([augment], optim.weight_decay)"),
    )


def smooth_losses(facts: RunFacts) -> list[float]:
    """Return the training loss curve, averaged over up to `STRETCHES` equal ranges of steps."""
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


SLOW = 1.2  # a straggler needs at least this multiple of the median compute time
MANY_EPOCHS = 5  # beyond this, the read time of the first epoch is negligible
LEAST_STEPS, LEAST_SECONDS = 50, 60.0  # minimum length of a job for reliable timings


def crashed(facts: RunFacts) -> Advice | None:
    """Report that the latest job failed or was killed."""
    if facts.how in ("finished", "stopped", "running", "unknown"):
        return None
    what = facts.reason or "the latest job was killed, or crashed without an error message"
    return Advice(
        f"the run did not finish: {what}", f"run 'mpidl why {facts.folder}' for a diagnosis"
    )


def slow_rank(facts: RunFacts) -> Advice | None:
    """Report a straggler: a rank that computes longer than the others in each step."""
    workers = [rank for rank in facts.ranks if rank.computing]  # not parameter servers
    if len(workers) < 2 or facts.steps < LEAST_STEPS:
        return None
    middle = statistics.median_low(rank.computing for rank in workers)
    slowest: Rank = max(facts.ranks, key=lambda rank: rank.computing)
    lost = slowest.computing - middle
    if slowest.computing < SLOW * middle or lost < 0.05 * facts.steps * facts.step_seconds():
        return None
    if facts.is_script and lost < 3 * math.sqrt(SAMPLE * (slowest.computing + middle)):
        return None  # within the error of sampling
    more = 100 * (slowest.computing / middle - 1)
    return Advice(
        f"rank {slowest.number} on {slowest.node} is a straggler: it computes {more:.0f} % longer "
        "than the median rank",
        'give it fewer samples (train.shares = "measured"), or exclude the node '
        "('mpidl doctor' compares nodes)",
    )


def starves(facts: RunFacts) -> Advice | None:
    """Report that data loading is a bottleneck."""
    share = _step_fraction(facts, "read")
    if share < 0.1 or facts.steps < LEAST_STEPS:
        return None
    remedies = [*_faster_reading(facts)]
    if not remedies:
        return None
    return Advice(f"data loading takes {100 * share:.0f} % of a step", ", or ".join(remedies))


def _faster_reading(facts: RunFacts) -> Iterator[str]:
    """Yield ways to speed up data loading, most effective first."""
    if names_dataset(facts.settings.get("data.train")):
        workers = facts.settings.get("data.workers")
        more = 2 * workers if type(workers) is int else 2
        yield f"use more loader processes (data.workers = {more})"
        yield "store the dataset with 'mpidl shard'"
        return
    manifests = [manifest for name, manifest in facts.data.items() if name.startswith("data.train")]
    whole = sum(manifest.samples * manifest.sample_bytes for manifest in manifests)
    stored = sum(shard.bytes for manifest in manifests for shard in manifest.shards)
    window = int(facts.settings.get("data.window_bytes", 1 << 30))
    if not manifests:
        yield f"increase the read-ahead (data.window_bytes = {2 * window})"
    elif whole <= window and len(facts.of_kind("evaluation", "loss")) > MANY_EPOCHS:
        return  # the data fit in memory and were read only in the first epoch
    if stored < 0.95 * whole:
        yield "shard the data again without --compress: decompression slows down training"
    if whole > window:
        yield (
            f"hold all data in memory (data.window_bytes = {whole}, shared by all ranks), since "
            "they are read again in each epoch"
        )
    if not facts.settings.get("stage.folder"):
        yield 'stage the data on node-local disks (stage.folder = "$TMPDIR")'


def exchanges(facts: RunFacts) -> Advice | None:
    """Report slow gradient synchronization that is not caused by a straggler."""
    share = _step_fraction(facts, "reduce")
    if share < 0.25 or slow_rank(facts) is not None or len(facts.ranks) < 2:
        return None
    batch, others = facts.settings.get("train.global_batch", 0), ""
    if not facts.has_module_optimizers:
        others = ', compress gradients (sync.compression = "int8"), or synchronize less often '
        others += '(sync.strategy = "local_sgd")'
    return Advice(
        f"gradient synchronization takes {100 * share:.0f} % of a step",
        f"increase the batch size (train.global_batch = {2 * int(batch)}){others}",
    )


def saves_often(facts: RunFacts) -> Advice | None:
    """Report that writing checkpoints takes much of the time."""
    share = facts.share("checkpoint")
    if share < 0.05 or sum(facts.ranks[0].seconds.values()) < LEAST_SECONDS:
        return None
    return Advice(
        f"checkpoints take {100 * share:.0f} % of the time",
        "save less often (checkpoint.every_minutes, every_steps); set checkpoint.failure_hours "
        "to have the run log the optimal interval",
    )


def repeats(facts: RunFacts) -> Advice | None:
    """Report steps that were repeated because jobs ended between checkpoints."""
    steps = sum(repeat.steps for repeat in facts.repeats)
    if steps < 0.02 * max(facts.last_step, 1) or not steps:
        return None
    return Advice(
        f"{steps:,} steps were repeated because jobs ended between checkpoints",
        "save more often (checkpoint.every_minutes), or keep the latest state in node memory "
        "(checkpoint.memory_steps)",
    )


def idle_tensor_cores(facts: RunFacts) -> Advice | None:
    """Report a run that computes in float32 on a GPU with tensor cores."""
    origins = facts.meta.origins if facts.meta is not None else ()
    precision = origins[-1].environment.get(TENSOR_CORES) if origins else None
    if not precision or facts.settings.get("train.precision", "float32") != "float32":
        return None
    remedy = f'use mixed precision (train.precision = "{precision}")'
    if precision == "bfloat16" and not facts.settings.get("backend.tf32"):
        remedy += ", or TF32 matmuls (backend.tf32 = true)"
    return Advice("float32 leaves the tensor cores of the GPU mostly idle", remedy)


def _step_fraction(facts: RunFacts, part: str) -> float:
    """Return the fraction of the step time that is spent in a phase."""
    total = sum(facts.share(phase) for phase in STEP)
    return facts.share(part) / total if total else 0.0


COST_RULES: Sequence[Rule] = (
    slow_rank,
    starves,
    exchanges,
    saves_often,
    repeats,
    idle_tensor_cores,
)


# Correctness comes before performance. Only the first match of each group is reported, because
# the later rules of a group would describe symptoms of the same cause.
GROUPS: Sequence[Sequence[Rule]] = (
    (crashed,),
    (loses_to_baseline,),
    DATA_RULES,
    LEARNING_RULES,
    *((rule,) for rule in COST_RULES),
)


# The rules that apply to a script, with remedies that name no settings; "" keeps the rule's remedy
SCRIPT_RULES: Sequence[tuple[Rule, str]] = (
    (crashed, ""),
    (diverges, "lower the learning rate, add a warmup, or clip the gradients"),
    (overfits, "stop earlier, or add more data or regularization"),
    (slow_rank, "look for work that only this rank does, or exclude its node"),
    (starves, "give the DataLoader more workers, or copy the data to node-local disks"),
    (saves_often, "save less often"),
    (repeats, "save checkpoints more often"),
)


def advise(facts: RunFacts) -> list[Advice]:
    """Return the advice for a run, most important first."""
    if facts.is_script:
        found = ((rule(facts), remedy) for rule, remedy in SCRIPT_RULES)
        return [Advice(tip.what, remedy or tip.remedy) for tip, remedy in found if tip]
    matches = (next(filter(None, (rule(facts) for rule in group)), None) for group in GROUPS)
    return [advice for advice in matches if advice is not None]
