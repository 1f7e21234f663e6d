"""What is known of a run from its folder: also of one that was killed, resumed, or never tested."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec

from mpidl.checkpoint.file.format import Meta
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import list_checkpoints
from mpidl.config.inputs import locate_inputs
from mpidl.config.load import WRITER
from mpidl.data.schema.manifest import Manifest, load_manifest
from mpidl.errors import DataError, MpidlError
from mpidl.fault import flight
from mpidl.fault.flight import Flight
from mpidl.observe.metrics import History, Repeat, read_history, read_metrics
from mpidl.options import full_names
from mpidl.task import TASKS, is_larger_better

Record = dict[str, Any]
# What evaluations have besides metrics
OTHERS = {"kind", "step", "epoch", "loss", "samples", "seconds", "seen", "sent_bytes", "epsilon"}
OWN = "train.output"  # the setting that differs always


@dataclass(frozen=True)
class TrainingRun:
    """A run that trains, or has trained.

    Attributes:
        folder: Its output folder.
        settings: By their names, as "optim.lr".
        metric: What its task chooses the best by, or "loss".
        best: The evaluation that is best by it.
    """

    folder: Path
    settings: Mapping[str, Any]
    records: Sequence[Record]
    metric: str
    best: Record

    @property
    def metrics(self) -> dict[str, float]:
        """Those of the best evaluation, without the ones of single channels, and its loss."""
        own = (name for name in self.best if name not in OTHERS and "[" not in name)
        return {name: self.best[name] for name in (*own, "loss")}

    @property
    def seconds(self) -> float:
        """Time of training."""
        return total_seconds(self.records)


def total_seconds(records: Sequence[Record]) -> float:
    """The time of all jobs of a run; each one's clock begins anew."""
    times = [record["seconds"] for record in records if type(record.get("seconds")) in (int, float)]
    pairs = zip(times, [*times[1:], 0.0], strict=False)
    return float(sum(time for time, later in pairs if later < time))


def read_run_settings(folder: Path, *, locate: bool = False) -> dict[str, Any]:
    """The settings of a run by their names, as "optim.lr".

    Args:
        folder: Its output folder.
        locate: Replace the paths of inputs that are no longer valid, see `locate_inputs`.
    """
    try:
        raw = (folder / "config.json").read_bytes()
        config = msgspec.json.decode(raw, type=dict[str, dict[str, Any]])
    except (OSError, ValueError, RecursionError) as error:  # also those of msgspec
        raise DataError(
            f"is not the folder of a run: {error}",
            file=folder,
            remedy="name the folder train.output of a run that has begun",
        ) from error
    if "options" in config.get("model", {}):
        from mpidl.migrations import settings_1  # for runs of 0.1.0

        config = settings_1.migrate_all(config)
    return dict(full_names(locate_inputs(config, folder, cwd_first=True) if locate else config))


def choose_best(
    settings: Mapping[str, Any], records: Sequence[Record]
) -> tuple[str, Record | None]:
    """The metric that the best checkpoint is chosen by, and the best evaluation by it."""
    evaluations = [record for record in records if record["kind"] == "evaluation"]
    numbered = [{"epoch": epoch, **record} for epoch, record in enumerate(evaluations, 1)]
    # A custom step may return no loss, but a loss that is not finite disqualifies an evaluation.
    found = [
        _numbers(r)
        for r in numbered
        if "loss" in _numbers(r) or ("loss" not in r and "samples" in r)
    ]
    if not found:
        return "loss", None
    metric, sign = _aim(settings, found[0])
    fitting = (record for record in found if metric in record)
    ties = 1 if settings.get("data.validation") else 0  # the lower loss wins, as for best.h5
    return metric, max(
        fitting, key=lambda record: (sign * record[metric], -ties * record.get("loss", 0))
    )


def read_run(folder: Path) -> TrainingRun:
    """What a run has written.

    Args:
        folder: Its output folder.

    Raises:
        DataError: It is none, or has not evaluated anything yet.
    """
    settings = read_run_settings(folder)
    try:
        records = read_metrics(folder / "metrics.jsonl")
    except OSError as error:
        raise DataError(
            f"is not the folder of a run: {error}",
            file=folder,
            remedy="name the folder train.output of a run that has begun",
        ) from error
    metric, best = choose_best(settings, records)
    if best is None:
        raise DataError(
            "has no evaluation on validation or test data",
            file=folder,
            remedy="wait for the end of its first epoch; a run without data.validation has none",
        )
    return TrainingRun(folder, settings, records, metric, best)


def _numbers(record: Record) -> Record:
    """What of a record is a finite number."""
    return {k: v for k, v in record.items() if type(v) in (int, float) and math.isfinite(v)}


def _aim(settings: Mapping[str, Any], record: Record) -> tuple[str, int]:
    """The metric that chooses the best, and 1 where the largest is the best, else -1."""
    if (wanted := settings.get(f"{WRITER}.best")) in record:
        larger = settings.get("task.maximize")
        is_larger = is_larger_better(str(wanted)) if larger is None else wanted in larger
        return str(wanted), 1 if is_larger else -1
    task = str(settings.get("task.name"))
    # the label has decided, if the settings name none: only these two have a metric for the best
    names = [task] if task in TASKS else ["classification", "segmentation"]
    for kind in (TASKS[name] for name in names):
        if kind.best in record:
            return kind.best, 1 if kind.maximize and kind.best != "loss" else -1
    return "loss", -1


class HasSettings(Protocol):
    """A run, as far as its settings go."""

    @property
    def settings(self) -> Mapping[str, Any]:
        """By their names."""


def differences(runs: Sequence[HasSettings]) -> list[dict[str, Any]]:
    """For each run the settings in which not all are alike."""
    names = dict.fromkeys(name for run in runs for name in run.settings if name != OWN)
    unlike = [
        name
        for name in names
        if any(run.settings.get(name) != runs[0].settings.get(name) for run in runs)
    ]
    return [{name: run.settings[name] for name in unlike if name in run.settings} for run in runs]


NEWEST = 50  # intervals between records that the speed now is the middle of


class Speed(NamedTuple):
    """Samples a second from the record before to that of a step."""

    step: int
    value: float


def training_speeds(records: Sequence[Record]) -> list[Speed]:
    """Samples a second while steps are taken: the time of evaluations does not count."""
    return [
        Speed(record["step"], speed)
        for job in _divide(records)
        for before, record in pairwise(job)
        if record["kind"] == "step" and (speed := _speed(before, record))
    ]


def newest_speed(records: Sequence[Record]) -> float:
    """The training speed now, in the middle of the last records; 0: not known."""
    speeds = [one.value for one in training_speeds(records[-4 * NEWEST :])[-NEWEST:]]
    return statistics.median(speeds) if speeds else 0.0


def overall_speed(records: Sequence[Record]) -> float:
    """Samples a second of the newest job with all that comes between steps; 0: not known.

    The rest of a run takes as long.
    """
    newest = _divide(records)[-1]
    return _speed(newest[0], newest[-1]) if newest else 0.0


def _divide(records: Sequence[Record]) -> list[list[Record]]:
    """The records with a time, by job: each one's clock begins anew."""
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


# What a rank does, in the order of a step, then what comes between steps
PARTS: Mapping[str, str] = {
    "read": "read",
    "forward": "forward",
    "backward": "backward",
    "reduce": "exchange",
    "update": "update",
    "evaluate": "evaluate",
    "checkpoint": "checkpoint",
}
STEP = tuple(PARTS)[:5]  # those of a step


def pass_seconds(seconds: Mapping[str, float]) -> float:
    """The time in the passes of a model, of a rank's times by phase."""
    return seconds.get("forward", 0.0) + seconds.get("backward", 0.0)


def worst_end(flights: Sequence[Flight]) -> str:
    """How a job ended whose ranks have all ended."""
    ends = [one.end for one in flights]
    return next((end for end in ends if end in ("error", "watchdog")), ends[0])


@dataclass(frozen=True)
class Rank:
    """The time of one rank, in its newest job.

    Attributes:
        node: Host name.
        seconds: In each of `PARTS`, by name.
        memory: The most bytes in use; 0: not known.
    """

    number: int
    node: str
    seconds: Mapping[str, float]
    memory: int

    @property
    def computing(self) -> float:
        """Seconds in the passes, which no other rank can slow down."""
        return pass_seconds(self.seconds)


@dataclass(frozen=True)
class RunFacts:
    """A run.

    Attributes:
        folder: Its output folder.
        settings: By their names, as "optim.lr".
        records: Its metrics, in order; steps that were taken again count once.
        repeats: One for each time that it was taken up.
        damaged: Lines of its metrics that cannot be read.
        metric: What the best checkpoint is chosen by, or "loss".
        best: The best evaluation by it; None: there is none.
        ranks: Ranks of the newest job, in order; those whose records can be read.
        steps: That the newest job has taken.
        how: How the newest job ended: a word of `flight.ENDS`, "running", "" where ranks were
            killed, or "unknown" without records of them.
        reason: Reason of an error.
        exchanges: The last collectives of rank 0.
        meta: What the newest checkpoint says of the run; None: there is none that can be read.
        data: The manifests of its data sets that are there, by setting.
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

    def of_kind(self, kind: str, *names: str) -> list[Record]:
        """The records of a kind that have finite numbers of these names."""
        if (kind, names) not in self._chosen:
            found = [record for record in self.records if record["kind"] == kind]
            for name in names:
                found = [record for record in found if is_plain_number(record.get(name))]
            self._chosen[kind, names] = found
        return self._chosen[kind, names]

    @cached_property
    def _chosen(self) -> dict[tuple[str, tuple[str, ...]], list[Record]]:
        """What `of_kind` has found: there may be 100,000 records."""
        return {}

    @property
    def split(self) -> str:
        """Return the split that is evaluated after each epoch: "validation" or "test"."""
        return "validation" if self.settings.get("data.validation") else "test"

    @property
    def is_custom(self) -> bool:
        """Return whether the run has a custom step, as far as its checkpoint shows."""
        return self.meta is not None and self.meta.inputs.get("task") == "custom"

    @property
    def has_module_optimizers(self) -> bool:
        """Return whether `configure_optimizers` takes the place of `[optim]`."""
        return self.meta is not None and "rate.torch" in self.meta.shared

    @property
    def terms(self) -> list[str]:
        """Return the names of the terms of a custom step, and of the metrics of callbacks."""
        kinds = ("step", "evaluation", "callback") if self.is_custom else ("callback",)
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
        """The newest one that was written."""
        return max((record["step"] for record in self.records), default=0)

    def share(self, part: str) -> float:
        """The part of their time that ranks spend so, on average: 0 to 1."""
        total = sum(sum(rank.seconds.values()) for rank in self.ranks)
        return sum(rank.seconds.get(part, 0.0) for rank in self.ranks) / total if total else 0.0

    @property
    def parameters(self) -> int:
        """Numbers that the model has learned; 0: not known."""
        if self.meta is None:
            return 0
        sizes = [start + math.prod(shape) for start, shape in self.meta.parameters.values()]
        return max(sizes, default=0)

    @property
    def classes(self) -> int:
        """Classes of a label that is one for each sample; 0: it is something else, or not known."""
        manifest = self.data.get("data.train")
        fields = manifest.fields.values() if manifest else ()
        labels = [one for one in fields if one.role == "label" and one.shape in ((), (1,))]
        return labels[0].classes or 0 if len(labels) == 1 else 0

    def step_seconds(self) -> float:
        """Of a step of the newest job, in the middle of all ranks; 0: not known."""
        if not self.steps or not self.ranks:
            return 0.0
        times = [sum(rank.seconds.get(part, 0.0) for part in STEP) for rank in self.ranks]
        return statistics.median(times) / self.steps


def is_plain_number(value: Any) -> bool:
    """Whether it can be drawn: finite, and no truth value."""
    return type(value) in (int, float) and abs(value) < 1e300


def read_facts(folder: Path, how: str = "") -> RunFacts:
    """What a run has written so far.

    Args:
        folder: Its output folder.
        how: How it ends, where that is known and not yet written.

    Raises:
        DataError: It is no folder of a run.
    """
    settings = read_run_settings(folder, locate=True)
    history = _read_history(folder)
    metric, best = choose_best(settings, history.records)
    flights, found = _read_flights(folder, wait=not how)
    newest = flights[0] if flights else None
    begun = history.repeats[-1].step if history.repeats else 0
    ended = next((one for one in flights if one.end == "error" and one.causes), newest)
    return RunFacts(
        folder=folder,
        settings=settings,
        records=history.records,
        repeats=history.repeats,
        damaged=history.damaged,
        metric=metric,
        best=best,
        ranks=[_rank(one) for one in flights],
        steps=max(0, newest.last.step - begun) if newest else 0,
        how=how or found,
        reason=ended.headline if ended and ended.end in ("error", "watchdog") else "",
        exchanges=newest.collectives if newest else (),
        meta=_read_meta(folder),
        data=_read_manifests(settings),
    )


def _read_history(folder: Path) -> History:
    """Nothing, where a run has just begun or was killed before its first step."""
    try:
        return read_history(folder / "metrics.jsonl")
    except FileNotFoundError:
        return History([], [], 0)
    except OSError as error:
        raise DataError(f"cannot be read: {error}", file=folder / "metrics.jsonl") from error


def _read_flights(folder: Path, *, wait: bool) -> tuple[list[Flight], str]:
    """The newest job that has taken a step, and how it ended."""
    for job in reversed(flight.jobs(folder)):
        flights = flight.read_all(job)
        if not any(one.last.step for one in flights):
            continue
        if all(one.end for one in flights) or not wait:
            return flights, worst_end(flights)
        flights, runs = flight.look(job)
        return flights, "running" if runs else ""
    return [], "unknown"


def _rank(one: Flight) -> Rank:
    seconds = {part: one.totals[part] for part in PARTS if part in one.totals}
    return Rank(one.rank, one.node, seconds, one.memory)


def _read_meta(folder: Path) -> Meta | None:
    """That of the newest checkpoint; None where there is none, or only sealed ones."""
    for path in reversed(list_checkpoints(folder / "checkpoints")):
        try:
            with open_checkpoint(path) as file:
                return read_meta(file, path)
        except (MpidlError, OSError):
            continue
    return None


def _read_manifests(settings: Mapping[str, Any]) -> dict[str, Manifest]:
    found = {}
    for name in ("data.train", "data.validation", "data.test"):
        folders = settings.get(name)
        if name == "data.test" and folders == settings.get("data.validation"):
            continue
        for number, one in enumerate(folders if isinstance(folders, list) else [folders]):
            try:
                if isinstance(one, str) and one:
                    found[f"{name}[{number}]" if number else name] = load_manifest(one)
            except (MpidlError, OSError):  # moved since, elsewhere, or sealed
                continue
    return found
