"""Training keeps a submodule in the eval mode that the user has set."""

from __future__ import annotations

import numpy as np
import pytest

import mpidl
from mpidl.errors import ConfigError

torch = pytest.importorskip("torch")
nn = torch.nn


class Tuned(nn.Module):
    def __init__(self, freeze=True):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)).train(not freeze)
        self.head = nn.Linear(4, 1)

    def forward(self, x):
        return self.head(self.backbone(x))


class Kept(Tuned):
    def train(self, mode=True):
        super().train(mode)
        self.backbone.eval()
        return self


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["instance", "class", "override"])
def test_statistics_stay_fixed(kind, tmp_path):
    net = Tuned(freeze=False)
    net.backbone.eval()
    net = nn.Sequential(net.backbone, net.head)
    model = {"instance": net, "class": Tuned, "override": Kept}[kind]
    x = np.random.default_rng(0).normal(size=(20, 3))
    run = mpidl.fit(x, x[:, 0], model=model, epochs=1, output=tmp_path / "run")
    assert not next(run.module.children())[1].num_batches_tracked


def test_only_a_mode_that_matters_is_kept():
    from mpidl.adapter.tracking.effects import find_eval_parts

    assert "0.backbone" in find_eval_parts(nn.Sequential(Tuned()))
    assert "0" in find_eval_parts(nn.Sequential(nn.Dropout().eval()))
    assert not find_eval_parts(nn.Sequential(nn.Dropout(0).eval(), nn.Linear(1, 1).eval(), Kept()))
    assert not find_eval_parts(Tuned().eval())
    pretrained = type("Bert", (Tuned,), {"__module__": "transformers.bert"})().eval()
    assert not find_eval_parts(nn.Sequential(pretrained))
    assert find_eval_parts(nn.Sequential(pretrained.requires_grad_(False)))


def test_attributes_may_hide_the_methods_of_a_submodule():
    from mpidl.adapter.tracking.effects import find_eval_parts

    block = Tuned().eval()
    block.modules = block.parameters = list(block.backbone)
    assert "0" in find_eval_parts(nn.Sequential(block))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this PyTorch has no TorchScript")
@pytest.mark.parametrize("layer", [nn.Dropout(), nn.Dropout(0.0), nn.BatchNorm1d(3), nn.Tanh()])
@pytest.mark.parametrize("conversion", ["script", "trace", "freeze"])
def test_torchscript_is_kept_if_training_changes_its_output(layer, conversion):
    from mpidl.adapter.tracking.effects import find_eval_parts

    x = torch.arange(60.0).reshape(20, 3)
    block = nn.Sequential(layer).eval()
    block = torch.jit.trace(block, x) if conversion == "trace" else torch.jit.script(block)
    net = nn.Sequential(torch.jit.freeze(block) if conversion == "freeze" else block)
    parts = find_eval_parts(net)
    before = net(x)
    assert bool(parts) != torch.equal(net.train()(x), before)


class Traced(Tuned):
    def __init__(self):
        super().__init__()
        self.backbone = torch.jit.trace(self.backbone, torch.ones(2, 3))


@pytest.mark.ci
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_instance_with_a_traced_backbone_gets_a_remedy(tmp_path):
    x = np.random.default_rng(0).normal(size=(20, 3))
    with pytest.raises(ConfigError, match=r"(?s)not a plain constant.*pass the class"):
        mpidl.fit(x, x[:, 0], model=Traced(), output=tmp_path / "run")
