"""A loop stops at a loss that is not finite, unless it allows skipped steps."""

import numpy as np
import pytest

from mpidl import fleet, nn, optim
from mpidl.errors import ConfigError, NumericsError

pytestmark = [pytest.mark.mpi, pytest.mark.ranks(2)]


@pytest.fixture
def start(context, monkeypatch):
    def start(strategy, **options):
        monkeypatch.setattr("mpidl.fleet.ranks._context", None)
        fleet.init(strategy, comm=context)
        layers = [nn.Dense(4), nn.BatchNorm(), nn.Dense(1)]
        model = nn.Model(layers, (2,), fleet.create_ops("numpy"))
        adam = optim.Adam(model.parameters, model.ops)
        return fleet.distributed_optimizer(adam, model, **options)

    return start


def take_step(optimizer, seed, *, is_bad=False):
    x = np.random.default_rng([seed, optimizer.context.rank]).normal(size=(6, 2)).astype("f4")
    y = x[:, :1].copy()
    y[2] = np.nan if is_bad else y[2]
    outputs, backward = optimizer.model.forward(x, train=True)
    result = nn.MSELoss(optimizer.model.ops)(outputs, y, optimizer.loss_divisor(len(x)))
    backward(result.gradient, optimizer.on_gradients_ready)
    optimizer.step(0.01, loss=result.total, count=len(x))


@pytest.mark.parametrize("strategy", ["allreduce", "zero"])
def test_all_ranks_stop_after_the_allowed_skips(start, context, strategy):
    with start(strategy) as clean:
        take_step(clean, 0)
        take_step(clean, 2)
    with start(strategy, skip_nonfinite=1) as optimizer:
        take_step(optimizer, 0)
        take_step(optimizer, 1, is_bad=context.rank == 1)
        take_step(optimizer, 2)
        with pytest.raises(NumericsError, match=r"rank 1.* not finite at step 4, after 1 skip"):
            take_step(optimizer, 3, is_bad=context.rank == 1)
    assert np.array_equal(optimizer.model.parameters.values, clean.model.parameters.values)


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd", "gossip"])
def test_the_first_bad_loss_stops_and_changes_no_weight(start, strategy):
    with start(strategy) as optimizer:
        before = optimizer.model.parameters.values.copy()
        with pytest.raises(NumericsError, match="not finite at step 1"):
            take_step(optimizer, 0, is_bad=True)
        assert np.array_equal(optimizer.model.parameters.values, before)


def test_only_a_summed_loss_can_be_skipped(start):
    with pytest.raises(ConfigError) as error:
        start("local_sgd", skip_nonfinite=3)
    assert error.value.option == "skip_nonfinite"
