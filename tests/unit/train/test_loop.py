"""What the loop reports and saves if results lag, steps are skipped, or reads fail."""

import errno
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.base.files.lock import LockFile
from mpidl.checkpoint.restarts import read_restarts
from mpidl.checkpoint.retention import PROVISIONAL
from mpidl.data import ShardWriter
from mpidl.errors import CheckpointError, DataError, RunLockError
from mpidl.optim import RunState
from mpidl.step import EPOCH_MEAN
from mpidl.sync import StepScalars
from mpidl.train.feed.guarded import GuardedBatches
from tests.support.raising import raises
from tests.support.training.saved_run import FOLDER, list_steps, prepared, train
from tests.support.training.saved_run import original as original
from tests.support.training.saved_run import saved as saved
from tests.support.training.trainer import Recorder


def fail_reading(patch, step):
    def read(batches, current, original=GuardedBatches.read):
        if current == step:
            raise DataError("unreadable")
        original(batches, current)

    patch.setattr(GuardedBatches, "read", read)
    patch.setattr(GuardedBatches, "depends_on_read", lambda *_: True)


def test_steps_that_a_gpu_has_queued_are_reported_before_they_are_saved(gpu_ops, monkeypatch):
    recorder = Recorder()
    reported = {}
    recorder.saved = lambda record: reported.update({record.step: len(recorder.steps)})
    events = []
    monkeypatch.setattr("mpidl.train.loop.make_room", lambda _: events.append(len(recorder.steps)))
    fail_reading(monkeypatch, 5)
    settings = "backend.name=cupy checkpoint.every_steps=2"
    with prepared(settings, [recorder], overwrite=True) as trainer, raises(DataError, "unreadable"):
        assert trainer.parts.step.lag == 1
        trainer.run()
    assert reported == {2: 2, 3: 3, 4: 4, 5: 5}
    assert events == [2, 3, 3, 3, 4, 5]  # also for the provisional checkpoint and the evaluation
    assert not (FOLDER / PROVISIONAL).exists()


def test_a_stop_in_the_last_queued_step_of_an_epoch_is_not_lost():
    with prepared("", [Recorder()]) as trainer:
        trainer.parts.step.lag = 1
        trainer.observers.append(Stop(lambda: trainer.position.step == 8))
        result = trainer.run()
    assert (result.stopped, result.steps, trainer.position.evaluated) == (True, 9, 6)


class Stop(Recorder):
    def __init__(self, is_requested):
        super().__init__()
        self._is_requested = is_requested

    @property
    def stop_requested(self):
        return self._is_requested()


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd", "hogwild"])
def test_a_failed_read_saves_the_finished_steps(strategy):
    settings = f"sync.strategy={strategy} checkpoint.mode=async"
    for step, how in [(0, "overwrite"), (1, "overwrite"), (2, "resume")]:
        with pytest.MonkeyPatch.context() as patch, raises(DataError, "unreadable"):
            fail_reading(patch, step)
            train(settings, **{how: True})
        assert list_steps() == [1, 2][:step] and (FOLDER / PROVISIONAL).exists() == (step == 1)
        assert read_restarts(FOLDER).count == 0


@pytest.mark.parametrize(
    ("error", "step", "stops"),
    [
        (DataError("", agreed=True), 0, True),
        (DataError("", agreed=True), 1, False),  # the step could not be saved
        (DataError("", agreed=True), 3, True),
        (DataError(""), 3, False),
        (CheckpointError("", agreed=True), 3, False),
    ],
)
def test_an_outage_ends_a_job_quietly_only_if_nothing_is_lost(error, step, stops):
    def before_step():
        if trainer.position.step == step:
            recorder.stop_after = 0
            raise error from OSError(errno.EIO, "")

    with prepared("", [recorder := Recorder()], overwrite=True) as trainer:
        trainer.saver.skips.before_step = before_step
        if stops:
            assert trainer.run().stopped
        else:
            with raises(type(error)):
                trainer.run()


@pytest.mark.parametrize("limit", [0, 9])
def test_skipped_steps_are_left_out_of_the_epoch_averages(limit, rng):
    def take(*arguments, step, **options):
        sums = original_take(*arguments, step=step, **options)()
        total = float(values[step] * counts[step])
        trainer.parts.step.terms = dict.fromkeys(
            ["a", f"{EPOCH_MEAN}b"], (total, int(counts[step]))
        )
        return lambda: replace(sums, loss=total, count=float(counts[step]), present=0.0)

    values = rng.random(12)
    values[[3, 7, 11]] = np.nan  # at each position of an epoch
    counts = np.tile([5, 3, 1], 4)
    with ShardWriter("values") as writer:
        writer.append(x=rng.random((22, 3)), y=rng.random(22))
    recorder = Recorder()
    added = []
    recorder.metrics_added = lambda step, epoch, means: added.append([step, epoch, means["b"]])
    settings = "data={train='values'} task={} optim={} train.epochs=4"
    with prepared(
        f"{settings} train.skip_nonfinite={limit}", [recorder], overwrite=True
    ) as trainer:
        original_take = trainer.parts.step.take
        trainer.parts.step.take = take
        quality = trainer.run().quality
    means = np.ma.average(np.ma.masked_invalid(values).reshape(4, 3), 1, counts[:3])
    np.testing.assert_allclose(added, np.c_[[3, 6, 9, 12], range(4), means])
    assert [quality.loss, quality.samples] == pytest.approx([means[-1], 8])
    for record, value in zip(recorder.steps, values, strict=True):
        expected = {} if limit and np.isnan(value) else {"a": value}
        assert record.metrics == pytest.approx(expected, nan_ok=True)
    assert record.updates == ({"skipped_steps": 3} if limit else {})


@pytest.mark.parametrize("phase", ["loading", "step", "evaluation"])
def test_a_job_that_has_lost_its_lock_reports_and_writes_nothing(phase, monkeypatch):
    def lose(*arguments):
        monkeypatch.setattr(LockFile, "is_lost", lambda *_, **options: True)

    with prepared("", [recorder := Recorder()]) as trainer, raises(RunLockError):
        trainer.parts.evaluator.afterwards = lose
        if phase == "loading":
            lose()
            trainer.saver.prepare_folder(overwrite=True)
        if phase == "step":
            recorder.epoch_started = lose
        trainer.run()
    assert len(recorder.steps) == 2 * (phase == "evaluation")
    assert "evaluated 22" not in recorder.events and list_steps() == [3, 6, 7]


def test_the_moving_average_follows_every_step():
    recorder = Recorder()
    with prepared(
        "optim.ema=0.5 optim.lr=0.1 train.epochs=1", [recorder], overwrite=True
    ) as trainer:
        values = trainer.parts.model.parameters.values
        history = []
        recorder.step_finished = lambda _: history.append(values.copy())
        trainer.run()
        with trainer.parts.evaluator.weights():
            np.testing.assert_allclose(values, np.average(history, 0, [1, 1, 2]), atol=1e-6)


def test_only_a_callback_that_shortens_the_run_is_named():
    for last, stop in [(8, 8), (10, 9), (11, None)]:
        hook = SimpleNamespace(on_step_end=lambda run, stop=stop: run.step == stop and run.stop())
        recorder = Recorder(stop_after=99 if stop else 0)
        with prepared(f"train.max_steps={last}", [recorder], [hook]) as trainer:
            trainer.run()
        assert ("callback has ended" in trainer.said) == (stop == 9)


class Replica(Recorder):
    """Drifts from imagined other ranks in each step, as with local SGD, until it is averaged."""

    drift = 0

    def step_finished(self, record):
        self.drift += 1

    def synchronize(self, step):
        self.drift = 0
        return StepScalars(stop=float(step == 7))  # another rank has received a signal

    def evaluated(self, record):
        assert self.drift == 0

    saved = evaluated

    def state(self):
        return RunState({"drift": np.array([self.drift])})

    def load_state(self, state):
        (self.drift,) = state.take("drift")


def test_replicas_are_averaged_for_good_only_at_the_end_of_an_epoch(monkeypatch):
    settings = "checkpoint.every_steps=1 train.validate_every=4 train.max_steps=7"
    with prepared(settings, [replica := Replica()], overwrite=True) as trainer:
        monkeypatch.setattr(type(trainer.parts.step.shared), "replicas_differ", True)
        trainer.parts.step.synchronize = replica.synchronize
        trainer.saver.stateful["replica"] = replica
        trainer.parts.rate.load_state = None  # the schedule keeps what it has observed
        assert trainer.run().stopped
    for path in ckpt.list_checkpoints(FOLDER):
        drift = ckpt.read_checkpoint(path).state.take("replica.drift")
        assert drift == ckpt.step_in_name(path) % 3
    assert list_steps() == list(range(1, 8))


@pytest.mark.parametrize(
    ("strategy", "is_custom", "expected"),
    [
        ("allreduce", True, [0, 1, 2, 3, 4]),
        ("local_sgd", False, [0, 1, 2, 3]),
        ("local_sgd", True, []),
    ],
)
def test_ranks_wait_for_each_other_only_at_reads(strategy, is_custom, expected, monkeypatch):
    reads = []
    monkeypatch.setattr("mpidl.train.feed.guarded.STAGE_SAMPLES", 1)  # for the job's first window
    monkeypatch.setattr("mpidl.train.feed.guarded.MAX_FILE_SAMPLES", 22)
    monkeypatch.setattr(GuardedBatches, "read", lambda _, step: reads.append(step))
    monkeypatch.setattr("mpidl.train.feed.batches.Feed.make_resident", lambda *_: None)
    kind = property(lambda _: is_custom, lambda *_: None)
    monkeypatch.setattr(GuardedBatches, "is_custom", kind, raising=False)
    train(f"sync.strategy={strategy} train.max_steps=5", overwrite=True)
    assert reads == expected
