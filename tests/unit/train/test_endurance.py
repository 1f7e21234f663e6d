"""A run outlasts failed writes, purges and a limit on threads."""

from __future__ import annotations

import copy
import errno
import io
import os
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

import mpidl
from mpidl.checkpoint import read_checkpoint
from mpidl.checkpoint.file.layout import PendingBlocks
from mpidl.cli.main import main
from mpidl.comm.fault import clock
from mpidl.config import build_config
from mpidl.config.recommended import apply_recommended
from mpidl.data.storage.arrays import tasks
from mpidl.errors import CheckpointError, ConfigError
from mpidl.report.metrics import MetricsLog, read_metrics
from mpidl.report.progress import Progress
from mpidl.train.evaluator import Evaluator
from mpidl.train.state.output_folder import prepare_folder
from tests.support.training.callbacks import (
    assert_same_weights,
    newest,
    project,  # noqa: F401
    train,
)


def fail(*arguments):
    raise OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.mark.parametrize("settings", [{}, {"mode": "sync"}, {"local": "."}])
def test_a_failed_checkpoint_is_written_to_a_new_file(monkeypatch, capsys, settings):
    train(output="whole")
    monkeypatch.setenv("MPIDL_RETRY_SECONDS", "60")
    write = PendingBlocks.write
    files = []  # kept open, so that no inode is reused

    def fail_every_other(blocks, file, offsets):
        files.append(os.dup(file.descriptor))
        parts = write(blocks, file, offsets)
        return fail() if len(files) % 2 else parts

    monkeypatch.setattr(PendingBlocks, "write", fail_every_other)
    train(checkpoint=settings)
    assert len({os.fstat(file).st_ino for file in files}) == len(files) == 8
    list(map(os.close, files))
    assert capsys.readouterr().err.count("could not be written") == 4
    assert_same_weights("run", "whole")


def test_a_run_without_its_last_checkpoint_fails_and_why_names_the_file_system(monkeypatch, capsys):
    monkeypatch.setattr(PendingBlocks, "write", fail)
    with pytest.raises(CheckpointError):
        train(epochs=1, data={"train": "data"})
    Path("run.toml").write_text('data.train = "data"\ntrain = {global_batch = 8, output = "run"}')
    assert main(["train", "run.toml", "--set", "model.name=mlp"]) == 1
    assert main(["why", "run"]) == 0
    assert "file system error on /" in capsys.readouterr().out


def test_the_first_validation_follows_a_checkpoint_that_callbacks_do_not_see(monkeypatch):
    seen = []

    class Watch:
        def on_checkpoint(self, run):
            seen.append(run.step)

    train(Watch(), output="whole")
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Evaluator, "run", lambda *_: sys.exit())
        train(Watch())
    assert newest().meta.step == 4
    train(Watch())
    assert seen == [4, 8, 12] * 2
    assert_same_weights("run", "whole")


def test_a_new_run_may_follow_only_a_failed_first_validation(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Evaluator, "run", lambda *_: sys.exit())
        train()
    prepare_folder(Path("run"), overwrite=False)
    assert Path("run/interrupted-1/step-00000004.h5").is_file()
    assert not list(Path("run/checkpoints").glob("*.h5"))
    train(epochs=1)
    Path("run/checkpoints/best.h5").unlink()
    with pytest.raises(ConfigError, match="already holds"):
        prepare_folder(Path("run"), overwrite=False)


def test_a_worse_checkpoint_never_stands_in_for_a_lost_best_model(capsys):
    train(optim={"lr": 3.0})
    folder = Path("run/checkpoints")
    assert read_checkpoint(folder / "best.h5").meta.step < newest().meta.step
    (folder / "best.h5").unlink()
    last = str(max(folder.glob("step-*.h5")))
    for run in ("run", "run/checkpoints"):
        for command in ["evaluate", run], ["export", run, "model.safetensors"]:
            assert main(command) == 1 and last in capsys.readouterr().err
    with pytest.raises(CheckpointError, match=r"best\.h5"):
        mpidl.load_model("run")
    assert main(["evaluate", last]) == 0
    train(optim={"lr": 3.0}, epochs=6)  # the run itself still resumes


def test_purges_are_noticed(capsys):
    folder = Path("run/checkpoints")

    class Purge:
        def on_checkpoint(self, run):
            if run.step == 8:
                for path in (folder / "best.h5", *folder.glob("frozen-*")):
                    path.unlink()

    model = {"name": "mlp", "hidden": [5000], "frozen": ["dense1*"]}
    train(Purge(), model=model, optim={"lr": 1e-30})
    assert capsys.readouterr().err.count("is missing") == 2
    assert read_checkpoint(folder / "step-00000008.h5") and newest()
    assert main(["evaluate", "run"]) == 0
    assert "best.h5 is missing" in capsys.readouterr().err
    for path in folder.iterdir():
        path.unlink()
    train(epochs=1)
    assert "starts over" in capsys.readouterr().err
    assert read_metrics(Path("run/metrics-1.jsonl"))[-1]["step"] == 12


def test_a_resume_keeps_the_best_if_the_test_set_is_the_training_set():
    assert main(["shard", "a.npz", "--shards", "3", "--out", "held"]) == 0
    data = {"train": "data", "validation": "held", "test": "data"}
    for _ in range(2):
        assert train(data=data, optim={"lr": 1e-30}).test.checkpoint_step == 4


def test_metrics_follow_later_and_lines_are_dropped(monkeypatch):
    log = MetricsLog(Path("run"), tensorboard=False)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", type("Log", (io.StringIO,), {"write": fail})())
        patch.setattr(log, "_open", fail)
        log._close_file()
        for step in range(5):
            log.add("step", step, {})
        Progress(1, "samples").say("epoch 1")
    log.close()
    assert [record["step"] for record in read_metrics(Path("run/metrics.jsonl"))] == [*range(5)]


def test_a_run_needs_no_thread_after_its_first_step(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    class Limit:
        def on_step_end(self, run):
            monkeypatch.setattr(threading.Thread, "start", refuse)

    monkeypatch.setattr(tasks, "_pools", {})
    monkeypatch.setattr(tasks, "_at_thread_limit", threading.Event())
    train(output="whole")
    train(Limit())
    assert_same_weights("run", "whole")
    done = []
    tasks.run_tasks([lambda: done.append(1)] * 20, 11)
    assert len(done) == 20 and tasks._at_thread_limit.is_set()


def test_a_suspension_is_not_running_time(monkeypatch):
    times = {"monotonic": 0.0, "process_time": 0.0}
    monkeypatch.setattr(clock, "time", type("Time", (), {k: lambda k=k: times[k] for k in times}))
    running = clock.RunningTime()
    running.tick()
    times.update(monotonic=8 * 3600.0, process_time=60.0)
    assert running() == 60
    running.tick()
    times["monotonic"] += 2
    assert running() == 62


@pytest.mark.parametrize(
    ("settings", "minutes"),
    [
        ({}, 10),
        ({"checkpoint": {"every_minutes": 0}}, 0),
        ({"sync": {"strategy": "local_sgd"}}, 10),
        ({"sync": {"strategy": "hogwild"}}, 10),
    ],
)
def test_a_run_saves_by_the_clock(settings, minutes):
    config = build_config({"data": {"train": "data"}} | settings, "test")
    for each in (config, build_config(config.to_tree(), "test"), copy.deepcopy(config)):
        assert apply_recommended(each).checkpoint.every_minutes == minutes


def test_the_same_call_may_follow_the_repair_of_a_sample():
    class Samples:
        reads = 0

        def __len__(self):
            return 400

        def __getitem__(self, index):
            Samples.reads += 1
            if Samples.reads == 700:  # after the pass for the statistics
                raise ValueError("damaged")
            return np.float32([index, 1]), np.float32([index])

    samples = Samples()
    options = {"model": "mlp", "epochs": 1, "batch_size": 8, "validation": None, "test": None}
    with pytest.raises(mpidl.MpidlError, match="damaged"):
        mpidl.fit(samples, output="run", store=False, **options)
    mpidl.fit(samples, output="run", store=False, **options)
    assert len(list(Path("run/interrupted-1").glob("step-*.h5"))) == 1
