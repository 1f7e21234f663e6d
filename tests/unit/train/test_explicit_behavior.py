"""Metric directions, changes by callbacks, and schedule-free optimizers."""

from __future__ import annotations

import runpy
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl.errors import MpidlError
from mpidl.task.metrics import has_known_direction, is_larger_better
from scripts.metric_meanings import MEANINGS
from tests.support.training.callbacks import (  # noqa: F401
    NET,
    Hooks,
    assert_same_weights,
    project,
    train,
)

AVERAGING = '''
import torch

class Averaging(torch.optim.SGD):
    """Has the interface of a schedule-free optimizer. Switching modes has rounding errors."""

    is_training = False

    def step(self, closure=None):
        assert self.is_training
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["z"] = weight.detach().clone() / 3
        super().step()

    @torch.no_grad()
    def _switch(self, is_training):
        for weight, state in self.state.items() if is_training != self.is_training else ():
            weight.add_(state["z"], alpha=-1 if is_training else 1)
        self.is_training = is_training

    def train(self):
        self._switch(True)

    def eval(self):
        self._switch(False)

class Job(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.weight.data, self.bias.data = torch.eye(3) / 2, torch.ones(3)

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self(batch["x"]), batch["y"].long())

    def validation_step(self, batch):
        return (self.weight.square().sum() - 1.7).abs()

    def configure_optimizers(self):
        return Averaging(self.parameters(), lr=0.3)
'''


def test_direction_follows_from_the_name() -> None:
    larger = "val_accuracy val/acc acc1 top5 top_3 dice auc val_mIoU mAP@50 psnr valF1 r2[error]"
    smaller = "val_loss dice_loss top_1_error rmse[accuracy] val/MAE acc_mse fid"
    assert all(map(is_larger_better, larger.split()))
    assert all(has_known_direction(n) and not is_larger_better(n) for n in smaller.split())
    assert not any(map(has_known_direction, ["score", "capacity", "stop", "accumulated"]))
    assert all(map(has_known_direction, MEANINGS))


@pytest.mark.ci("flag")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "name"),
    [
        pytest.param(lambda net: setattr(net, "beta", 1.0), "beta", id="attribute"),
        pytest.param(lambda net: net[0].requires_grad_(False), "0.bias.requires_grad", id="flag"),
        pytest.param(lambda net: net[1].running_mean.zero_(), "1.running_mean", id="buffer"),
        pytest.param(lambda net: net[0].weight.data.mul_(2), "0.weight", id="data"),
        pytest.param(lambda net: net[1].eval(), "mode", id="eval"),
        pytest.param(lambda net: net.train(), "mode", id="train"),
        pytest.param(lambda net: net.eval()(net[0].weight).sum().backward(), "", id="nothing"),
    ],
)
def test_change_by_a_callback_is_an_error(change: Any, name: str) -> None:
    torch = pytest.importorskip("torch")
    Path("net.py").write_text(NET)
    original = torch.nn.Module.train
    hooks = Hooks(on_epoch_end=lambda run: change(run.module))
    with pytest.raises(MpidlError, match=name) if name else nullcontext():
        train(hooks, model={"name": "net.py:Counting"})
    assert torch.nn.Module.train is original


@pytest.mark.ci
def test_schedule_free_optimizer_is_evaluated_and_exported_in_eval_mode() -> None:
    torch = pytest.importorskip("torch")
    Path("job.py").write_text(AVERAGING)
    module, losses, weights = runpy.run_path("job.py")["Job"](), [], []
    optimizer, batch = module.configure_optimizers(), dict(np.load("a.npz"))
    for _ in range(5):
        optimizer.train()
        optimizer.zero_grad()
        module.training_step({k: torch.from_numpy(v) for k, v in batch.items()}).backward()
        optimizer.step()
        optimizer.eval()
        losses.append(module.validation_step(None).item())
        weights.append(module.weight.detach().clone())
    best = int(np.argmin(losses))
    assert best < 4  # the final test must load another checkpoint
    np.savez("b.npz", **{key: array[:4] for key, array in batch.items()})
    assert mpidl.cli.main.main(["shard", "b.npz", "--out", "test"]) == 0
    data = {"train": "data", "validation": "data", "test": "test"}
    settings = {"model": {"name": "job.py:Job"}, "data": data, "epochs": 5}
    result = train(train={"global_batch": 32}, **settings)
    assert result.quality.loss == pytest.approx(losses[-1], abs=1e-5)
    assert result.test.quality.loss == pytest.approx(losses[best], abs=1e-5)
    torch.testing.assert_close(mpidl.load("run").module.weight, weights[best])
    train(output="cut", train={"global_batch": 32, "max_steps": 2}, **settings)
    train(output="cut", train={"global_batch": 32}, **settings)
    assert_same_weights("run", "cut")
