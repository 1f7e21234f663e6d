"""What is known of a run from its folder: also of one that was killed, resumed, or never tested."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from mpidl.checkpoint.file.format import Meta
from mpidl.checkpoint.file.reader import open_checkpoint, read_meta
from mpidl.checkpoint.retention import list_checkpoints
from mpidl.data.schema.manifest import Manifest, load_manifest
from mpidl.errors import DataError, MpidlError
from mpidl.fault import flight
from mpidl.fault.flight import Flight
from mpidl.observe.metrics import History, Repeat, read_history
from mpidl.report.runs import OTHERS, Record, choose_best, read_run_settings
from mpidl.task import is_larger_better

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
