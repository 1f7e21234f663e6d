"""Read the settings, metrics and timings of a run, including one that is active or was killed."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.checkpoint.file.format import Meta
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import list_checkpoints
from mpidl.comm.fault import flight
from mpidl.comm.fault.flight import Flight
from mpidl.config.changes import list_changes, settings_at
from mpidl.config.inputs import locate_inputs
from mpidl.config.load import WRITER
from mpidl.data.schema.manifest import Manifest, load_manifest
from mpidl.errors import DataError, MpidlError
from mpidl.migrations.run_settings import open_record
from mpidl.migrations.stamps import read_versioned
from mpidl.options import full_names
from mpidl.report.comparison import BaselineComparison
from mpidl.report.metrics import History, Repeat, name_split, read_history, read_metrics
from mpidl.report.stored import COMPARISON
from mpidl.task import TASKS, is_larger_better

Record = dict[str, Any]
# Keys of an evaluation record that are not task metrics
OTHERS = {"kind", "step", "epoch", "loss", "samples", "seconds", "seen", "sent_bytes", "epsilon"}
SCRIPT = "script.name"  # only the settings of a script have it
OUTPUT = "train.output"  # differs between any two runs


@dataclass(frozen=True)
class TrainingRun:
    """A running or finished run with at least one evaluation.

    Attributes:
        folder: The run directory.
        settings: The settings by dotted name, such as "optim.lr".
        metric: The metric that selects the best checkpoint, or "loss".
        best: The best evaluation record by that metric.
    """

    folder: Path
    settings: Mapping[str, Any]
    records: Sequence[Record]
    metric: str
    best: Record

    @property
    def metrics(self) -> dict[str, float]:
        """Return the metrics and loss of the best evaluation, without per-channel metrics."""
        names = (name for name in self.best if name not in OTHERS and "[" not in name)
        return {name: self.best[name] for name in (*names, "loss")}

    @property
    def seconds(self) -> float:
        """Return the total training time."""
        return total_seconds(self.records)


def total_seconds(records: Sequence[Record]) -> float:
    """Return the training time summed over a run's jobs, each of which logs times from 0."""
    times = [record["seconds"] for record in records if type(record.get("seconds")) in (int, float)]
    pairs = zip(times, [*times[1:], 0.0], strict=False)
    return float(sum(time for time, later in pairs if later < time))


def _not_a_run(folder: Path, error: Exception) -> DataError:
    remedy = "pass the train.output directory of a run that has started"
    return DataError(f"is not a run directory: {error}", file=folder, remedy=remedy)


def read_run_settings(folder: Path, *, locate: bool = False) -> dict[str, Any]:
    """Return the settings of a run by dotted name, such as "optim.lr".

    Args:
        folder: The run directory.
        locate: Replace input paths that are no longer valid; see `locate_inputs`.
    """
    try:
        raw = read_versioned(folder / "config.json")
        config = open_record(decode_json(raw, dict[str, Any]))
        decode_tree(config, dict[str, dict[str, Any]])
    except (OSError, ValueError, RecursionError) as error:  # includes msgspec's errors
        raise _not_a_run(folder, error) from error
    return dict(full_names(locate_inputs(config, folder, cwd_first=True) if locate else config))


def choose_best(
    settings: Mapping[str, Any], records: Sequence[Record]
) -> tuple[str, Record | None]:
    """Return the metric that selects the best checkpoint, and the best evaluation record."""
    evaluations = [record for record in records if record["kind"] == "evaluation"]
    numbered = [{"epoch": epoch, **record} for epoch, record in enumerate(evaluations, 1)]
    # A custom step may return no loss, but a loss that is not finite disqualifies an evaluation.
    usable = [
        _numbers(r)
        for r in numbered
        if "loss" in _numbers(r) or ("loss" not in r and "samples" in r)
    ]
    if not usable:
        return "loss", None
    metric, sign = _selection_metric(settings, usable[0])
    candidates = [record for record in usable if metric in record]
    if not candidates:  # a LightningModule without a validation loss
        return metric, None
    ties = 1 if settings.get("data.validation") else 0  # the lower loss wins, as for best.h5
    return metric, max(
        candidates, key=lambda record: (sign * record[metric], -ties * record.get("loss", 0))
    )


def read_run(folder: Path) -> TrainingRun:
    """Read the settings and metrics in a run directory.

    Raises:
        DataError: The directory is not a run directory, or the run has no evaluation yet.
    """
    settings = read_run_settings(folder)
    try:
        records = read_metrics(folder / "metrics.jsonl")
    except OSError as error:
        raise _not_a_run(folder, error) from error
    metric, best = choose_best(settings, records)
    if best is None:
        raise DataError(
            "has no evaluation on validation or test data",
            file=folder,
            remedy="wait until the first epoch ends; a run needs data.validation to be evaluated",
        )
    return TrainingRun(folder, settings, records, metric, best)


def _numbers(record: Record) -> Record:
    """Return the entries of a record that are finite numbers."""
    return {k: v for k, v in record.items() if type(v) in (int, float) and math.isfinite(v)}


def _selection_metric(settings: Mapping[str, Any], record: Record) -> tuple[str, int]:
    """Return the metric that selects the best checkpoint, and 1 if larger is better, else -1."""
    if (wanted := settings.get(f"{WRITER}.best")) in record:
        larger = settings.get("task.maximize")
        is_larger = is_larger_better(str(wanted)) if larger is None else wanted in larger
        return str(wanted), 1 if is_larger else -1
    task = str(settings.get("task.name"))
    # If the task was inferred from the label, only these two can have a selection metric.
    names = [task] if task in TASKS else ["classification", "segmentation"]
    for kind in (TASKS[name] for name in names):
        if kind.best in record:
            return kind.best, 1 if kind.maximize and kind.best != "loss" else -1
    return "loss", -1


def differences(runs: Sequence[TrainingRun | RunFacts]) -> list[dict[str, Any]]:
    """Return each run's values, at its best result, of the settings that differ then or now."""
    trained = [settings_of_result(run) for run in runs]
    latest = [run.settings for run in runs]
    names = dict.fromkeys(name for settings in trained for name in settings if name != OUTPUT)
    differing = [name for name in names if _differs(name, trained) or _differs(name, latest)]
    return [{name: each[name] for name in differing if name in each} for each in trained]


def _differs(name: str, settings: Sequence[Mapping[str, Any]]) -> bool:
    return any(each.get(name) != settings[0].get(name) for each in settings)


def choose_ranking_metric(runs: Sequence[TrainingRun | RunFacts]) -> str:
    """Return one validation metric for all runs. A loss may have another scale in each run."""
    results = [run.best for run in runs if run.best]
    selecting = [run.metric for run in runs if run.best]
    for name in (*sorted(selecting), "rmse", "log_rmse"):
        if name != "loss" and results and all(name in result for result in results):
            return name
    return next(iter(selecting), "loss")


def rank_runs(runs: Sequence[RunFacts]) -> list[int]:
    """Return the indices of the runs, the best on its validation set first."""
    shared = choose_ranking_metric(runs)

    def key(index: int) -> tuple[bool, bool, str, float]:
        run = runs[index]
        if run.best is None:
            return True, True, "", 0.0
        metric = shared if shared in run.best else run.metric
        value = float(run.best[metric])
        return False, metric != shared, metric, -value if run.is_larger_better(metric) else value

    return sorted(range(len(runs)), key=key)


def _find_result_step(run: TrainingRun | RunFacts) -> int:
    records = [run.best] if run.best else run.records
    return int(max((_numbers(record).get("step", 0) for record in records), default=0))


def settings_of_result(run: TrainingRun | RunFacts) -> dict[str, Any]:
    """Return the settings of the run's best step, or of its last one without evaluations."""
    return settings_at(run.settings, _find_result_step(run))


def describe_history(run: TrainingRun | RunFacts) -> list[str]:
    """Describe each setting that a resume has changed."""
    lines = []
    for change in list_changes(run.settings):
        line = f"{change.describe()} at step {change.step:,}"
        if change.step >= _find_result_step(run):
            line += ", after this result"
        lines.append(line)
    return lines


def label_validation_sets(folders: Sequence[Path]) -> list[str]:
    """Return "1", "2", ... for the validation set of each run; "" if unknown or all are equal."""
    from mpidl.assembly.history.splits import find_validation_digest

    metas = map(_read_meta, folders)
    digests = [find_validation_digest(meta) if meta else "" for meta in metas]
    known = dict.fromkeys(filter(None, digests))
    labels = {digest: str(number) for number, digest in enumerate(known, 1) if len(known) > 1}
    return [labels.get(digest, "") for digest in digests]


NEWEST = 50  # the current throughput is the median over this many record intervals


class Speed(NamedTuple):
    """Throughput (samples/s) between a step's record and the previous record."""

    step: int
    value: float


def training_speeds(records: Sequence[Record]) -> list[Speed]:
    """Return the throughput at each logged step, excluding evaluation time."""
    return [
        Speed(record["step"], speed)
        for job in _split_by_job(records)
        for before, record in pairwise(job)
        if record["kind"] == "step" and (speed := _speed(before, record))
    ]


def newest_speed(records: Sequence[Record]) -> float:
    """Return the median throughput (samples/s) of the latest steps, or 0 if there are none."""
    speeds = [speed.value for speed in training_speeds(records[-4 * NEWEST :])[-NEWEST:]]
    return statistics.median(speeds) if speeds else 0.0


def overall_speed(records: Sequence[Record]) -> float:
    """Return the latest job's throughput including evaluations and checkpoints, or 0 if unknown."""
    newest = _split_by_job(records)[-1]
    return _speed(newest[0], newest[-1]) if newest else 0.0


def _split_by_job(records: Sequence[Record]) -> list[list[Record]]:
    """Group the log records that have a time by job; each resume or recovery starts a new job."""
    jobs: list[list[Record]] = [[]]
    for record in records:
        if record["kind"] in ("resume", "recovery"):
            jobs.append([])
        elif is_plain_number(record.get("seconds")) and is_plain_number(record.get("seen")):
            jobs[-1].append(record)
    return jobs


def _speed(before: Record, record: Record) -> float:
    seconds, samples = (record[name] - before[name] for name in ("seconds", "seen"))
    return float(samples / seconds) if seconds > 0 and samples > 0 else 0.0


# Display names of the phases: first the phases of a step in order, then those between steps
PARTS: Mapping[str, str] = {
    "read": "read",
    "forward": "forward",
    "backward": "backward",
    "reduce": "exchange",
    "update": "update",
    "evaluate": "evaluate",
    "checkpoint": "checkpoint",
    "script": "other code",
}
STEP = (*tuple(PARTS)[:5], "script")  # the phases of a step


def pass_seconds(seconds: Mapping[str, float]) -> float:
    """Return the time in which a rank works without waiting, given its times by phase.

    That is the forward plus the backward pass, but a script waits in its backward pass.
    """
    parts = ("read", "forward", "script") if "script" in seconds else ("forward", "backward")
    return sum(seconds.get(part, 0.0) for part in parts)


def has_ended(flights: Sequence[Flight]) -> bool:
    """Return whether a job has recorded its end. A failed rank ends all ranks of a script."""
    has_failed = any(each.is_sampled and each.end in ("error", "watchdog") for each in flights)
    return has_failed or (bool(flights) and all(record.end for record in flights))


def worst_end(flights: Sequence[Flight]) -> str:
    """Return how a job ended, given the final state of each rank; a failure takes precedence."""
    ends = [record.end for record in flights]
    return next((end for end in ends if end in ("error", "watchdog")), ends[0])


@dataclass(frozen=True)
class Rank:
    """The timings of one rank in the latest job.

    Attributes:
        node: Host name.
        seconds: Total time in each phase of `PARTS`.
        memory: Peak memory in bytes, or 0 if unknown.
    """

    number: int
    node: str
    seconds: Mapping[str, float]
    memory: int

    @property
    def computing(self) -> float:
        """Return the forward plus backward time, which excludes waiting for other ranks."""
        return pass_seconds(self.seconds)


@dataclass(frozen=True)
class RunFacts:
    """Everything that the report shows about a run.

    Attributes:
        folder: The run directory.
        settings: The settings by dotted name, such as "optim.lr".
        records: The metric records in order. Steps repeated after a resume appear once.
        repeats: One entry for each resume.
        damaged: Number of unreadable lines in metrics.jsonl.
        metric: The metric that selects the best checkpoint, or "loss".
        best: The best evaluation record by that metric, or None.
        ranks: The timings of the latest job's ranks, in order; ranks without a readable flight
            recorder file are missing.
        steps: Number of steps that the latest job has run.
        how: How the latest job ended: one of `flight.ENDS`, "running", "" if ranks were killed, or
            "unknown" if there are no flight recorder files.
        reason: The error message, if the job failed.
        exchanges: The most recent collectives of rank 0.
        meta: Metadata of the newest readable checkpoint, or None.
        data: Manifests of the accessible datasets, by setting name.
        comparison: The model beside its baselines, if a job has finished the run.
    """

    folder: Path
    settings: Mapping[str, Any]
    records: Sequence[Record]
    repeats: Sequence[Repeat] = ()
    damaged: int = 0
    metric: str = "loss"
    best: Record | None = None
    ranks: Sequence[Rank] = ()
    steps: int = 0
    how: str = ""
    reason: str = ""
    exchanges: Sequence[flight.Collective] = ()
    meta: Meta | None = None
    data: Mapping[str, Manifest] = field(default_factory=dict)
    comparison: BaselineComparison | None = None
    # The results of `of_kind`; a run may have 100,000 records
    _cache: dict[Any, list[Record]] = field(default_factory=dict, init=False, compare=False)

    def of_kind(self, kind: str, *names: str) -> list[Record]:
        """Return the records of type `kind` that have a finite value for each key in `names`."""
        if (kind, names) not in self._cache:
            matching = [record for record in self.records if record["kind"] == kind]
            for name in names:
                matching = [record for record in matching if is_plain_number(record.get(name))]
            self._cache[kind, names] = matching
        return self._cache[kind, names]

    @property
    def split(self) -> str:
        """Return the split that is evaluated after each epoch: "validation" or "test"."""
        return "validation" if self.settings.get("data.validation") else name_split(self.records)

    @property
    def is_custom(self) -> bool:
        """Return whether the run's checkpoint shows that it uses a custom `training_step`."""
        return self.meta is not None and self.meta.inputs.get("task") == "custom"

    @property
    def is_script(self) -> bool:
        """Return whether this is the run directory of an observed script (`mpidl launch`)."""
        return SCRIPT in self.settings

    @property
    def has_module_optimizers(self) -> bool:
        """Return whether the module's `configure_optimizers` replaces the `[optim]` settings."""
        return self.meta is not None and "rate.torch" in self.meta.shared

    @property
    def terms(self) -> list[str]:
        """Return the names of the values logged by a custom step, a script or callbacks."""
        is_free = self.is_custom or self.is_script
        kinds = ("step", "evaluation", "callback") if is_free else ("callback",)
        records = (record for record in self.records if record["kind"] in kinds)
        names = {name for record in records for name in record}
        return sorted(names - OTHERS - {"lr", "split", "stalled"})

    def is_larger_better(self, metric: str) -> bool:
        """Return whether a metric grows as the model improves."""
        larger = self.settings.get("task.maximize")
        return metric in larger if isinstance(larger, list) else is_larger_better(metric)

    @property
    def final_test(self) -> Record | None:
        """Return the evaluation of the best checkpoint on a separate test set, if it has run."""
        return next(iter(self.of_kind("test", self.metric)), None)

    @property
    def last_step(self) -> int:
        """Return the highest logged step."""
        return max((record["step"] for record in self.records), default=0)

    def share(self, part: str) -> float:
        """Return the fraction of all ranks' time spent in a phase, such as "read" or "forward"."""
        total = sum(sum(rank.seconds.values()) for rank in self.ranks)
        return sum(rank.seconds.get(part, 0.0) for rank in self.ranks) / total if total else 0.0

    @property
    def parameters(self) -> int:
        """Return the number of model parameters, or 0 if unknown."""
        if self.meta is None:
            return 0
        sizes = [start + math.prod(shape) for start, shape in self.meta.parameters.values()]
        return max(sizes, default=0)

    @property
    def classes(self) -> int:
        """Return the number of classes for single-label classification, else 0."""
        manifest = self.data.get("data.train")
        fields = manifest.fields.values() if manifest else ()
        labels = [spec for spec in fields if spec.role == "label" and spec.shape in ((), (1,))]
        return labels[0].classes or 0 if len(labels) == 1 else 0

    def class_names(self, count: int) -> Sequence[str]:
        """Return the names of `count` classes; their indices if they have no names."""
        target = self.meta.inputs.get("target") if self.meta else None
        names = target.get("class_names") if isinstance(target, dict) else None
        is_known = isinstance(names, list | tuple) and len(names) == count
        return [str(name) for name in (names if is_known and names else range(count))]

    def step_seconds(self) -> float:
        """Return the latest job's step time, as the median over ranks, or 0 if unknown."""
        if not self.steps or not self.ranks:
            return 0.0
        times = [sum(rank.seconds.get(part, 0.0) for part in STEP) for rank in self.ranks]
        return statistics.median(times) / self.steps


def is_plain_number(value: Any) -> bool:
    """Return whether a value is a finite int or float, and not a bool."""
    return type(value) in (int, float) and abs(value) < 1e300


def read_facts(folder: Path, how: str = "") -> RunFacts:
    """Read everything that a run has written so far.

    Args:
        folder: The run directory.
        how: The end state of the job, if the caller knows it before it is recorded.

    Raises:
        DataError: The directory is not a run directory.
    """
    settings = read_run_settings(folder, locate=True)
    history = _read_history(folder)
    metric, best = choose_best(settings, history.records)
    flights, recorded_end = _read_flights(folder, wait=not how)
    newest = flights[0] if flights else None
    first_step = history.repeats[-1].step if history.repeats else 0
    ended = next((record for record in flights if record.reason and record.causes), newest)
    return RunFacts(
        folder=folder,
        settings=settings,
        records=history.records,
        repeats=history.repeats,
        damaged=history.damaged,
        metric=metric,
        best=best,
        ranks=[_rank(record) for record in flights],
        steps=max(0, newest.last.step - first_step) if newest else 0,
        how=how or recorded_end,
        reason=ended.headline if ended and ended.end in ("error", "watchdog") else "",
        exchanges=newest.collectives if newest else (),
        meta=_read_meta(folder),
        data=_read_manifests(settings),
        comparison=COMPARISON.read(folder),
    )


def _read_history(folder: Path) -> History:
    """Read metrics.jsonl; return an empty history if the run has not created it yet."""
    try:
        return read_history(folder / "metrics.jsonl")
    except FileNotFoundError:
        return History([], [], 0)
    except OSError as error:
        raise DataError(f"cannot be read: {error}", file=folder / "metrics.jsonl") from error


def _read_flights(folder: Path, *, wait: bool) -> tuple[list[Flight], str]:
    """Return each rank's flight recorder data and the end state of the last job that trained."""
    for job in reversed(flight.jobs(folder)):
        flights = flight.read_all(job)
        if not any(record.last.step for record in flights):
            continue
        if has_ended(flights) or not wait:
            return flights, worst_end(flights)
        flights, is_running = flight.look(job)
        return flights, "running" if is_running else ""
    return [], "unknown"


def _rank(record: Flight) -> Rank:
    seconds = {part: record.totals[part] for part in PARTS if part in record.totals}
    return Rank(record.rank, record.node, seconds, record.memory)


def _read_meta(folder: Path) -> Meta | None:
    """Return the metadata of the newest readable, unencrypted checkpoint, or None."""
    try:
        paths = list_checkpoints(folder / "checkpoints")
    except OSError:  # for example, the folder is private to a colleague
        return None
    for path in paths:
        try:
            with open_checkpoint(path) as file:
                return read_meta(file, path)
        except (MpidlError, OSError):
            continue
    return None


def _read_manifests(settings: Mapping[str, Any]) -> dict[str, Manifest]:
    manifests = {}
    for name in ("data.train", "data.validation", "data.test"):
        folders = settings.get(name)
        if name == "data.test" and folders == settings.get("data.validation"):
            continue
        for number, path in enumerate(folders if isinstance(folders, list) else [folders]):
            try:
                if isinstance(path, str) and path:
                    manifests[f"{name}[{number}]" if number else name] = load_manifest(path)
            except (MpidlError, OSError):  # moved, not accessible from here, or encrypted
                continue
    return manifests
