"""Learning-rate schedules."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.config import build_config
from mpidl.errors import ConfigError
from mpidl.nn import Dense, Model
from mpidl.optim import OPTIMIZERS, LearningRate, OneCycle, Plateau


def test_warm_up_is_linear_and_reaches_the_peak() -> None:
    rate = LearningRate(0.4, 100, "constant", warmup_steps=4)
    assert [rate.at(step) for step in range(6)] == pytest.approx([0.1, 0.2, 0.3, 0.4, 0.4, 0.4])


def test_cosine_falls_from_peak_to_floor() -> None:
    rate = LearningRate(0.4, 110, "cosine", warmup_steps=10, floor=0.1)
    assert (
        rate.at(10) == pytest.approx(0.4)
        and rate.at(60) == pytest.approx(0.22)
        and rate.at(110) == pytest.approx(0.04)
    )
    rates = [rate.at(step) for step in range(10, 120)]
    assert rates == sorted(rates, reverse=True) and rates[-1] == pytest.approx(0.04)


def test_steps() -> None:
    rate = LearningRate(1.0, 100, "step", milestones=[30, 60], gamma=0.5)
    assert [rate.at(step) for step in (0, 29, 30, 59, 60, 99)] == [1, 1, 0.5, 0.5, 0.25, 0.25]


def peer() -> tuple[Any, Any]:
    """PyTorch's schedules, and an optimizer for them."""
    torch = pytest.importorskip("torch")
    parameters = [torch.nn.Parameter(torch.zeros(1))]
    return torch.optim.lr_scheduler, torch.optim.SGD(parameters, lr=0.4, momentum=0.9)


@pytest.mark.parametrize("steps", [1, 3, 10, 57])
@pytest.mark.parametrize("share", [0.0, 0.13, 0.3, 0.9])
def test_one_cycle_is_that_of_pytorch(steps: int, share: float) -> None:
    schedules, optimizer = peer()
    cycle = OneCycle(0.4, steps, OneCycle.Options(pct_start=share))
    theirs = schedules.OneCycleLR(optimizer, 0.4, total_steps=steps, pct_start=share)
    for step in range(steps):
        group = optimizer.param_groups[0]
        assert cycle.at(step) == pytest.approx(group["lr"], rel=1e-7)
        assert cycle.momentum(step) == pytest.approx(group["momentum"], rel=1e-7)
        optimizer.step()
        if step < steps - 1:
            theirs.step()


VALUES = [3.0, 2.0, 2.0, 1.9999, 2.5, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 0.5, 0.6, 0.7, 0.8, 0.9]


@pytest.mark.parametrize("maximize", [False, True])
@pytest.mark.parametrize("cooldown", [0, 2])
@pytest.mark.parametrize("values", [VALUES, [float("nan"), *VALUES]])
def test_plateau_is_that_of_pytorch(
    values: Sequence[float], cooldown: int, *, maximize: bool
) -> None:
    """Also where the state moves to another run in between."""
    schedules, optimizer = peer()
    options = Plateau.Options(factor=0.5, patience=1, threshold=1e-3, cooldown=cooldown, floor=0.1)
    plateau = Plateau(LearningRate(0.4, 100), options)
    theirs = schedules.ReduceLROnPlateau(
        optimizer,
        mode="max" if maximize else "min",
        factor=0.5,
        patience=1,
        threshold=1e-3,
        cooldown=cooldown,
        min_lr=0.04,
    )
    rates = []
    for step, value in enumerate(values):
        plateau.observe(value, maximize=maximize)
        theirs.step(value)
        rates.append(plateau.at(step))
        assert rates[-1] == pytest.approx(optimizer.param_groups[0]["lr"], rel=1e-7)
        state, plateau = plateau.state(), Plateau(LearningRate(0.4, 100), options)
        plateau.load_state(state)
        assert not list(state.names())
    assert len(set(rates)) > 2


def test_a_schedule_of_momentum_needs_one() -> None:
    optim = {"name": "lbfgs", "schedule": "one_cycle"}
    tree = {"data": {"train": "data"}, "model": {"name": "mlp"}, "optim": optim}
    with pytest.raises(ConfigError, match="without momentum") as caught:
        build_config(tree, "test")
    assert "cycle_momentum = false" in caught.value.remedy
    optim["one_cycle"] = {"cycle_momentum": False}
    assert build_config(tree, "test").optim.schedule == "one_cycle"


WITH_MOMENTUM = [name for name in sorted(OPTIMIZERS) if OPTIMIZERS[name].momentum_option]


@pytest.mark.parametrize("name", WITH_MOMENTUM)
def test_every_optimizer_takes_a_momentum(name: str) -> None:
    """With the one that it has anyway nothing changes, with another one something does."""
    ended = []
    for momentum in (None, 0.9, 0.5):
        model = Model([Dense(3)], (2,), NumpyOps())
        model.parameters.initialize(0)
        optimizer = OPTIMIZERS[name](model.parameters, model.ops)
        for value in (1.0, -0.5):
            model.parameters.gradients[:6] = value
            if momentum is not None:
                optimizer.use_momentum(momentum)
            optimizer.step(0.1)
        ended.append(np.array(model.parameters.values))
    np.testing.assert_array_equal(ended[0], ended[1])
    assert not np.array_equal(ended[1], ended[2])
