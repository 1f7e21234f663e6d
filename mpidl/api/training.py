"""Runs training from Python, with the same trainer, checks and files as `mpidl train`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mpidl import checkpoint as ckpt
from mpidl.api.progress import progress_observers
from mpidl.api.settings import Tree, build, write_settings
from mpidl.assembly.preprocessing_notes import log_preprocessing
from mpidl.base.files import write_file
from mpidl.base.files.lock import check_unlocked
from mpidl.base.files.outages import ignoring_outages
from mpidl.base.log import current_writer, logger
from mpidl.checkpoint.retention import is_only_provisional
from mpidl.comm.context import Context
from mpidl.comm.signals import StopRequest
from mpidl.config import Config
from mpidl.errors import ConfigError
from mpidl.report.diagnosis import WriteNextRun
from mpidl.report.metrics import read_metrics
from mpidl.train.observers.defaults import default_observers
from mpidl.train.observers.events import RunResult
from mpidl.train.observers.metrics import METRICS
from mpidl.train.outcome import log_verdict
from mpidl.train.recovery.job import TrainingJob
from mpidl.train.state.kept_choices import follow_checkpoint, using_resumed_base
from mpidl.train.trainer import Trainer

SETTINGS = "run.toml"
Records = list[dict[str, Any]]


@dataclass(frozen=True)
class StartingPoint:
    """How to treat an earlier run in the output folder.

    Attributes:
        resume: Resume from the latest checkpoint, which must exist.
        auto_resume: Resume from the latest checkpoint, if there is one.
        overwrite: Delete the earlier run.
    """

    resume: bool = False
    auto_resume: bool = False
    overwrite: bool = False


@dataclass(frozen=True)
class TrainingResult:
    """The result of `train`.

    Attributes:
        records: The metrics of the whole run.
        ended: A batch system has asked the job to end.
    """

    result: RunResult
    records: Records
    ended: bool


def train(
    tree: Tree,
    start: StartingPoint,
    context: Context,
    callbacks: Sequence[Any],
    *,
    verbose: bool,
    write_next: WriteNextRun | None = None,
) -> TrainingResult:
    """Train a run to its end or until it is stopped. Collective.

    Args:
        tree: All settings, the same on all ranks.
        callbacks: Callback objects, which settings cannot hold.
        write_next: Returns the call that repeats the run with other settings.
    """
    shows_progress = verbose and context.is_root
    resumes = start.resume or start.auto_resume

    def make(config: Config, context: Context, *, again: bool) -> Trainer:
        observers = default_observers(config, context, quiet=True)
        observers += progress_observers(enabled=shows_progress)
        return Trainer(
            config,
            context,
            say=current_writer(),
            observers=observers,
            callbacks=callbacks,
            _may_resume=resumes and not again,
        )

    def prepare(trainer: Trainer) -> None:
        trainer.prepare(
            resume=start.resume, auto_resume=start.auto_resume, overwrite=start.overwrite
        )
        ops, transport = trainer.parts.model.ops, trainer.parts.strategy.transport
        if ops.memory:
            gradients = f"; gradients: {transport}" if transport else ""
            logger.info(f"computing with {ops.describe()}{gradients}")
        is_stored = "train" not in trainer.config.data.custom_splits
        names = trainer.config.model.name, trainer.config.loss.name
        log_preprocessing(trainer.parts.task, *names, is_stored=is_stored)
        folder = trainer.output
        write = partial(_write_settings, tree, folder)
        trainer.context.on_root(write, f"writing {folder / SETTINGS}")

    with context.fail_together("reading the settings"):
        config = build(tree, logger.info)
    config = follow_checkpoint(config, context, resumes=resumes, is_automatic=start.auto_resume)
    with using_resumed_base(config, context, resumes=resumes):
        outcome = TrainingJob(config, make, prepare, partial(_finish, write_next)).run(context)
    if outcome is None:
        raise ConfigError(
            "this rank has no model to return: it was a spare, and no rank failed",
            setting="fault.spares",
            remedy="when training from Python, set fault={'spares': 0}",
        )
    return outcome


def _write_settings(tree: Tree, folder: Path) -> None:
    path = folder / SETTINGS
    write_file(path, write_settings(tree, path).encode())


def _read_records(path: Path) -> Records:
    with ignoring_outages():
        return read_metrics(path)
    logger.warning(f"the run is saved, but its history is empty because {path} cannot be read now")
    return []


def _finish(write_next: WriteNextRun | None, trainer: Trainer, result: RunResult) -> TrainingResult:
    """Close the data, and give all ranks the metrics. Collective."""
    trainer.close()
    log_verdict(result, trainer.config, trainer.parts, write_next)
    path = trainer.output / METRICS
    records = trainer.context.on_root(lambda: _read_records(path), f"reading {path}", Records)
    asked = any(
        isinstance(observer, StopRequest) and observer.by_system for observer in trainer.observers
    )
    ended = result.stopped and any(trainer.context.allgather_object(asked, bool))
    return TrainingResult(result, records, ended)


def check_output(output: str | None, start: StartingPoint) -> None:
    """Reject an output folder that holds an earlier run, unless resuming or overwriting.

    Raises:
        ConfigError: The folder has a run, or `resume` or `overwrite` is set without `output`.
        RunLockError: Another job is training in it.
    """
    if output is None:
        if start.overwrite or start.auto_resume:
            what = "overwrite and resume require an output folder"
            raise ConfigError(what, where="mpidl.fit", remedy='add output="runs/NAME"')
        return
    check_unlocked(Path(output))  # before the samples are stored
    checkpoints = Path(output) / "checkpoints"
    if is_only_provisional(checkpoints):
        return
    earlier = ckpt.list_checkpoints(checkpoints) or (checkpoints / ckpt.BEST).exists()
    if earlier and not (start.overwrite or start.auto_resume):
        raise ConfigError(
            "the output folder has an earlier run",
            file=output,
            remedy=f"continue it, mpidl.load({output!r}).fit(...); name another output; or "
            "delete it with overwrite=True",
        )


def choose_folder(output: str | None, model: str) -> str:
    """Return `output`, or create a new numbered folder under runs/. Runs on one rank."""
    if output is not None:
        return output
    number, name = 1, re.sub(r"\W+", "-", model.rpartition(":")[2])  # "net.py:Net" gives "Net"
    while True:
        folder = Path("runs", f"{name}-{number}")
        try:
            folder.mkdir(parents=True)
            return str(folder)
        except FileExistsError:
            number += 1
