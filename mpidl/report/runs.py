"""Runs beside each other, from what they have written: the best of each, and how they differ."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import msgspec

from mpidl.config.inputs import locate_inputs
from mpidl.config.load import WRITER
from mpidl.errors import DataError
from mpidl.observe.metrics import read_metrics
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
