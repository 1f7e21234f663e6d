"""What a job takes from a saved run, what it refuses, and which failures count as crashes."""

import errno
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

from mpidl import checkpoint as ckpt
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_messages
from mpidl.checkpoint.attempts import read_attempts
from mpidl.checkpoint.file.reader import read_step
from mpidl.checkpoint.restarts import read_restarts
from mpidl.comm import phases
from mpidl.config.load import WRITER
from mpidl.data import ShardWriter
from mpidl.data.storage.folder import STATE
from mpidl.errors import CheckpointError, ConfigError, DataError, MpidlError, NumericsError
from mpidl.train.evaluator import Evaluator
from mpidl.train.step.guard import ReplicaGuard
from mpidl.train.timetable import Timetable
from tests.support.raising import raises
from tests.support.training.saved_run import (
    FOLDER,
    failing,
    list_steps,
    prepared,
    read_meta,
    train,
    write_data,
)
from tests.support.training.saved_run import original as original
from tests.support.training.saved_run import saved as saved
from tests.support.training.trainer import Recorder

NET = """
import torch

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(3, 3).requires_grad_(False)
        self.last = torch.nn.Linear(3, 3)
        self.calls = 0

    def forward(self, x):
        self.calls += self.training
        return self.last(self.first(x)) * (1 + self.calls)
"""


def test_changes_that_would_corrupt_the_run_are_refused():
    shutil.copytree("run", "teacher")
    for change, term in {
        "train.seed=1": "train.seed",
        "train.global_batch=4": "train.global_batch",
        "data.drop_last=true": "data.drop_last",
        "optim.ema=0.9": "optim.ema is",
        "optim.name=adam": "'adam', but",
        "model.hidden=[4]": "another model",
        "model.hidden=[4] data.train=other": "another model",
        "data.train=other": "other samples",
        "data.robust=true": "data.robust",
        'model.frozen=["dense1"]': "different set of frozen",
        "model.weights=run/checkpoints/best.h5": "model.weights",
        "task.distill.run=teacher": "another teacher",
    }.items():
        with raises(MpidlError, term, agreed=True) as caught, prepared(change, resume=True):
            pass
        assert caught.value.remedy and ("weights" in change or "step-0" in caught.value.location)
    write_data("data", 3, append=True)
    with raises(ConfigError, setting="data.train", file=FOLDER / "step-00000007.h5"), prepared():
        pass
    assert list_steps() == [3, 6, 7] and read_restarts(FOLDER).count == 0


def test_the_position_and_the_order_come_from_the_checkpoint(saved):
    meta = ckpt.read_checkpoint(ckpt.checkpoint_path(FOLDER, 7)).meta
    assert (meta.epoch, meta.epoch_step, len(meta.origins)) == (2, 1, 1)
    with prepared("train.epochs=3") as trainer:
        assert "step-00000007.h5" in trainer.said
        at = trainer.position
        assert vars(at) | {"last": None} == vars(saved) | {"last": None} and at.stalled == 1
        assert at.last.record() == saved.last.record()
        assert trainer.parts.feed.sampler.order == "uniform" and "twice" not in trainer.said
        trainer.run()
    assert "train.epochs" in str(json.loads(Path("run/config.json").read_text())[WRITER]["changes"])
    assert ckpt.read_checkpoint(ckpt.checkpoint_path(FOLDER, 9)).meta.origins[0] == meta.origins[0]
    for step in (7, 6):
        with prepared(
            f"data.order=lanes checkpoint.accept_changes={str(step == 7).lower()}",
            resume_from=ckpt.checkpoint_path(FOLDER, step),
        ) as trainer:
            assert trainer.parts.feed.sampler.order == "lanes" and list_steps()[-1] == step
            assert ("twice" in trainer.said) == (step == 7) and "epsilon" not in trainer.said


@pytest.mark.parametrize(("read_bytes", "window"), [(0, 1), (10**6, 3)])
def test_a_resumed_run_keeps_its_windows(read_bytes, window, monkeypatch):
    monkeypatch.setattr(
        "mpidl.data.loading.training.grown_steps", lambda *given: 3 * bool(given[-1])
    )
    settings = "train.max_steps=1 data.window_bytes=1"
    with prepared(
        f"{settings} data.order=lanes data.read_bytes={read_bytes}", overwrite=True
    ) as trainer:
        trainer.run()
    for change, expected in [("", window), ("data.read_bytes=0 checkpoint.accept_changes=true", 1)]:
        with prepared(f"{settings} {change}") as trainer:
            sampler = trainer.parts.feed.sampler
            assert (sampler.window, sampler.order) == (expected, "lanes")


def test_model_selection_starts_again_only_for_other_scores(saved):
    loss = ckpt.read_checkpoint(FOLDER / ckpt.BEST).meta.metrics["loss"]
    write_data("same", 1, compression="gzip")
    for change, expected in {
        "task.best=loss": (-loss, 0, 6),
        "data.validation=other": (None, 0, -1),
        "data.validation=same": (saved.best_score, 1, 6),
    }.items():
        with prepared(change) as trainer:
            at = trainer.position
            assert (at.best_score, at.stalled, at.evaluated) == expected
            assert (at.step, at.highest) == (7, at.best_score)
            _, state = trainer.saver.restore()
            assert ("rate.best" in state.names()) == ("other" not in change)
            trainer.saver.trust_checkpoint()


def test_the_newest_of_memory_and_files_is_resumed(tmp_path):
    def crash(step):
        raise MemoryError

    settings = f"checkpoint.memory_steps=1 checkpoint.local={tmp_path} train.epochs=3"
    with prepared(settings) as trainer, pytest.raises(MemoryError):
        trainer.parts.evaluator.run = crash
        trainer.run()
    for count in (1, 2, 3):
        with prepared(settings) as trainer:
            assert trainer.position.step > 7 and read_restarts(FOLDER).count == count
            assert read_attempts(FOLDER).step == trainer.position.step
        if count == 3:
            with prepared(settings) as trainer:  # that state may be the cause
                assert trainer.position.step == 7
        elif count == 1:
            before = (FOLDER / ckpt.RESTARTS).read_bytes()
            with raises(ConfigError), prepared(f"{settings} train.seed=1", resume=True):
                pass
            (FOLDER / ckpt.RESTARTS).write_bytes(before)


@pytest.mark.parametrize(
    ("error", "step", "counts"),
    [
        (RuntimeError(), 16, (1, 1)),
        (RuntimeError(), 18, (0, 1)),
        (NumericsError("", agreed=True), 8, (1, 0)),
        (ConfigError(""), 8, (0, 1)),
        (OSError(errno.EIO, ""), 8, (0, 0)),
        (OSError(errno.EACCES, ""), 8, (0, 1)),
        (DataError("", agreed=True), "evaluation", (0, 0)),
        (NumericsError("", agreed=True), "evaluation", (1, 0)),
    ],
)
def test_only_crashes_count_against_the_checkpoint_and_the_run(error, step, counts, monkeypatch):
    def fail(*arguments):
        raise error

    recorder = Recorder()
    recorder.step_finished = lambda record: record.step == step and fail()
    if step == "evaluation":
        monkeypatch.setattr(Evaluator, "_evaluate", fail)
    with prepared("", [recorder]) as trainer, pytest.raises(type(error)):
        trainer.run()
    assert (read_restarts(FOLDER).count, read_attempts(FOLDER).count) == counts


def test_a_crash_loop_falls_back_and_then_ends():
    for step in (7, 7, 7, 6, 6):
        with prepared() as trainer:
            assert trainer.position.step == step
    with raises(CheckpointError, "5 jobs"), prepared():
        pass
    with prepared("train.epochs=2", resume=True) as trainer:
        trainer.run()
    assert (read_restarts(FOLDER).count, read_attempts(FOLDER).count) == (0, 0)


@pytest.mark.parametrize(
    ("code", "is_warned"), [(errno.EIO, True), (errno.EIO, False), (errno.EACCES, True)]
)
@pytest.mark.parametrize("step", [7, 9])
def test_a_stop_request_ends_the_wait_for_a_file_system(code, is_warned, step, monkeypatch):
    def read(batches, current):
        if current < step:
            return
        recorder.stop_after *= not is_warned
        raise OSError(code, "unreadable")

    monkeypatch.setattr("mpidl.train.feed.guarded.GuardedBatches.read", read)
    with prepared("", [recorder := Recorder()]) as trainer:
        if code == errno.EIO and is_warned:
            assert trainer.run().stopped and f"stopping at {step}" in recorder.events
        else:
            with raises(MpidlError, "unreadable"):
                trainer.run()
    assert (trainer.saver.files.save_count, read_restarts(FOLDER).count) == (step > 7, 0)


@pytest.mark.parametrize("check", ["replicas", "data"])
def test_nothing_is_saved_after_a_failed_check(check, monkeypatch):
    def fail(*arguments, synchronized=check == "data"):
        if synchronized:
            raise DataError(check, agreed=True)

    with prepared() as trainer, raises(DataError, check):
        method = (
            (type(trainer.parts.data), "wait_checked")
            if check == "data"
            else (ReplicaGuard, "check")
        )
        monkeypatch.setattr(*method, fail)
        trainer.run()
    assert list_steps() == [3, 6, 7]


def test_a_new_run_deletes_an_earlier_one_only_on_request():
    stale = ["trackers/id", "tensorboard/events.1", "metrics.jsonl", "checkpoints/attempts.json"]
    for path in (Path("run", name) for name in [*stale, "checkpoints/a.partial", "notes.txt"]):
        path.parent.mkdir(exist_ok=True)
        path.write_text("1")
    for remedy in ("--resume,", "--resume-from .*best.h5"):
        with raises(ConfigError, remedy), prepared(resume=False):
            pass
        for path in ckpt.list_checkpoints(FOLDER):
            path.rename(f"{path}.bad")
    with raises(CheckpointError, "--resume-from"), prepared(resume=True):
        pass
    with prepared(overwrite=True):
        pass
    files = {path.name for path in Path("run").rglob("*") if path.is_file()}
    assert files == {"config.json", "notes.txt", "samples.bin"}
    for number in "12":
        Path("run/metrics.jsonl").write_text(number)
        with prepared():
            assert Path(f"run/metrics-{number}.jsonl").read_text() == number


def test_a_linear_fit_competes_for_the_best_model():
    with ShardWriter("linear") as writer:
        x = np.random.default_rng(0).random((16, 3), "f4")
        writer.append(x=x, y=x.sum(axis=1))
    settings = "data.train=linear data.validation=linear task.best=loss task.linear_path=true"
    settings += " train.output=fit optim.name=adam optim.lr=1 optim.warmup_steps=3"
    at_zero = {"resume_from": Path("fit/checkpoints/best.h5")}
    for epochs, how, evaluations in [(1, {}, 2), (2, {}, 1), (1, at_zero, 1)]:
        if how:
            with prepared(settings, **how):
                assert list_steps(Path("fit/checkpoints")) == [0]
        with prepared(f"{settings} train.epochs={epochs}", [recorder := Recorder()]) as trainer:
            trainer.run()
        assert recorder.events.count("evaluated 16") == evaluations
        assert read_step(at_zero["resume_from"]) == 0


@pytest.mark.parametrize(
    "feature",
    ["optim.ema=0.5", "sync.strategy=zero", "sync.strategy=local_sgd", "sync.strategy=hogwild"],
)
def test_a_stop_and_a_failed_evaluation_change_no_result(feature, monkeypatch):
    def fail(*arguments):
        raise DataError("evaluation", agreed=True)

    settings = f"{feature} train.epochs=2 optim.lr=0.1 checkpoint.mode=async train.output=runs/"
    expected = train(f"{settings}whole")
    train(f"{settings}parts", recorder := Recorder(stop_after=1))
    assert len(recorder.steps) <= 3
    with monkeypatch.context() as patch, raises(DataError, "evaluation"):
        patch.setattr(Evaluator, "_evaluate", fail)
        train(f"{settings}parts")
    np.testing.assert_equal(train(f"{settings}parts"), expected)


def test_a_module_keeps_its_frozen_weights_its_attributes_and_its_code(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setattr("mpidl.checkpoint.stores.file.MIN_BYTES", 1)
    Path("net.py").write_text(NET)
    settings = "model={name='net.py:Net',kernels='pytorch'} optim.lr=0.1 train.epochs=2"
    expected = train(settings, overwrite=True)
    train(f"{settings} train.max_steps=2", overwrite=True)
    (frozen,) = FOLDER.glob("frozen-*")
    Path("link").hardlink_to(frozen)
    Path("net.py").write_text(f"{NET}\nVERSION = 2")
    with raises(MpidlError, "accept_changes"):
        train(settings)
    np.testing.assert_equal(train(f"{settings} checkpoint.accept_changes=true"), expected)
    assert frozen.samefile("link")
    copies = {path.read_text() for path in Path("run/code").rglob("*") if path.is_file()}
    assert {NET, Path("net.py").read_text()} <= copies
    assert ["model.code" in each.environment for each in read_meta(6).origins] == [False, True]
    assert read_meta(6).module_call


@pytest.mark.parametrize(
    ("settings", "is_deferred"),
    [
        ("", False),
        ("checkpoint.mode=async", True),
        ("checkpoint.mode=async sync.strategy=zero", False),
    ],
)
def test_a_background_checkpoint_is_a_copy_that_later_steps_complete(settings, is_deferred):
    recorder = Recorder()
    completed = {}
    recorder.saved = lambda record: completed.setdefault(record.step, len(recorder.steps))
    settings += " train.epochs=2 train.global_batch=2"
    with (
        prepared(settings, [recorder], overwrite=True) as trainer,
        pytest.MonkeyPatch.context() as patch,
    ):

        def save(snapshot, original=trainer.saver.files.save, **options):
            live = trainer.parts.model.parameters.values
            assert not is_deferred or not any(
                np.shares_memory(live, p.values) for p in snapshot.pieces
            )
            original(snapshot, **options)

        patch.setattr(trainer.saver.files, "save", save)
        patch.setattr(type(trainer.saver.files), "written", 1.0)  # as with a very fast disk
        trainer.run()
    assert (completed[11] > 11) == is_deferred and completed[11] < completed[22] == 22


def test_replicas_are_compared_early_and_each_phase_is_recorded(monkeypatch):
    events = []
    monkeypatch.setattr(phases, "enter", lambda phase, *step: events.append(phase))
    monkeypatch.setattr(ReplicaGuard, "check", lambda _, step, **options: events.append(step))
    train("train.epochs=4")
    expected = ["evaluate", "checkpoint", 9, 10, "evaluate", "checkpoint", 12]
    assert [each for each in events if each in (*expected, *range(13))] == expected


def test_a_state_that_no_file_holds_is_saved_at_the_end_of_an_epoch_or_run():
    with prepared("train.max_steps=8", overwrite=True) as trainer:
        timetable = Timetable(trainer)
        for step in range(1, 9):
            trainer.position.step = step  # as after a resume from memory
            assert timetable.needs_epoch_checkpoint == (step in (3, 6, 8))
            assert timetable.needs_provisional_checkpoint


def test_a_snapshot_in_memory_knows_of_a_later_best_model_and_yields_to_a_file(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("MPIDL_SAVED", str(tmp_path / "job.saved"))
    settings = f"checkpoint.memory_steps=1 checkpoint.local={tmp_path}"
    with prepared(settings) as trainer, pytest.raises(MemoryError):
        trainer.parts.evaluator.run = failing(MemoryError())
        trainer.run()
    with prepared(settings) as trainer:
        assert "from memory" in trainer.said and "memory" in (tmp_path / "job.progress").read_text()
        saver = trainer.saver
        stored = ckpt.read_best_score(FOLDER)
        file = ckpt.checkpoint_path(FOLDER, 7)
        for known, expected in [(None, stored), (-1.0, stored), (2.0, 2.0)]:
            trainer.position.best_score = known
            snapshots = [trainer.take_snapshot()]
            assert saver.restore_snapshots(snapshots)[0].best_score == expected
            assert saver.restore_snapshots(snapshots, file)[0].best_score == known
        assert saver.restore(file)[0].step == 7
        assert not list(tmp_path.glob("mpidl-state-*/*"))


def test_checkpoints_of_other_releases_kernels_and_optimizers():
    with prepared() as trainer:
        snapshot = trainer.take_snapshot()
        meta = snapshot.meta
        datasets = set(snapshot.datasets)

        def check(datasets=datasets, **changes):
            trainer.saver.restorer.check(replace(meta, **changes), datasets, "file")

        unknown, shorter = (replace(meta.origins[0], samples=count) for count in (UNSET, 21))
        for origins in [(), (unknown,), (shorter, *meta.origins)]:
            check(origins=origins)
        with raises(ConfigError, setting="data.train", where="file"):
            check(origins=(*meta.origins, shorter))
        Path("data", STATE).unlink()  # without commits, the statistics identify the samples
        check(origins=(shorter,))
        with route_messages((said := []).append):
            check(config=meta.config | {"data": {"train_args": {"unused": 1}}})
        assert not said
        of_pytorch = meta.parameters | {"torch1.weight": (0, [1])}
        with raises(ConfigError, "with PyTorch's", setting="model.kernels"):
            check(parameters=of_pytorch)
        with raises(CheckpointError, "another model"):
            check(parameters=of_pytorch, config=meta.config | {"model": {"name": "net.py:Net"}})
        for differing in ("state", "moments"):
            with raises(ConfigError, "configure_optimizers", setting="optim.name"):
                check(datasets ^ {differing})


def test_a_resume_reports_other_cpu_kernels_and_leaked_samples(monkeypatch):
    write_data("leaked", 0, compression="gzip")
    trusted = "leaked data.trust_held_out=true"
    for step, level, validation in [(8, 3, "validation"), (9, 4, trusted)]:
        monkeypatch.setattr(
            NumpyOps, "describe", lambda _, n=level: f"C kernels, level x86-64-v{n}"
        )
        if validation == trusted:
            leak = raises(ConfigError, "too good", setting="data.trust_held_out")
            with leak, prepared("train.max_steps=9 data.validation=leaked"):
                pass
        with prepared(f"train.max_steps={step} data.validation={validation}") as trainer:
            trainer.run()
    assert "was x86-64-v3" in trainer.said
    with prepared("train.max_steps=10 data.validation=leaked") as trainer:
        assert "kernel level" not in trainer.said
        trainer.run()
    assert read_meta(10).origins == read_meta(9).origins and len(read_meta(9).origins) == 3


def test_a_private_run_keeps_its_budget_and_its_order():
    private = "privacy.clip=1 privacy.noise=1 privacy.sampling=shuffle train.max_steps=4"
    train(f"{private} data.order=lanes", overwrite=True)
    assert 0 < read_meta(3).privacy.epsilon < read_meta(4).privacy.epsilon
    with raises(ConfigError, "priva"), prepared():
        pass
    with raises(ConfigError, setting="privacy.sampling"), prepared(f"{private} data.order=uniform"):
        pass
    with prepared(private) as trainer:
        assert "not count" not in trainer.said
        snapshot = trainer.take_snapshot()
        public = replace(snapshot.meta, privacy=None)
        with raises(ConfigError, "priva"):
            trainer.saver.restorer.check(public, set(snapshot.datasets), "file")
    earlier = ckpt.checkpoint_path(FOLDER, 3)
    with prepared(f"{private} data.order=uniform", resume_from=earlier) as trainer:
        assert "not count" in trainer.said


def test_a_student_resumes_with_its_teacher_and_its_frozen_layers():
    Path("run").rename("teacher")
    settings = 'task.distill.run=teacher model.frozen=["dense1"]'
    train(f"{settings} train.max_steps=1")
    with prepared(settings) as trainer:
        assert trainer.position.step == 1


def test_a_job_saves_the_evaluated_state_that_it_has_taken_from_memory():
    with prepared("train.max_steps=9", [recorder := Recorder()]) as trainer:
        trainer.position.step = trainer.position.evaluated = 9
        trainer.run()
    assert list_steps() == [3, 6, 7, 9] and "evaluated 22" not in recorder.events
