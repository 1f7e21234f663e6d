"""The plateau schedule follows the direction of its metric."""

from types import SimpleNamespace

import msgspec
import pytest

from mpidl.config import OptimConfig, TrainConfig
from mpidl.config.plan import RunPlan
from mpidl.train.optimization.build import Rates


@pytest.mark.parametrize(("metric", "is_reduced"), [("accuracy", False), ("loss", True)])
def test_rising_values_are_progress_for_accuracy_but_not_for_loss(metric, is_reduced):
    plateau = {"metric": metric, "patience": 1}
    settings = {"lr": 0.1, "warmup_epochs": 0, "schedule": "plateau", "plateau": plateau}
    task = SimpleNamespace(
        metric_names=("accuracy",),
        declares_metrics=True,
        is_larger_better=lambda name: name != "loss",
    )
    optim = msgspec.convert(settings, OptimConfig)
    config = SimpleNamespace(optim=optim, train=TrainConfig(epochs=9))
    rates = Rates(RunPlan(config, 1), None, task)
    initial = rates.at(0)
    for step in range(1, 6):
        rates.observe(SimpleNamespace(loss=step / 10, metrics={"accuracy": step / 10}), step)
    assert (rates.at(6) < initial) == is_reduced
