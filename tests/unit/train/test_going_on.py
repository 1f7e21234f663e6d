"""Runs that go on from a checkpoint: a crash at any time later must lose no more than it has to."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.base.files.sharedfs import PageWriter
from mpidl.checkpoint.file.layout import PendingBlocks
from mpidl.checkpoint.restarts import read_restarts
from mpidl.checkpoint.snapshot.pieces import ArrayPiece
from mpidl.checkpoint.stores.node_memory import agree_on_folder
from mpidl.config import build_config
from mpidl.errors import ConfigError, UnreadableError
from mpidl.task.spec import InputSpec, TargetSpec
from mpidl.train.observers.events import Observer, StepRecord
from mpidl.train.trainer import Trainer
from tests.support.training.trainer import BATCH, folder  # noqa: F401

NEWEST = "step-00000005.h5"


@contextmanager
def opened(made: Path, context: Any, *observers: Observer, epochs: int = 1) -> Iterator[Trainer]:
    """A run of five steps an epoch, before it begins."""
    data = str(made / "data")
    tree = {
        "data": {"train": data, "test": data},
        "model": {"name": "mlp", "hidden": [8]},
        "train": {"epochs": epochs, "global_batch": BATCH, "output": str(made / "run")},
    }
    trainer = Trainer(build_config(tree, "test"), context, observers=list(observers))
    try:
        yield trainer
    finally:
        trainer.close()


@pytest.fixture
def saved(folder: Path, context: Any) -> Path:
    """The checkpoints of a finished run."""
    with opened(folder, context) as trainer:
        trainer.prepare()
        trainer.run()
    return folder / "run" / "checkpoints"


@pytest.mark.core("step-00000005.h5.bad")
@pytest.mark.ci
@pytest.mark.parametrize("source", ["best.h5", f"{NEWEST}.bad", f"../../{NEWEST}"])
def test_what_a_run_resumes_from_is_there_for_the_next_job(
    saved: Path, context: Any, source: str
) -> None:
    """Which comes before the run has saved again."""
    if not (saved / source).exists():
        shutil.copy(saved / NEWEST, saved / source)
    (saved / NEWEST).unlink()
    made = saved.parents[1]
    with opened(made, context) as trainer:
        trainer.prepare(resume_from=saved / source)
        assert trainer.position.step == 5
    with opened(made, context) as trainer:
        trainer.prepare(auto_resume=True)
        assert trainer.position.step == 5 and trainer.saver.files.saved == saved / NEWEST


@pytest.mark.core("step-00000005.h5.superseded")
@pytest.mark.ci
@pytest.mark.parametrize("left", ["best.h5", f"{NEWEST}.bad", f"{NEWEST}.superseded"])
def test_nothing_is_deleted_without_being_told(saved: Path, context: Any, left: str) -> None:
    (saved / NEWEST).rename(saved / "aside")
    (saved / "best.h5").unlink()
    (saved / "aside").rename(saved / left)
    with (
        opened(saved.parents[1], context) as trainer,
        pytest.raises(ConfigError, match="earlier run") as caught,
    ):
        trainer.prepare(auto_resume=True)
    assert f"--resume-from {saved / left}" in caught.value.remedy
    with opened(saved.parents[1], context) as trainer:
        trainer.prepare(overwrite=True)
    assert not list(saved.iterdir())


def test_the_best_checkpoint_gets_its_name_after_a_crash(saved: Path, context: Any) -> None:
    (saved / "best.h5").unlink()  # the job ended just before
    with opened(saved.parents[1], context) as trainer:
        trainer.prepare(resume=True)
    assert (saved / "best.h5").samefile(saved / NEWEST)


def test_states_in_memory_are_of_one_course(saved: Path, context: Any) -> None:
    """Those that lie on other nodes must not replace what was computed since."""
    run = saved.parent
    before = agree_on_folder(run, context)
    with opened(run.parent, context) as trainer:
        trainer.prepare(resume=True)
    assert agree_on_folder(run, context) != before


def test_a_state_from_memory_is_not_in_a_file(saved: Path, context: Any) -> None:
    with opened(saved.parents[1], context) as trainer:
        trainer.prepare(resume=True)
        assert trainer.saver.is_current(trainer.position)
        held = trainer.take_snapshot()
    with opened(saved.parents[1], context) as trainer:
        at, _ = trainer.saver.restore_snapshots([held])
        assert at.step == 5 and not trainer.saver.is_current(at)


class Unreadable(Observer):
    """A data file that cannot be read for a while."""

    def step_finished(self, record: StepRecord) -> None:
        raise UnreadableError("cannot be read now")


def test_errors_of_other_files_do_not_count_against_a_checkpoint(saved: Path, context: Any) -> None:
    with opened(saved.parents[1], context, Unreadable(), epochs=2) as trainer:
        trainer.prepare(resume=True)
        assert read_restarts(saved).count == 1
        with pytest.raises(UnreadableError):
            trainer.run()
    assert read_restarts(saved).count == 0


def test_an_error_of_the_disk_in_the_last_moment_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Linux tells it once: to the thread that writes in the background, and not to `fsync`."""

    def failing(file: int) -> None:
        time.sleep(0.05)
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fdatasync", failing)
    (tmp_path / "file").write_bytes(bytes(40))
    with (
        pytest.raises(OSError, match="Input/output"),
        closing(PageWriter(tmp_path / "file")) as file,
    ):
        PendingBlocks([ArrayPiece("a", 0, np.zeros(10, np.float32))]).write(file, {"a": 0})


def test_only_what_was_unknown_is_taken_over() -> None:
    """A run whose classes had names does not go on with numbers, which may have another order."""
    named, numbers = (
        InputSpec("classification", (), TargetSpec(classes=2, class_names=names))
        for names in (("cat", "dog"), None)
    )
    assert numbers.named_as(named) == named
    assert named.named_as(numbers) == named != numbers
