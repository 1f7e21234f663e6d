"""User-defined strategies written for 0.1.0 train like the equivalent built-in strategies."""

from __future__ import annotations

import warnings

import numpy as np
import pytest

from mpidl import sync
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model
from mpidl.optim import SGD
from mpidl.train.step.engine import StepBatch, TrainingStep

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.filterwarnings("ignore:.*outdated since mpidl:DeprecationWarning"),
]
STEPS, BATCH, RATE = 7, 4, 0.1


def summed(parameters, context):
    class Summed(sync.Strategy):
        def __init__(self, parameters, context):
            super().__init__(parameters)
            self.ranks = Group(context.comm, name="summed")

        def begin(self):
            broadcast(self.parameters.values, comm=self.ranks)

        def step(self, own, apply):
            all_reduce(self.parameters.message, comm=self.ranks)
            apply()
            return sync.StepScalars.read(self.parameters.spare, self.parameters)

    return Summed(parameters, context)


def averaged_by_hand(parameters, context):
    class Averaged(sync.Strategy):
        local_mean = True
        count = 0

        def begin(self):
            self.group = Group(context.comm, name="averaged")
            broadcast(self.part.values, comm=self.group)

        def step(self, own, apply):
            apply()
            self.count += 1
            if self.count % 3 == 0:
                all_reduce(self.parameters.values, comm=self.group, op="mean")
            return own

        def settle(self):
            all_reduce(self.parameters.values, comm=self.group, op="mean")
            self.average_optimizers(self.group)
            return super().settle()

    return Averaged(parameters)


def averaged_by_replicas(parameters, context):
    class Averaged(sync.Replicas):
        count = 0

        def step(self, own, apply):
            apply()
            self._apart = True
            self.count += 1
            if self.count % 3:
                return self.remember(own)
            self.combine()
            return self.meet(own)

    return Averaged(parameters, context, "averaged")


def local_sgd(parameters, context):
    return sync.LocalSGD(parameters, context, sync.LocalSGD.Options(steps=3))


def train(context, make, *, own_loop=False):
    """Return the parameters, the optimizer state and the scalars of the last step."""
    model = Model(build_layers("mlp", (6,), 3, {"hidden": (8,)}), (6,), NumpyOps())
    model.parameters.initialize(context.rank)  # the strategy must broadcast rank 0's values
    strategy, loss = make(model.parameters, context), CrossEntropy(model.ops)
    optimizer = SGD(strategy.shard, model.ops, momentum=0.9)
    step = TrainingStep(model, loss, strategy, optimizer, context)
    strategy.begin() if own_loop else strategy.start()
    rng = np.random.default_rng(context.rank)
    for _ in range(STEPS):
        x, y = rng.standard_normal((BATCH, 6)).astype(np.float32), rng.integers(0, 3, BATCH)
        if not own_loop:
            sums = step.run(iter([StepBatch.whole(x, y, context.size)]), RATE)
            continue
        outputs, backward = model.forward(x, train=True)
        result = loss(outputs, y, BATCH if strategy.local_mean else BATCH * context.size)
        backward(result.gradient, strategy.ready)
        scalars = sync.StepScalars(loss=result.total, count=BATCH)
        strategy.note(scalars)
        sums = strategy.step(scalars, lambda: optimizer.step(RATE))
    strategy.settle() if own_loop else step.synchronize(STEPS)
    return np.concatenate([strategy.values(), *optimizer.state.values(), [sums.loss, sums.count]])


@pytest.mark.parametrize("own_loop", [True, False])
@pytest.mark.parametrize(
    ("legacy", "builtin"),
    [(summed, sync.AllReduce), (averaged_by_hand, local_sgd), (averaged_by_replicas, local_sgd)],
)
def test_subclass_matches_builtin_strategy(context, legacy, builtin, own_loop):
    actual = train(context, legacy, own_loop=own_loop)
    np.testing.assert_allclose(actual, train(context, builtin), rtol=1e-4, atol=1e-6)


def test_overrides_of_a_builtin_strategy_are_called_once(context):
    calls = []

    class Parent(sync.LocalSGD):
        def begin(self):
            calls.append("parent")
            super().begin()

    class Child(Parent):
        def begin(self):
            calls.append("child")
            super().begin()

        def settle(self):
            calls.append("settle")
            return super().settle()

    actual = train(context, lambda *args: Child(*args, steps=3))
    assert calls == ["child", "parent", "settle"]
    np.testing.assert_array_equal(actual, train(context, local_sgd))


def test_asynchronous_subclass_receives_the_gradients(context):
    class Alone(sync.Independent):
        def open_epoch(self, budget): ...

        def claim(self):
            return 0

        def push(self, lr, apply):
            apply(lr)

    def never_averaged(parameters, context):
        strategy = sync.LocalSGD(parameters, context, sync.LocalSGD.Options(steps=STEPS + 1))
        strategy.synchronize = sync.StepScalars
        return strategy

    actual = train(context, lambda *args: Alone(*args, workers=context.size, name="alone"))
    np.testing.assert_array_equal(actual, train(context, never_averaged))


def test_later_subclass_may_use_deprecated_names_for_other_purposes(context):
    with warnings.catch_warnings():
        warnings.simplefilter("error")

        class Current(sync.SynchronousStrategy):
            def settle(self, scalars):
                scalars.write(self.parameters)
                all_reduce(self.parameters.message, comm=self.group)

            def step(self, scalars, update):
                self.part = "unrelated"
                self.settle(scalars)
                update()
                return sync.StepScalars.read(self.parameters)

        actual = train(context, Current)
    np.testing.assert_allclose(actual, train(context, sync.AllReduce), rtol=1e-4, atol=1e-6)
