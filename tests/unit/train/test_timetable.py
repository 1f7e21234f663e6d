"""Runs with drawn settings and interruptions save, evaluate, log and end at the stated steps.

`Rules` restates the top of `mpidl/train/timetable.py`. The scores of evaluations are drawn too.
"""

import json
import math
import random
from contextlib import closing, suppress
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl import checkpoint as ckpt
from mpidl.checkpoint.file.reader import read_step
from mpidl.checkpoint.stores import file as file_store
from mpidl.config import build_config
from mpidl.data import ShardWriter
from mpidl.errors import DataError, MpidlError
from mpidl.task import Evaluation
from mpidl.train.evaluator import Evaluator
from mpidl.train.feed.guarded import GuardedBatches
from mpidl.train.observers.events import Observer
from mpidl.train.observers.metrics import MetricsObserver
from mpidl.train.trainer import Trainer

SAMPLES = 23
VARIANTS = [(5, False, 0), (5, True, 4), (9, False, 3), (6, False, 0)]  # batch, drop_last, warmup
ENDINGS = [
    "signal",
    "kill",
    "max_steps",
    "bad read",
    "bad evaluation",
    "killed evaluation",
    "bad hook",
]


class Killed(BaseException):
    pass


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    folder = tmp_path_factory.mktemp("timetable") / "data"
    for seed, name in enumerate(["data", "validation", "test"]):
        with ShardWriter(folder.with_name(name)) as writer:
            x = np.random.default_rng(seed).random((SAMPLES, 3), "f4")
            writer.append(x=x, y=x.argmax(axis=1))
    return folder


def build_tree(data, variant, output):
    batch, drop_last, warmup = variant
    return {
        "data": {"train": str(data), "drop_last": drop_last, "window_bytes": 1, "read_bytes": 0},
        "model": {"name": "mlp", "hidden": [3]},
        "task": {"best": "accuracy"},
        "optim": {
            "name": "adam",
            "schedule": "constant",
            "warmup_steps": warmup,
            "warmup_epochs": 0,
        },
        "train": {"global_batch": batch, "output": str(output), "epochs": 4},
    }


class Job(Observer):
    """Records the events of one job, and ends it in a given way at step `at`."""

    def __init__(self, ending=None, at=None):
        self.ending = ending
        self.at = at
        self.step = 0
        self.start = self.result = None
        self.steps = {}
        self.weights = {}
        self.evaluations = []
        self.saves = []
        self.stops = []
        self.epoch_ends = []

    def run(self, tree, *observers, resume=False, callbacks=()):
        config = build_config(tree, "test")
        self.trainer = Trainer(config, observers=[*observers, self], callbacks=callbacks)
        with closing(self.trainer), suppress(Killed):
            self.trainer.prepare(resume=resume)
            self.result = self.trainer.run()

    def read_weights(self):
        return self.trainer.saver.arrays.collect()["parameters"].tobytes()

    def reach(self, ending, step):
        if ending == self.ending and step >= self.at:
            if "kill" in ending:
                self.trainer.saver.files.finish()
                raise Killed
            raise DataError(ending, agreed=True)

    @property
    def stop_requested(self):
        return self.ending == "signal" and self.step + 1 >= self.at

    def run_started(self, start):
        self.start = start

    def step_finished(self, record):
        self.step = record.step
        self.steps[record.step] = record
        self.weights[record.step] = self.read_weights()
        self.reach("kill", record.step)

    def evaluated(self, record):
        self.evaluations.append((record.step, record.epoch, record.mid_epoch))

    def saved(self, record):
        self.saves.append(record.step)

    def stopping(self, step):
        self.stops.append(step)


@cache
def run_whole(data, variant):
    job = Job()
    job.run(build_tree(data, variant, data.with_name(str(variant))))
    return job


class Rules:
    """Draws the settings of a run, and predicts its jobs. Each step takes one minute."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.variant = batch, drop_last, self.warmup = VARIANTS[seed % 4]
        self.sizes = [batch] * (SAMPLES // batch) + [SAMPLES % batch] * (not drop_last)
        self.epoch = len(self.sizes)
        self.splits = [["validation"], ["validation", "test"], [], ["test"], ["validation"]][
            seed % 5
        ]
        self.train = SimpleNamespace(
            epochs=3,
            steps=rng.choice([0, 10, 11]),
            validate_every=rng.choice([0, 2, 3, 7]) * bool(self.splits),
            patience=rng.choice([0, 0, 2, 3]) * bool(self.splits),
            log_every=rng.choice([1, 3, 4]),
        )
        self.checkpoint = SimpleNamespace(
            every_steps=rng.choice([0, 2, 3, 7]),
            every_minutes=rng.choice([0, 0, 0.5, 1.5]),
            keep=rng.choice([1, 2, 3]),
            keep_every=rng.choice([0, 2, 3]),
            mode=rng.choice(["sync", "async"]),
        )
        self.total = self.train.steps or 3 * self.epoch
        self.hook_stops = rng.choice([0, 0, self.total - 1, self.total - 2])
        self.scores = [((n // 5 + rng.randrange(2)) / 8, rng.randrange(3)) for n in range(16)]
        self.counts_epochs = seed < 15  # with `on_epoch_end`, which keeps every evaluation
        self.train.validate_epochs = rng.choice([2, 2, 4])
        self.files = {}  # by step: the latest evaluation, and those that count for the best

    def is_scheduled(self, step):
        epochs = 1 if self.counts_epochs or step == self.total else self.train.validate_epochs
        return (
            step % (self.epoch * epochs) == 0 or step % (self.train.validate_every or math.inf) == 0
        )

    def find_best(self, steps):
        """Return the first step with the highest accuracy. A validation loss breaks ties."""
        sign = -1 if "validation" in self.splits else 0
        return max(steps, key=lambda n: (self.scores[n][0], sign * self.scores[n][1]), default=-1)

    def _is_over(self, job):
        scores = [self.scores[step][0] for step in self.counted] or [0]
        stalled = len(scores) - 1 - scores.index(max(scores))
        ends = self.total, self.hook_stops or None, job.at if job.ending == "max_steps" else None
        return job.step in ends or 0 < self.train.patience <= stalled

    def _save(self, job):
        if self.files.get(job.step) == (self.evaluated, self.counted):
            return
        job.saves.append(job.step)
        self.files[job.step] = self.evaluated, self.counted
        for step in sorted(self.files)[: -self.checkpoint.keep]:
            if step % (self.checkpoint.keep_every or math.inf):
                del self.files[step]

    def _evaluate(self, job):
        """Evaluate and save if that is due, and return whether the job survives."""
        step = job.step
        if not step or not (self.is_scheduled(step) or self._is_over(job)):
            return True
        if self.splits and self.evaluated != step:
            if job.ending == "bad evaluation" and step >= job.at:
                self._save(job)
                return False
            if job.ending == "killed evaluation" and step >= job.at:
                if self.evaluated is None:
                    self.files[step] = None, ()
                return False
            is_within = self.is_scheduled(step) and step % self.epoch > 0
            job.evaluations.append((step, math.ceil(step / self.epoch), is_within))
            self.evaluated = step
            self.counted += (step,) * (self.is_scheduled(step) and step > self.warmup)
        elif not self.splits and step % self.epoch == 0 and self.counts_epochs:
            self.evaluated = step  # the hook at the end of an epoch
        self._save(job)
        return True

    def predict(self, job):
        """Fill in the events of a job, and return how it ends."""
        job.start = job.step = max(self.files, default=0)
        self.evaluated, self.counted = self.files.get(job.step, (None, ()))
        while self._evaluate(job):
            if self._is_over(job):
                return "finished"
            if job.ending == "bad read" and job.step == job.at:
                self._save(job)
                break
            minutes = job.step - max(self.files, default=0)
            job.step += 1
            if job.step == job.at and job.ending in ("kill", "signal", "bad hook"):
                if job.ending != "kill":
                    self._save(job)
                break
            is_due = job.step % (self.checkpoint.every_steps or math.inf) == 0
            is_due |= 0 < self.checkpoint.every_minutes < minutes
            if job.step % self.epoch == 0:
                is_due |= job.step % (self.checkpoint.keep_every or math.inf) == 0
            is_last = job.step % self.epoch == 0 and self._is_over(job)
            if is_due and not is_last and not self.is_scheduled(job.step):
                self._save(job)
        return job.ending


def run_job(job, rules, tree, whole, output, patch):
    """Run a job with the drawn scores, and return the message of its error."""
    read = GuardedBatches.read

    def evaluate(evaluator, step):
        assert job.read_weights() == whole.weights[step]
        if evaluator is job.trainer.parts.evaluator:
            job.reach("bad evaluation", step)
            job.reach("killed evaluation", step)
        accuracy, loss = rules.scores[step]
        return Evaluation(float(loss), SAMPLES, {"accuracy": accuracy}, accuracy)

    def on_step_end(run):
        job.reach("bad hook", run.step)
        if run.step == rules.hook_stops:
            run.stop()

    patch.setattr(Evaluator, "_evaluate", evaluate)
    patch.setattr(GuardedBatches, "read", lambda it, n: job.reach("bad read", n) or read(it, n))
    patch.setattr(file_store, "time", SimpleNamespace(monotonic=lambda: 60 * job.step))
    hooks = SimpleNamespace(
        on_step_end=on_step_end, on_epoch_end=lambda run: job.epoch_ends.append(run.step)
    )
    if not rules.counts_epochs:
        del hooks.on_epoch_end
    tree["train"]["max_steps"] = job.at if job.ending == "max_steps" else 0
    metrics = MetricsObserver(output, rules.train.log_every)
    try:
        job.run(tree, metrics, resume=job.step > 0, callbacks=[hooks])
    except MpidlError as error:
        return str(error)
    return ""


def check_steps(job, rules, whole, output):
    sizes = rules.sizes * 4
    assert job.start.seen == sum(sizes[: job.start.step])
    for step, record in job.steps.items():
        assert job.weights[step] == whole.weights[step]
        assert (record.loss, record.lr) == (whole.steps[step].loss, whole.steps[step].lr)
        assert (record.samples, record.totals.seen) == (sizes[step - 1], sum(sizes[:step]))
        assert record.epoch == (step - 1) // rules.epoch
        assert record.epochs == math.ceil(rules.total / rules.epoch)
    evaluated = [step for step, *_ in job.evaluations]
    always = [1, job.step, *evaluated]
    logged = [("step", n) for n in job.steps if n in always or n % rules.train.log_every == 0]
    logged += [("evaluation", step) for step in evaluated]
    logged += [("resume", job.start.step)] * (job.start.step > 0)
    logged += [("test", job.step)] * bool(job.result and job.result.test)
    path = output / "metrics.jsonl"
    records = map(json.loads, path.read_text().splitlines())
    assert sorted((record["kind"], record["step"]) for record in records) == sorted(logged)
    path.unlink()


def check_result(job, rules, whole, best):
    result = job.result
    assert (result.steps, result.epochs) == (job.step, math.ceil(job.step / rules.epoch))
    assert ckpt.step_in_name(result.checkpoint) == job.step
    assert job.read_weights() == whole.weights[job.step]
    if rules.splits and rules.evaluated:
        expected = rules.scores[rules.evaluated]
    else:
        epoch = [whole.steps[n + 1] for n in range((result.epochs - 1) * rules.epoch, job.step)]
        values = [(record.metrics["accuracy"], record.loss) for record in epoch]
        expected = np.average(values, axis=0, weights=[record.samples for record in epoch])
    assert [result.quality.metrics["accuracy"], result.quality.loss] == pytest.approx(expected)
    if len(rules.splits) == 2 and not result.stopped:
        assert result.test.checkpoint_step == (best if best > 0 else job.step)
    else:
        assert result.test is None


@pytest.mark.parametrize(
    "seed", [*range(25), *(pytest.param(n, marks=pytest.mark.slow) for n in range(25, 100))]
)
def test_jobs_follow_the_timetable(seed, data, tmp_path, monkeypatch):
    rules = Rules(seed)
    whole = run_whole(data, rules.variant)
    tree = build_tree(data, rules.variant, tmp_path) | {"checkpoint": vars(rules.checkpoint)}
    tree["train"] |= vars(rules.train)
    tree["data"] |= {split: str(data.with_name(split)) for split in rules.splits}
    if rules.train.steps:
        del tree["train"]["epochs"]
    folder = tmp_path / "checkpoints"
    epoch_ends = []
    for ending in [ENDINGS[seed % 7], *rules.rng.sample(ENDINGS, 2), None]:
        first = max(rules.files, default=0)
        at = first + rules.rng.choice([1, 2, 3, 4, rules.epoch - first % rules.epoch])
        if ending == "max_steps":
            at = max(at, rules.warmup + 1)
        if ending in ("max_steps", "bad hook") and 0 < rules.hook_stops <= at:
            continue  # a run with another length would continue after the hook's stop
        outcome = rules.predict(expected := Job(ending, at))
        job = Job(ending, at)
        job.step = first
        with monkeypatch.context() as patch:
            error = run_job(job, rules, tree, whole, tmp_path, patch)
        assert outcome in error if "bad" in outcome else not error
        assert list(job.steps) == list(range(first + 1, expected.step + 1))
        assert (job.evaluations, job.saves) == (expected.evaluations, expected.saves)
        assert job.stops == [at] * (outcome == "signal")
        assert set(map(ckpt.step_in_name, ckpt.list_checkpoints(folder))) == rules.files.keys()
        has_final = outcome == "finished" and rules.splits and (rules.counted or rules.train.steps)
        best = rules.find_best(rules.counted + (job.step,) * bool(has_final))
        assert read_step(folder / ckpt.BEST) == best
        check_steps(job, rules, whole, tmp_path)
        if outcome in ("finished", "signal"):
            assert job.result.stopped == (outcome == "signal")
            check_result(job, rules, whole, best)
        epoch_ends += job.epoch_ends
    assert epoch_ends == list(range(rules.epoch, job.step + 1, rules.epoch)) * rules.counts_epochs
