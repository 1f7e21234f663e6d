"""Resident samples and bursts give the bits and the records of single steps that stream."""

import json
import sys
from contextlib import closing

import numpy as np
import pytest

from mpidl.config import build_config
from mpidl.data import ShardWriter
from mpidl.errors import MpidlError, NumericsError
from mpidl.train.feed import resident
from mpidl.train.observers.events import Observer
from mpidl.train.observers.metrics import MetricsObserver
from mpidl.train.step import bursts
from mpidl.train.step.lone_steps import find_lone_steps
from mpidl.train.trainer import Trainer
from tests.gpu.mock_cupy.counters import counted, is_in_mpidl
from tests.ranks.gpus import fresh_gpus

pytestmark = [pytest.mark.mpi, pytest.mark.slow]
SAMPLES = 61  # 5 full batches, and one sample that leaves ranks and micro-batches empty
VARIANTS = {
    "plain": {},
    "classes": {"data": {"label": "y"}, "task": {"name": "classification", "linear_path": None}},
    "dropout": {"model": {"dropout": 0.3}, "train": {"micro_batches": 4}},
    "double": {"train": {"precision": "float64"}, "optim": {"clip_norm": 0.1, "ema": 0.9}},
    "ring": {"sync": {"algorithm": "ring"}},
    "zero": {"sync": {"strategy": "zero"}},
    "buckets": {"sync": {"bucket_mib": 0.001}},
    "uniform": {"data": {"order": "uniform", "drop_last": True}},
    "drawn": {"data": {"epoch_samples": 40}, "train": {"validate_every": 7}},
    "saves": {"checkpoint": {"every_steps": 9, "keep_every": 12, "keep": 50}},
    "plateau": {"optim": {"schedule": "plateau"}},
}


@pytest.fixture
def folder(context, shared_path):
    """A folder with shards, which are sorted by their class."""
    for name, count in (("train", SAMPLES), ("test", 9)):
        x = np.random.default_rng(count).normal(3, 2, size=(count, 5)).astype("f4")
        x = np.array_split(x[x[:, 0].argsort()], context.size)[context.rank]
        with ShardWriter(shared_path / name) as writer:
            writer.append(x=x, values=np.sin(x[:, :3]) + x[:, 2:], y=(x[:, 0] > 3).astype("i8"))
    return shared_path


@pytest.fixture(params=["cpu", "gpu", "gpu-3", "gpu-8"])
def backend(request):
    """The CPU, or mock GPUs whose streams run in some order."""
    if request.param == "cpu":
        yield "numpy"
    else:
        with fresh_gpus(f"devices=4,seed={request.param[4:] or 0}"):
            yield "gpu"


class Run:
    """A finished job. `way` is "bursts", "resident" for single steps, or "streamed"."""

    def __init__(self, context, folder, backend, way, changes=None, observers=(), output=None):
        output = folder / (output or way)
        sections = {
            "data": {"train": str(folder / "train"), "validation": str(folder / "test")},
            "task": {"name": "regression", "linear_path": "auto"},
            "model": {"name": "mlp", "hidden": [20, 12], "activation": "silu"},
            "optim": {"name": "adamw", "lr": 0.01, "schedule": "cosine", "warmup_steps": 5},
            "train": {"epochs": 7, "validate_epochs": 3, "global_batch": 12, "output": str(output)},
            "backend": {"name": backend},
        }
        sections["data"] |= {"feature": "x", "label": "values"}
        for name, values in (changes or {}).items():
            merged = sections.get(name, {}) | values
            sections[name] = {key: value for key, value in merged.items() if value is not None}
        observers = [*observers, *([MetricsObserver(output, 4)] if context.is_root else [])]
        self.bursts, take = [], bursts.SynchronousBursts.take

        def take_burst(*arguments):
            before = trainer.position.step
            flags = take(*arguments)
            self.bursts.append(range(before, trainer.position.step))
            return flags

        self.trainer = trainer = Trainer(build_config(sections, "t"), context, observers=observers)
        with closing(trainer), pytest.MonkeyPatch.context() as patch:
            patch.setattr(bursts.SynchronousBursts, "take", take_burst)
            patch.setattr(bursts, "SECONDS", 1e3 if context.rank else 1e4)
            patch.setattr(resident, "CHUNK_BYTES", 700)
            if way == "streamed":  # one rank without room is enough
                patch.setattr(resident, "MEMORY_FRACTION", 0 if context.is_root else 1)
            elif way == "resident":
                patch.setattr(bursts, "allows_bursts", lambda *arguments: not context.is_root)
            trainer.prepare(auto_resume=True)
            self.result = trainer.run()
            step = trainer.parts.step
            arrays = step.model.parameters.values, *step.optimizer.state.values()
            self.state = [step.model.ops.to_host(array).copy() for array in arrays]
        context.barrier()
        self.records = [*map(json.loads, (output / "metrics.jsonl").read_text().splitlines())]
        self.seconds = [record.pop("seconds") for record in self.records if "seconds" in record]
        self.files = sorted(path.name for path in output.glob("checkpoints/step-*.h5"))

    @property
    def crosses_epochs(self):
        steps = self.trainer.parts.steps
        return any(burst[0] // steps != burst[-1] // steps for burst in self.bursts)


@pytest.mark.core("plain-cpu")
@pytest.mark.ci("plain-gpu", "dropout-gpu-3", "ring-gpu-8", "saves-cpu", "classes-cpu")
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("backend", ["cpu", "gpu", "gpu-3", "gpu-8"], indirect=True)
@pytest.mark.parametrize("variant", VARIANTS)
def test_bursts_equal_single_steps(context, folder, backend, variant):
    streamed, single, fast = (
        Run(context, folder, backend, way, VARIANTS[variant])
        for way in ("streamed", "resident", "bursts")
    )
    assert streamed.trainer.parts.feed.resident is None and single.trainer.parts.feed.resident
    assert not streamed.bursts and not single.bursts
    # A checkpoint that is written in the background ends a burst at an unknown step.
    assert fast.bursts if variant == "saves" else fast.crosses_epochs
    if (variant, backend, context.size) == ("plain", "numpy", 1):
        assert find_lone_steps(fast.trainer.parts) is not None
    for run in (single, fast):
        np.testing.assert_equal(run.state, streamed.state)
        if backend == "gpu":  # single steps read the counter one step late
            for record in (*run.records, *streamed.records):
                record.pop("sent_bytes", None)
        assert run.records == streamed.records and run.files == streamed.files
        assert run.trainer._average.seen == streamed.trainer._average.seen
    assert fast.seconds == sorted(fast.seconds)


class Stopper(Observer):
    """Requests a stop after it has been asked some times."""

    def __init__(self, calls):
        self._calls = calls

    @property
    def stop_requested(self):
        self._calls -= 1
        return self._calls < 0


@pytest.mark.ci("cpu", "gpu-3")
@pytest.mark.ranks(1, 2)
def test_a_run_that_one_rank_stops_resumes_with_equal_bits(context, folder, backend):
    whole = Run(context, folder, backend, "streamed")
    asks_per_burst = backend == "gpu" or context.size == 1
    stoppers = [Stopper(4 if asks_per_burst else 13)] * (context.rank == context.size - 1)
    stopped = Run(context, folder, backend, "bursts", observers=stoppers)
    assert stopped.result.stopped and 3 < stopped.result.steps < 42 and stopped.bursts
    assert len(set(context.allgather_object(stopped.result.steps, int))) == 1
    np.testing.assert_equal(Run(context, folder, backend, "bursts").state, whole.state)


@pytest.mark.ci("cpu", "gpu")
@pytest.mark.ranks(1, 2)
def test_a_loss_that_is_not_finite_names_its_step(context, folder, backend, monkeypatch):
    trainers, run = [], Trainer.run
    monkeypatch.setattr(Trainer, "run", lambda self: trainers.append(self) or run(self))
    rate = "mpidl.train.optimization.build.Rates.at"
    monkeypatch.setattr(rate, lambda self, step: 1e30 if step == 9 else 0.01)
    for way in ("streamed", "bursts"):
        with pytest.raises((NumericsError, MpidlError), match="not finite at step 11"):
            Run(context, folder, backend, way)
    models = [trainer.parts.model for trainer in trainers]
    np.testing.assert_equal(*(model.ops.to_host(model.parameters.values) for model in models))
    context.barrier()
    assert json.loads((folder / "bursts/metrics.jsonl").read_text().splitlines()[-1])["step"] == 10


class EachStep(Observer):
    def __init__(self):
        self.steps = []

    def step_finished(self, record):
        self.steps.append(record.step)


class EachEpoch(Observer):
    count = 0

    def epoch_finished(self):
        self.count += 1


@pytest.mark.ci
@pytest.mark.ranks(2)
def test_observers_of_one_rank_get_all_their_events(context, folder):
    steps, epochs = EachStep(), EachEpoch()
    assert not Run(context, folder, "numpy", "bursts", observers=[steps] * context.rank).bursts
    run = Run(context, folder, "numpy", "bursts", observers=[epochs] * context.rank, output="b")
    assert max(map(len, run.bursts)) > 1 and not run.crosses_epochs
    assert context.is_root or (steps.steps == [*range(1, 43)] and epochs.count == 7)


@pytest.mark.ci
@pytest.mark.ranks(1)
def test_the_host_does_little_in_a_step_on_a_gpu(context, folder):
    def measure(epochs):
        calls = [0]

        def count(frame, event, argument):
            calls[0] += event == "call" and is_in_mpidl(frame)

        train = {"epochs": epochs, "validate_epochs": 99, "global_batch": 2}
        with counted() as asked:
            sys.setprofile(count)
            try:
                Run(context, folder, "gpu", "bursts", {"train": train}, output=f"run{train}")
            finally:
                sys.setprofile(None)
        return np.array([calls[0], sum(asked.waits.values()), asked.calls])

    with fresh_gpus():
        measure(1)  # imports and compiles
        calls, waits, queued = (measure(7) - measure(3)) / (4 * 31)
    assert calls <= 30 and waits <= 1 / 16 and queued <= 1.5
