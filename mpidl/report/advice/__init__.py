"""What to change in a run, and by which setting: rules over its facts."""

from __future__ import annotations

import hashlib
import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data import Reader
from mpidl.data.custom.names import names_dataset
from mpidl.data.schema.manifest import Manifest
from mpidl.errors import MpidlError
from mpidl.report.facts import STEP, Rank, RunFacts


class Advice(NamedTuple):
    """Something that is worth a change.

    Attributes:
        what: What is seen, with its figure.
        remedy: What to do, with the name of the setting.
    """

    what: str
    remedy: str


Rule = Callable[[RunFacts], Advice | None]


SAMPLES = 2000  # that are looked at
PIECES = 20  # of them
COLUMNS = 4096  # of a feature, beyond which it is no table
KNOWN = 0.98  # the share of the label's variance that a feature explains


def find_leaks(facts: RunFacts) -> list[str]:
    """Names of features that explain nearly all of the label, the clearest first.

    Nothing where the data are no table, or cannot be read from here.
    """
    manifest, place = facts.data.get("data.train"), facts.settings.get("data.train")
    if manifest is None or not isinstance(place, str):
        return []
    try:
        return _look(manifest, Path(place))
    except (MpidlError, OSError):
        return []


def _look(manifest: Manifest, folder: Path) -> list[str]:
    labels = [name for name, one in manifest.fields.items() if one.role == "label"]
    tables = {
        name: one
        for name, one in manifest.fields.items()
        if one.role == "feature" and len(one.shape) == 1 and one.shape[0] <= COLUMNS
        if not one.ragged
    }
    if len(labels) != 1 or not tables or manifest.samples < 50:
        return []
    label = manifest.fields[labels[0]]
    if label.shape not in ((), (1,)) or label.ragged:
        return []
    reader = Reader(folder, verify=False, fields=[*tables, *labels])
    arrays = reader.read(spread(manifest.samples, SAMPLES))
    wanted = arrays[labels[0]].reshape(-1)
    found = []
    for name, one in tables.items():
        shares = explain(arrays[name], wanted, is_class=label.classes is not None)
        names = one.columns or [f"{name}[{column}]" for column in range(len(shares))]
        found += [
            (share, each) for share, each in zip(shares, names, strict=False) if share > KNOWN
        ]
    return [name for _, name in sorted(found, key=lambda one: -one[0])]


def spread(samples: int, most: int) -> list[tuple[int, int]]:
    """Up to so many samples, as pieces from all over a data set."""
    if samples <= most:
        return [(0, samples)]
    starts = np.linspace(0, samples - most // PIECES, PIECES).astype(int)
    return [(int(start), int(start) + most // PIECES) for start in starts]


def explain(x: NDArray[Any], label: NDArray[Any], *, is_class: bool) -> list[float]:
    """The share of variance that each feature and the label have in common, 0 to 1.

    Args:
        x: Features (n, columns).
        label: (n,) numbers of classes, or amounts.
        is_class: Which of the two.
    """
    x = np.asarray(x, np.float64)
    x = x - np.nanmean(x, axis=0)
    total = np.nansum(x * x, axis=0)
    if not is_class:
        y = np.asarray(label, np.float64)
        y = y - np.nanmean(y)
        common = np.nansum(x * y[:, None], axis=0) ** 2
        whole = total * np.nansum(y * y)
        return [
            float(v) for v in np.divide(common, whole, out=np.zeros(len(total)), where=whole > 0)
        ]
    between = np.zeros(x.shape[1])
    classes, places = np.unique(label, return_inverse=True)
    if len(classes) < 2 or len(classes) > len(label) // 5:
        return [0.0] * x.shape[1]
    for number in range(len(classes)):
        own = x[places == number]
        between += len(own) * np.nanmean(own, axis=0) ** 2
    return [float(v) for v in np.divide(between, total, out=np.zeros(len(total)), where=total > 0)]


MOST_BYTES = 16 << 20  # that are read of each data set
MOST_SAMPLES = 10_000
LEAST = 5  # samples that must be found in both


def find_overlap(facts: RunFacts, split: str = "test") -> float:
    """Estimate the fraction of a held-out split that is also in the training data.

    Found in some samples of both. 0 where they cannot be read from here, and where samples repeat
    within the training data as often: few values make equal samples.
    """
    names = "data.train", f"data.{split}"
    pairs = [(facts.data.get(name), facts.settings.get(name)) for name in names]
    (train, place), (test, other) = pairs
    if train is None or test is None or not (isinstance(place, str) and isinstance(other, str)):
        return 0.0
    try:
        known, asked = _digests(train, Path(place)), _digests(test, Path(other))
    except (MpidlError, OSError):
        return 0.0
    seen = set(known)
    found = sum(one in seen for one in asked)
    if found < LEAST:
        return 0.0
    repeated = 1 - len(seen) / len(known)
    share = found / len(asked)
    whole = min(1.0, share * train.samples / len(known))
    return whole if repeated < 0.5 * share and whole > 0.01 else 0.0


def _digests(manifest: Manifest, folder: Path) -> list[bytes]:
    """Of the features of samples from all over a data set."""
    names = [name for name, one in manifest.fields.items() if one.role == "feature"]
    size = sum(manifest.fields[name].sample_bytes for name in names)
    most = min(MOST_SAMPLES, MOST_BYTES // max(size, 1))
    if not names or most < LEAST or manifest.samples < LEAST:
        return [b""]
    arrays = Reader(folder, verify=False, fields=names).read(spread(manifest.samples, most))
    return [
        hashlib.blake2b(b"".join(value.tobytes() for value in sample)).digest()
        for sample in zip(*arrays.values(), strict=True)
    ]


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


SLOW = 1.2  # times as long as the middle rank: ranks of one kind differ by less
MANY_EPOCHS = 5  # after which the first one says little of the time of all
LEAST_STEPS, LEAST_SECONDS = 50, 60.0  # of a job, before its times say anything


def crashed(facts: RunFacts) -> Advice | None:
    """The newest job ended by an error, or was killed."""
    if facts.how in ("finished", "stopped", "running", "unknown"):
        return None
    what = facts.reason or "the newest job has ended without a word"
    return Advice(f"the run did not finish: {what}", f"see what 'mpidl why {facts.folder}' says")


def slow_rank(facts: RunFacts) -> Advice | None:
    """One rank computes longer than the others, which wait for it in each step."""
    workers = [rank for rank in facts.ranks if rank.computing]  # not parameter servers
    if len(workers) < 2 or facts.steps < LEAST_STEPS:
        return None
    middle = statistics.median_low(rank.computing for rank in workers)
    slowest: Rank = max(facts.ranks, key=lambda rank: rank.computing)
    lost = slowest.computing - middle
    if slowest.computing < SLOW * middle or lost < 0.05 * facts.steps * facts.step_seconds():
        return None
    more = 100 * (slowest.computing / middle - 1)
    return Advice(
        f"rank {slowest.number} on {slowest.node} computes {more:.0f} % longer than the others, "
        "which wait for it",
        'give it fewer samples (train.shares = "measured"), or leave the node out '
        "('mpidl doctor' compares them)",
    )


def starves(facts: RunFacts) -> Advice | None:
    """Ranks wait for data."""
    share = _of_steps(facts, "read")
    if share < 0.1 or facts.steps < LEAST_STEPS:
        return None
    remedies = [*_faster_reading(facts)]
    if not remedies:
        return None
    return Advice(f"ranks wait for data in {100 * share:.0f} % of a step", ", or ".join(remedies))


def _faster_reading(facts: RunFacts) -> Iterator[str]:
    """What would help with these data, the surest first; nothing where disks are not the reason."""
    if names_dataset(facts.settings.get("data.train")):
        workers = facts.settings.get("data.workers")
        more = 2 * workers if type(workers) is int else 2
        yield f"read in more processes (data.workers = {more})"
        yield "store the dataset with 'mpidl shard'"
        return
    sets = [one for name, one in facts.data.items() if name.startswith("data.train")]
    whole = sum(one.samples * one.sample_bytes for one in sets)
    stored = sum(shard.bytes for one in sets for shard in one.shards)
    window = int(facts.settings.get("data.window_bytes", 1 << 30))
    if not sets:
        yield f"read more ahead (data.window_bytes = {2 * window})"
    elif whole <= window and len(facts.of_kind("evaluation", "loss")) > MANY_EPOCHS:
        return  # they were read once, in the first epoch
    if stored < 0.95 * whole:
        yield "shard the data again without --compress: ranks unpack them while they train"
    if whole > window:
        yield (
            f"hold all data in memory (data.window_bytes = {whole}, shared by all ranks), since "
            "they are read again in each epoch"
        )
    if not facts.settings.get("stage.folder"):
        yield 'copy the data to the disks of the nodes first (stage.folder = "$TMPDIR")'


def exchanges(facts: RunFacts) -> Advice | None:
    """Gradients travel for long, and no slow rank is the reason."""
    share = _of_steps(facts, "reduce")
    if share < 0.25 or slow_rank(facts) is not None or len(facts.ranks) < 2:
        return None
    batch, others = facts.settings.get("train.global_batch", 0), ""
    if not facts.has_module_optimizers:
        others = ', send fewer bytes (sync.compression = "int8"), or exchange less often '
        others += '(sync.strategy = "local_sgd")'
    return Advice(
        f"the exchange of gradients takes {100 * share:.0f} % of a step",
        f"give each step more samples (train.global_batch = {2 * int(batch)}){others}",
    )


def saves_often(facts: RunFacts) -> Advice | None:
    """Ranks wait for checkpoints."""
    share = facts.share("checkpoint")
    if share < 0.05 or sum(facts.ranks[0].seconds.values()) < LEAST_SECONDS:
        return None
    return Advice(
        f"checkpoints take {100 * share:.0f} % of the time",
        "save less often (checkpoint.every_minutes, every_steps); with checkpoint.failure_hours "
        "the run says which interval loses the least time",
    )


def repeats(facts: RunFacts) -> Advice | None:
    """Jobs ended long after their last checkpoint."""
    steps = sum(repeat.steps for repeat in facts.repeats)
    if steps < 0.02 * max(facts.last_step, 1) or not steps:
        return None
    return Advice(
        f"{steps:,} steps were taken twice, since jobs ended between checkpoints",
        "save more often (checkpoint.every_minutes), or keep the newest state in the memory of the "
        "nodes (checkpoint.memory_steps)",
    )


def _of_steps(facts: RunFacts, part: str) -> float:
    """The share of a part in the time of steps."""
    total = sum(facts.share(one) for one in STEP)
    return facts.share(part) / total if total else 0.0


COST_RULES: Sequence[Rule] = (slow_rank, starves, exchanges, saves_often, repeats)


# What spoils a result comes before what costs time. Of each group only the first is said: the rules
# behind it see the consequences of the same cause.
GROUPS: Sequence[Sequence[Rule]] = (
    (crashed,),
    DATA_RULES,
    LEARNING_RULES,
    *((rule,) for rule in COST_RULES),
)


def advise(facts: RunFacts) -> list[Advice]:
    """All that the rules say."""
    found = (next(filter(None, (rule(facts) for rule in group)), None) for group in GROUPS)
    return [one for one in found if one is not None]
