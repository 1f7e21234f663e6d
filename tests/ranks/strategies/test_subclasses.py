"""Subclasses of the public classes take part in training, compared with a loop on one rank."""

import numpy as np
import pytest

import mpidl
from mpidl import StepBatch, TrainingStep, nn, optim, sync
from mpidl.collectives import all_reduce
from mpidl.config import build_config
from mpidl.data import ShardWriter
from mpidl.models import build_layers
from tests.support.training.shared_path import shared_path  # noqa: F401

pytestmark = pytest.mark.mpi
STEPS, RATE = 4, 0.1


def draw_batch(step, ranks):
    """Return the samples that these ranks have in a step."""
    parts = [np.random.default_rng([step, rank]).normal(size=(8, 4)) for rank in ranks]
    x = np.concatenate(parts).astype(np.float32)
    return x, x[:, :3].argmax(1)


def build_model():
    model = nn.Model([nn.Dense(6, activation="gelu"), nn.Dense(3)], (4,), mpidl.create_ops("numpy"))
    model.parameters.initialize(0)
    return model


def train_plainly(ranks, update=lambda gradients: RATE * gradients, steps=range(STEPS)):
    """Return the weights after gradient descent on the samples of these ranks."""
    model = build_model()
    for step in steps:
        x, y = draw_batch(step, ranks)
        outputs, backward = model.forward(x, train=True)
        backward(nn.CrossEntropy(model.ops)(outputs, y, len(x)).gradient)
        model.parameters.values[:] -= update(model.parameters.gradients)
    return model.parameters.values


class PlainSGD(optim.SGD):
    def __init__(self, parameters, ops):
        super().__init__(parameters, ops, momentum=0.0, weight_decay=0.0)


def build_step(context, strategy_class, optimizer_class=PlainSGD, step_class=TrainingStep):
    model = build_model()
    strategy = strategy_class(model.parameters, context)
    optimizer = optimizer_class(strategy.shard, model.ops)
    training = step_class(model, nn.CrossEntropy(model.ops), strategy, optimizer, context)
    strategy.start()
    return training


def train(context, *classes):
    training = build_step(context, *classes)
    for step in range(STEPS):
        batch = StepBatch.whole(*draw_batch(step, [context.rank]), context.size)
        training.run(iter([batch]), RATE, step=step)
    training.synchronize(STEPS)
    return training.model.parameters.values


class PlainSum(sync.SynchronousStrategy):
    def step(self, scalars, update):
        row = scalars.row("float64")
        all_reduce(row, comm=self.group)
        all_reduce(self.parameters.gradients, comm=self.group)
        self.sums = sync.StepScalars(*row.tolist())
        update()
        return self.sums


class EveryStep(sync.ParameterAveraging):
    def step(self, scalars, update):
        update()
        self.diverge()
        self.average()
        return self.meet(scalars)


class HalvedGradients(sync.AllReduce):
    def on_gradients_ready(self, start, stop):
        self.parameters.gradients[start:stop] *= 0.5
        super().on_gradients_ready(start, stop)


class HalvedSGD(PlainSGD):
    def step(self, lr):
        super().step(lr / 2)


class HalvedStep(TrainingStep):
    def run(self, batches, lr, *, step=0, flags=None):
        return super().run(batches, lr / 2, step=step, flags=flags)


@pytest.mark.parametrize(
    ("classes", "factor"),
    [
        ([PlainSum], 1),
        ([EveryStep], 1),
        ([HalvedGradients], 0.5),
        ([sync.AllReduce, HalvedSGD], 0.5),
        ([sync.AllReduce, PlainSGD, HalvedStep], 0.5),
    ],
    ids=["synchronous", "averaging", "all-reduce", "optimizer", "step"],
)
def test_an_overridden_method_decides_the_update(context, classes, factor):
    expected = train_plainly(range(context.size), lambda gradients: factor * RATE * gradients)
    np.testing.assert_allclose(train(context, *classes), expected, atol=1e-5)


class Adagrad(optim.Optimizer):
    buffers = ("squares",)

    def _update(self, lr):
        gradients = self.parameters.gradients
        self.state["squares"] += gradients**2
        self.parameters.values[:] -= lr * gradients / np.sqrt(self.state["squares"] + 0.01)


@pytest.mark.parametrize("strategy", [sync.AllReduce, sync.Zero])
def test_a_custom_optimizer_keeps_its_state(context, strategy):
    squares = []

    def update(gradients):
        squares.append(gradients**2)
        return RATE * gradients / np.sqrt(sum(squares) + 0.01)

    expected = train_plainly(range(context.size), update)
    np.testing.assert_allclose(train(context, strategy, Adagrad), expected, atol=1e-5)


class Independent(sync.AsynchronousStrategy):
    def begin_epoch(self, budget):
        self.remaining = iter(range(budget))

    def next_step(self):
        return next(self.remaining, None)

    def apply_gradients(self, lr, update):
        update(lr)
        self.staleness[0] += 1


def test_a_custom_asynchronous_strategy_chooses_its_steps(context):
    training = build_step(context, Independent)
    strategy = training.strategy
    strategy.begin_epoch(STEPS)
    strategy.serve()
    while (step := strategy.next_step()) is not None:
        training.run(iter([StepBatch.whole(*draw_batch(step, [context.rank]))]), RATE, step=step)
    expected = train_plainly([context.rank])
    np.testing.assert_allclose(training.model.parameters.values, expected, atol=1e-5)
    strategy.end_epoch()


class HalvedParallelStep(mpidl.ModelParallelStep):
    def run(self, batches, lr, *, step=0, flags=None):
        return super().run(batches, lr / 2, step=step, flags=flags)


@pytest.mark.ci
@pytest.mark.parametrize("layout", ["tensor", "pipeline"])
def test_a_model_parallel_step_may_be_overridden(context, layout):
    text = np.random.default_rng(0).integers(0, 16, (4, 9))

    def read_losses(step_class, rate):
        parallel = mpidl.ModelParallel.of(mpidl.ParallelConfig(**{layout: 2}), context)
        layers, part = parallel.divide(build_layers("gpt", (8,), 16, {"size": "tiny"}), (8,))
        model = nn.Model(layers, (8,), mpidl.create_ops("numpy"), part=part)
        model.parameters.initialize(0)
        parallel.connect(model)
        strategy = sync.AllReduce(model.parameters, parallel.replicas)
        optimizer = PlainSGD(strategy.shard, model.ops)
        training = step_class(model, nn.CrossEntropy(model.ops), strategy, optimizer, parallel)
        strategy.start()
        batches = (StepBatch.whole(text[:, :-1].copy(), text[:, 1:].copy()) for _ in range(3))
        losses = [training.run(batches, rate, step=step).mean_loss for step in range(3)]
        parallel.free()
        return losses

    assert read_losses(HalvedParallelStep, 2 * RATE) == read_losses(mpidl.ModelParallelStep, RATE)


class ShortTrainer(mpidl.Trainer):
    @property
    def planned_steps(self):
        return min(super().planned_steps, 2)


class NamedPredictor(mpidl.Predictor):
    def __init__(self, path):
        super().__init__(path)
        self.template = "class {}"


@pytest.mark.ci
def test_a_trainer_and_a_predictor_may_be_subclassed(context, shared_path):
    x, y = draw_batch(0, [context.rank, 7, 8])
    with ShardWriter(shared_path / "data", labels="y", comm=context) as writer:
        writer.append(x=x, y=y)
    settings = {
        "data": {"train": str(shared_path / "data")},
        "model": {"name": "mlp", "hidden": [6]},
        "train": {"epochs": 3, "global_batch": 16, "output": str(shared_path / "run")},
    }
    trainer = ShortTrainer(build_config(settings, "test"), context, observers=[])
    try:
        trainer.prepare()
        assert trainer.run().steps == 2
    finally:
        trainer.close()
    plain, named = (kind(shared_path / "run") for kind in (mpidl.Predictor, NamedPredictor))
    np.testing.assert_equal(named.predict({"x": x}), plain.predict({"x": x}))
