"""Rules that detect problems in a run and recommend a change of settings.

The rules cover crashes, data leakage, the learning curves and performance.
`docs/guide/troubleshooting.md` describes the same symptoms and causes.
"""

from __future__ import annotations

import math
import shlex
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from mpidl.assembly.history.leaks import list_leaks
from mpidl.base.usercode.code import is_code
from mpidl.checkpoint import read_input_spec
from mpidl.checkpoint.origin import TENSOR_CORES
from mpidl.comm.fault.flight import SAMPLE
from mpidl.data.custom.names import names_dataset
from mpidl.errors import UNDECODABLE, MpidlError
from mpidl.report.causes import (
    LearningCurves,
    has_diverged,
    is_past_minimum,
    list_likely_causes,
    smooth_curve,
)
from mpidl.report.diagnosis import diagnose_curves, write_train_options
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


def _list_leaks(facts: RunFacts) -> list[Advice]:
    """Return the leaks in the run's result; search the data if it has none yet."""
    place = facts.settings.get("data.train")
    leaks = facts.comparison.leaks if facts.comparison else None
    if leaks is None and "data.train" in facts.data and isinstance(place, str):
        splits = (split for split in ("test", "validation") if f"data.{split}" in facts.data)
        held_out = {split: str(facts.settings[f"data.{split}"]) for split in splits}
        leaks = list_leaks(Path(place), held_out)
    return [Advice(leak.what, leak.remedy) for leak in leaks or ()]


FEW_CLASSES = 10  # more numbered classes may be a quantity
LEAST_TESTED = 100  # minimum number of evaluated samples for reliable metrics


def _has_verdict(facts: RunFacts) -> bool:
    return facts.comparison is not None and bool(facts.comparison.baselines)


def loses_to_baseline(facts: RunFacts) -> Advice | None:
    """Report a verdict that calls for action."""
    if facts.comparison is None:
        return None
    final = facts.comparison.final
    spec = None
    if facts.meta is not None:
        with suppress(MpidlError, *UNDECODABLE):
            spec = read_input_spec(facts.meta, str(facts.folder))
    has_code = any(is_code(facts.settings.get(f"{part}.name")) for part in ("model", "loss"))
    causes = list_likely_causes(
        _read_curves(facts), facts.last_step, _rate(facts), spec, final, has_code=has_code
    )
    if remedy := final.advise(causes):
        return Advice(final.describe().partition("\n")[0], remedy)
    return None


def _read_curves(facts: RunFacts) -> LearningCurves:
    starts_fitted = bool(facts.settings.get("task.linear_path"))
    return LearningCurves(facts.records, str(facts.settings.get("loss.name")), starts_fitted)


def is_limited(facts: RunFacts) -> Advice | None:
    """Report the diagnosis that a finished run has printed, with the settings to try next."""
    if facts.is_script or facts.comparison is None or facts.how not in ("finished", "unknown"):
        return None
    has_schedule = not facts.has_module_optimizers
    diagnosis = diagnose_curves(_read_curves(facts), facts.settings, has_schedule=has_schedule)
    if diagnosis is None:
        return None
    if not diagnosis.settings:
        return Advice(diagnosis.what, diagnosis.remedy)
    return Advice(diagnosis.what, f"try {write_train_options(facts.folder, diagnosis.settings)}")


def diverges(facts: RunFacts) -> Advice | None:
    """Report a training loss that is not finite or ends far above its minimum."""
    warmup = "a warmup" if facts.has_module_optimizers else "optim.warmup_epochs"
    rate = f"lower {_rate(facts)}, or add {warmup}"
    if "loss is not finite" in facts.reason:
        return Advice("training diverged: the loss became infinite or NaN", rate)
    losses = smooth_losses(facts)
    if not has_diverged(losses) or is_limited(facts):
        return None
    least = min(losses)
    last = losses[-1]
    return Advice(
        f"the training loss rises: {last:.3g} at the end, up from a minimum of {least:.3g}",
        f"{rate}, or optim.clip_norm",
    )


def learns_nothing(facts: RunFacts) -> Advice | None:
    """Report a training loss that does not decrease, in a run that has no verdict."""
    starts_fitted = ("task.linear_path", "task.predict_change", "model.weights")
    if _has_verdict(facts) or any(map(facts.settings.get, starts_fitted)):
        return None
    losses = smooth_losses(facts)
    if len(losses) < 20 or facts.is_custom or min(losses) < losses[0] - 0.03 * abs(losses[0]):
        return None
    return Advice(
        f"the training loss has not decreased from its initial value of {losses[0]:.3g}",
        f"raise {_rate(facts)} tenfold; inspect the labels with 'mpidl look'; check that the "
        "model can overfit 100 samples",
    )


def misses_classes(facts: RunFacts) -> Advice | None:
    """Report class imbalance: a high accuracy with a low macro F1."""
    best = facts.best or {}
    accuracy, macro_f1 = best.get("accuracy", 0.0), best.get("macro_f1", 1.0)
    if macro_f1 > 0.6 * accuracy or best.get("samples", 0) < LEAST_TESTED:
        return None
    if facts.classes and accuracy < 1.5 / facts.classes:  # no class is much more frequent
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
    if _has_verdict(facts) or is_limited(facts):
        return None  # best.h5 has the model from before, and a poor verdict has its own diagnosis
    tests = [record["loss"] for record in facts.of_kind("evaluation", "loss")]
    if not is_past_minimum(tests):
        return None
    best = tests.index(min(tests))
    return Advice(
        f"overfitting: the {facts.split} loss was lowest at evaluation {best + 1} of {len(tests)} "
        "and has risen since",
        "use early stopping (train.patience = 3), or add more data or regularization"
        + ("" if facts.is_custom else " ([augment], optim.weight_decay)"),
    )


def smooth_losses(facts: RunFacts) -> list[float]:
    """Return the training loss curve, averaged over equal ranges of steps."""
    if "phase0_loss" in facts.terms:  # the losses of several optimizers may oppose each other
        return []
    return smooth_curve([record["loss"] for record in facts.of_kind("step", "loss")])


def _rate(facts: RunFacts) -> str:
    if facts.has_module_optimizers:
        return "the learning rate in configure_optimizers"
    return f"optim.lr ({facts.settings.get('optim.lr')})"


LEARNING_RULES: Sequence[Rule] = (diverges, learns_nothing, misses_classes, overfits)


SLOW = 1.2  # a straggler needs at least this multiple of the median compute time
MANY_EPOCHS = 5  # beyond this, the read time of the first epoch is negligible
LEAST_STEPS, LEAST_SECONDS = 50, 60.0  # minimum length of a job for reliable timings


def crashed(facts: RunFacts) -> Advice | None:
    """Report that the latest job failed or was killed."""
    if facts.how in ("finished", "stopped", "running", "unknown"):
        return None
    what = facts.reason or "the latest job was killed, or crashed without an error message"
    return Advice(
        f"the run did not finish: {what}",
        f"run 'mpidl why {shlex.quote(str(facts.folder))}' for a diagnosis",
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
    is_small = bool(manifests) and whole < 1 << 24  # too little for the file system to matter
    if not (is_small or facts.settings.get("stage.folder")):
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
    (is_limited,),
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
    crash, verdict, *others = matches
    return list(filter(None, (crash, verdict, *_list_leaks(facts), *others)))
