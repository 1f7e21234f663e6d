"""Unused, unfrozen, changed and shared parameters of modules train as in one PyTorch process."""

from functools import partial

import numpy as np
import pytest

from mpidl import fleet
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.compression import CompressionChoice
from mpidl.errors import ConfigError
from mpidl.nn import Model
from mpidl.optim import AdamW
from mpidl.options import Place
from mpidl.sync.consistency import require_identical
from tests.support.raising import raises

pytest.importorskip("torch")
from mpidl.adapter.module import TorchModule
from tests.unit.adapter import dynamic_modules as modules

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
STRATEGIES = {
    "allreduce": {},
    "thread": {"overlap": "thread", "bucket_mib": 1e-5},
    "masked": {"overlap": "layers", "bucket_mib": 1e-5, "masked": True},
    "zero1": {"name": "zero", "stage": 1},
    "zero2": {"name": "zero", "stage": 2, "bucket_mib": 1e-5},
    "zero3": {"name": "zero", "stage": 3},
}


@pytest.fixture
def make_step(context):
    return partial(modules.make_step, ops=NumpyOps(), context=context)


@pytest.mark.ci("thread", "zero3")
@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["allreduce", "thread", "zero1", "zero2", "zero3"])
def test_steps_equal_pytorch(make_step, strategy, capsys):
    for name in ("Branches", "Staged", "Constrained", "Tables", "Reentrant"):
        kind = getattr(modules, name)
        actual = modules.train(make_step(kind, strategy=STRATEGIES[strategy]))
        modules.assert_close(actual, modules.train_with_pytorch(kind))
    assert "warning" not in capsys.readouterr().err


@pytest.mark.ranks(2, 4)
def test_zero_2_holds_few_gradients_and_equals_zero_1(make_step):
    step = make_step(modules.Deep, strategy=STRATEGIES["zero2"])
    sharded, whole = (
        modules.train(step),
        modules.train(make_step(modules.Deep, strategy=STRATEGIES["zero1"])),
    )
    for name, values in whole.items():
        np.testing.assert_allclose(sharded[name], values, rtol=0, atol=1e-6, err_msg=name)
    report = step.strategy.report()
    assert 0 < report["window_bytes"] < report["whole_bytes"] / 4


@pytest.mark.slow
def test_masked_sums_wait_for_all_parts_of_a_gradient(make_step):
    step = make_step(modules.Reentrant, strategy=STRATEGIES["masked"], optimizer="sgd")
    modules.assert_close(modules.train(step), modules.train_with_pytorch(modules.Reentrant, "sgd"))


def test_changes_that_differ_between_ranks_are_named_and_merged(make_step, context, capsys):
    step = make_step(modules.DataInitialized)
    require_identical(step.strategy.group, modules.train(step))
    assert ("torch1.block.bias" in capsys.readouterr().err) == context.is_root


@pytest.mark.ci("sign")
@pytest.mark.slow
@pytest.mark.parametrize("name", ["sign", "local_sgd", "gossip", "robust"])
def test_unused_parameters_keep_their_values(make_step, name):
    strategy = {"name": name}
    if name == "sign":
        strategy = {"compression": CompressionChoice.read({"name": name}, Place())}
    step = make_step(modules.Branches, strategy=strategy)
    before, after = modules.train(step, ()), modules.train(step)
    np.testing.assert_allclose(after["torch1.never.weight"], before["torch1.never.weight"], 1e-6)
    assert not np.allclose(after["torch1.last.weight"], before["torch1.last.weight"])


def test_a_strategy_that_cannot_train_unfrozen_parameters_names_them(make_step):
    step = make_step(modules.Staged, strategy=STRATEGIES["masked"])
    with raises(ConfigError, location="torch1.block.weight", agreed=True):
        modules.train(step)


def test_a_fleet_loop_skips_unused_parameters(context):
    model = Model([TorchModule(modules.Branches)], (5,), NumpyOps())
    model.parameters.initialize(0)
    fleet.init("allreduce")
    optimizer = fleet.distributed_optimizer(
        AdamW(model.parameters, model.ops, weight_decay=1), model
    )
    before = model.parameters.value("torch1.never.weight").copy()
    x, y = modules.make_batch(context.rank)
    outputs, backward = model.forward(x, train=True)
    backward(outputs - y, optimizer.on_gradients_ready)
    optimizer.step(0.1, count=len(x))
    np.testing.assert_array_equal(model.parameters.value("torch1.never.weight"), before)
    assert optimizer.optimizer.missed.keys() == {"torch1.never.weight", "torch1.never.bias"}
