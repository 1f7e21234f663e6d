"""Dynamic parameters of PyTorch modules on one rank: optimizers, devices, resuming and errors."""

from functools import partial

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.optim import AdamW
from mpidl.train.step.dynamic_parameters import DeferredGradients, DynamicParameters
from tests.support.queued import queued_step
from tests.support.raising import raises

torch = pytest.importorskip("torch")
from tests.unit.adapter import dynamic_modules as modules  # noqa: E402


@pytest.fixture
def make_step(context):
    return partial(modules.make_step, ops=NumpyOps(), context=context)


@pytest.mark.core("True-Branches")
@pytest.mark.ci
@pytest.mark.parametrize("name", ["Branches", "Staged", "Tables"])
@pytest.mark.parametrize("scale_loss", [False, True])
def test_scaled_and_unscaled_steps_equal_pytorch(make_step, name, scale_loss):
    kind = getattr(modules, name)
    actual = modules.train(make_step(kind, optimizer="sgd", scale_loss=scale_loss))
    modules.assert_close(actual, modules.train_with_pytorch(kind, "sgd"))


@pytest.mark.core("Staged")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["Branches", "Staged", "Constrained", "Tables"])
def test_queued_device_steps_equal_pytorch(make_step, torch_ops, name):
    kind = getattr(modules, name)
    actual = modules.train(make_step(kind, ops=torch_ops, step=queued_step, scale_loss=True))
    modules.assert_close(actual, modules.train_with_pytorch(kind))


class Decaying(AdamW):
    def _update(self, lr):
        super()._update(lr)
        self.parameters.values *= 0.9


@pytest.mark.core("Decaying")
@pytest.mark.ci
@pytest.mark.parametrize("optimizer", ["lars", "lamb", "lbfgs", Decaying])
def test_every_optimizer_leaves_unused_parameters_alone(make_step, optimizer):
    step = make_step(modules.Branches, optimizer=optimizer)
    before, after = modules.train(step, ()), modules.train(step)
    unchanged = {name for name in before if np.array_equal(before[name], after[name])}
    assert unchanged == {"torch1.never.weight", "torch1.never.bias"}


def test_compression_residuals_of_skipped_steps_reach_the_next_update(make_step):
    parameters, name = make_step(modules.Base).model.parameters, "torch1.block.bias"
    deferred = DeferredGradients(parameters)
    for value, skipped in [(1, {name}), (np.inf, {name}), (2, {name}), (4, set())]:
        parameters.gradient(name)[...] = value
        deferred.exchange(skipped)
    assert (parameters.gradient(name) == 7).all()
    assert not deferred.state().shared


def test_evaluation_does_not_change_parameters(make_step):
    step = make_step(modules.Constrained)
    before = modules.train(step, range(3))
    step.model.forward(modules.make_batch(4)[0])
    np.testing.assert_equal(modules.train(step, ()), before)


class Adding(modules.Base):
    def body(self, hidden, rows, step):
        if step == 2:
            self.block.gate = torch.nn.Linear(4, 4, bias=False)
        return self.block(hidden)


class Aliasing(modules.Base):
    def body(self, hidden, rows, step):
        if step == 2:
            self.block.bias.data = self.first.bias.data
        return self.block(hidden)


@pytest.mark.parametrize(("kind", "name"), [(Adding, "gate.weight"), (Aliasing, "bias")])
def test_added_and_aliased_parameters_are_rejected_by_name(make_step, kind, name):
    with raises(ConfigError, location=f"torch1.block.{name}"):
        modules.train(make_step(kind))


class Failing(modules.Constrained):
    def body(self, hidden, rows, step):
        outputs = super().body(hidden, rows, step)
        if step == 3:
            raise ConfigError("failed", where="body")
        return outputs


def test_a_failed_step_leaves_the_parameters_of_the_last_step(make_step):
    step = make_step(Failing)
    before = modules.train(step, range(3))
    with raises(ConfigError, location="body"):
        modules.train(step, [3])
    np.testing.assert_equal(modules.train(step, ()), before)


def test_private_training_warns_instead_of_skipping(make_step, capsys):
    step = make_step(modules.Branches)
    dynamic = DynamicParameters(step.strategy, step.optimizer, private=True)
    outputs, backward = step.model.forward(modules.make_batch(0)[0], train=True)
    backward(outputs)
    dynamic.prepare()
    assert dynamic.is_regular
    assert "torch1.never.weight" in capsys.readouterr().err


class Shrinking(modules.Base):
    def body(self, hidden, rows, step):
        self.block.bias.data.mul_(0.9)
        return self.block(hidden)


class Hiding(modules.Base):
    def body(self, hidden, rows, step):
        if step >= 3:
            self.block.bias[:1].data.zero_()
        return self.block(hidden)


@pytest.mark.core("Hiding")
@pytest.mark.ci
@pytest.mark.parametrize("kind", [Shrinking, modules.DataInitialized, Hiding])
def test_changes_that_cannot_be_exact_are_named(make_step, kind, capsys):
    modules.train(make_step(kind))
    assert capsys.readouterr().err.count("torch1.block.bias") == 1


class Differentiating(modules.Base):
    def body(self, hidden, rows, step):
        if step == 2:
            self.block(hidden.detach()).sum().backward()
        return self.block(hidden)


def test_gradients_from_the_forward_pass_are_discarded_with_a_warning(make_step, capsys):
    actual = modules.train(make_step(Differentiating))
    modules.assert_close(actual, modules.train_with_pytorch(modules.Base))
    assert capsys.readouterr().err.count("torch1.block.weight") == 1
