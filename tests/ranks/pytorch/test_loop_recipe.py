"""The warmup and the recipe of the lossy methods in a PyTorch training loop."""

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.nn import FlatParameters, ParameterSpec
from mpidl.optim import AdamW
from mpidl.sync import STRATEGIES, RunInfo, StepScalars
from tests.support.raising import raises

torch = pytest.importorskip("torch")
import mpidl.torch as hvd  # noqa: E402

pytestmark = [pytest.mark.mpi, pytest.mark.ci]


@pytest.fixture(scope="module", autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


def wrap(length=256, **options):
    weight = torch.nn.Parameter(torch.ones(length))
    optimizer = torch.optim.AdamW([weight], 0.01, weight_decay=0.1)
    return weight, hvd.DistributedOptimizer(optimizer, **options)


def draw_gradients(rank, steps):
    return np.random.default_rng(rank).normal(1, 4, (steps, 256)).astype(np.float32)


@pytest.mark.parametrize("options", [{"compression": "sign"}, {"strategy": "gossip", "period": 9}])
def test_the_warmup_equals_one_process(options):
    weight, optimizer = wrap(warmup_steps=3, **options)
    plain = torch.nn.Parameter(torch.ones(256))
    reference = torch.optim.AdamW([plain], 0.01, weight_decay=0.1)
    gradients = torch.tensor(np.stack([draw_gradients(rank, 4) for rank in range(hvd.size())]))
    is_equal = []
    for step in range(4):
        weight.grad = gradients[hvd.rank(), step].clone()
        plain.grad = gradients[:, step].mean(dim=0)
        optimizer.step()
        reference.step()
        is_equal.append(torch.allclose(weight, plain, atol=1e-5))
    assert is_equal == [True, True, True, False]


@pytest.mark.parametrize("name", ["local_sgd", "gossip"])
def test_the_recipe_treats_both_adams_alike(context, name):
    weight, optimizer = wrap(strategy=name, recipe=True, warmup_steps=4)
    parameters = FlatParameters([ParameterSpec("p", (256,))], NumpyOps())
    parameters.values[...] = 1
    run = RunInfo(ranks=context.size, warmup_steps=4, recipe=True)
    strategy = STRATEGIES[name](parameters, context, None, run)
    adam = strategy.optimizer = AdamW(parameters, parameters.ops, weight_decay=0.1)
    for gradient in draw_gradients(hvd.rank(), 30):
        weight.grad = torch.tensor(gradient)
        optimizer.step()
        parameters.gradients[...] = gradient
        strategy.step(StepScalars(count=1), lambda: adam.step(0.01))
    assert strategy._step_length.factor > 1.2
    np.testing.assert_allclose(weight.detach(), parameters.values, atol=1e-4)
    assert optimizer.param_groups[0]["lr"] == 0.01
    assert optimizer.param_groups[0]["weight_decay"] == 0.1


def test_adam_gets_a_note_that_names_the_recipe(capfd):
    wrap(compression="topk", recipe=False)
    assert "recipe" not in capfd.readouterr().err
    wrap(compression="topk")
    assert ("recipe=True" in capfd.readouterr().err) == (hvd.rank() == 0)


def test_the_recipe_needs_the_length_of_the_warmup():
    with raises(ConfigError, "warmup_steps, about 15%"):
        wrap(strategy="local_sgd", recipe=True)


def test_an_option_without_effect_gets_a_note(capfd):
    wrap(warmup_steps=5)
    assert ("sync.warmup_steps" in capfd.readouterr().err) == (hvd.rank() == 0)


def test_a_subclass_of_adam_may_have_another_state():
    class Counting(torch.optim.AdamW):
        def step(self):
            self.state[weight]["calls"] = self.state[weight].get("calls", 0) + 1

    weight = torch.nn.Parameter(torch.ones(2))
    options = {"strategy": "gossip", "recipe": True, "warmup_steps": 1}
    optimizer = hvd.DistributedOptimizer(Counting([weight]), **options)
    weight.grad = torch.ones(2)
    for _ in range(3):
        optimizer.step()
    assert optimizer.state[weight] == {"calls": 3}
