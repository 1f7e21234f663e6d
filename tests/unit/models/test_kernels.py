"""model.kernels: our layers in place of a module of a user's own."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.base.log import route_messages
from mpidl.errors import ConfigError
from mpidl.models import build_layers
from mpidl.models.custom import as_stored
from mpidl.models.summary import say_remarks
from mpidl.nn import FlatParameters, Model, SelfAttention
from mpidl.parallel.layers.sharded import DividedHeads
from mpidl.parallel.samples import RankInGroup
from tests.support.requirements import needs_c_kernels

pytestmark = pytest.mark.ci

pytest.importorskip("torch")
NET = """
import torch


class Net(torch.nn.Module):
    def __init__(self, outputs, odd: bool = False):
        super().__init__()
        self.inner, self.out = torch.nn.Linear(6, 8), torch.nn.Linear(8, outputs)
        self.function = torch.erf if odd else torch.relu

    def forward(self, x):
        return self.out(self.function(self.inner(x)))
"""


def build(folder: Path, **options: Any) -> tuple[Model, list[str]]:
    """The model with the weights of a seed, and what is said about it."""
    path = folder / "net.py"
    path.write_text(NET)
    model = Model(build_layers(f"{path}:Net", (6,), 3, options), (6,), NumpyOps())
    model.parameters.initialize(4)
    notes: list[str] = []
    with route_messages(notes.append):
        say_remarks(model)
    return model, notes


@needs_c_kernels
def test_our_layers_begin_as_the_module(tmp_path: Path, rng: np.random.Generator) -> None:
    x = rng.standard_normal((5, 6)).astype(np.float32)
    (theirs, _), (ours, notes) = (build(tmp_path, kernels=k) for k in ("pytorch", "auto"))
    assert [layer.kind for layer in ours.layers] == ["dense", "dense"]
    assert len(notes) == 1 and "kernels" in notes[0] and "PyTorch" not in notes[0]
    y, wanted = (np.asarray(model.forward(x)[0]) for model in (ours, theirs))
    np.testing.assert_allclose(y, wanted, rtol=1e-5, atol=1e-6)


def test_what_keeps_a_module_in_pytorch_is_said(tmp_path: Path) -> None:
    model, notes = build(tmp_path, kernels="auto", odd=True)
    assert [layer.kind for layer in model.layers] == ["torch"]
    assert len(notes) == 1 and "net.py:12" in notes[0] and " erf " in notes[0]
    with pytest.raises(ConfigError, match=r"net\.py:12.* erf\b"):
        build(tmp_path, kernels="mpidl", odd=True)


def test_a_checkpoint_decides_which_kernels_it_is_loaded_with(tmp_path: Path) -> None:
    with as_stored(["torch1.inner.weight"]):
        assert [layer.kind for layer in build(tmp_path, kernels="auto")[0].layers] == ["torch"]


GROUPED = """
from torch import nn


def net(groups: int = 1):
    return nn.Sequential(nn.Conv2d(16, 16, 5, groups=groups), nn.Flatten(), nn.Linear(256, 3))
"""


@needs_c_kernels
def test_auto_leaves_slow_shapes_in_pytorch_and_says_so(tmp_path: Path) -> None:
    (tmp_path / "grouped.py").write_text(GROUPED)

    def first_layer(**options):
        return build_layers(f"{tmp_path}/grouped.py:net", (8, 8, 16), 3, options)[0]

    kept = first_layer(kernels="auto", groups=2)
    assert kept.kind == "torch" and "slower" in kept.remark
    assert first_layer(kernels="mpidl", groups=2).kind == "conv2d"
    assert first_layer(kernels="auto", groups=16).kind == "conv2d"
    with as_stored(["conv2d1.weight"], verify=True):  # a run that was converted stays so
        assert first_layer(kernels="auto", groups=2).kind == "conv2d"


def test_auto_does_not_convert_without_the_c_kernels(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("mpidl.adapter.convert.speed.supported_levels", list)
    assert [layer.kind for layer in build(tmp_path, kernels="auto")[0].layers] == ["torch"]


def test_ranks_that_divide_heads_begin_with_their_part() -> None:
    import torch

    from mpidl.adapter.convert.conversion import Conversion
    from mpidl.adapter.convert.weights import state_of

    module = torch.nn.TransformerEncoderLayer(8, 2, 8, 0.0, batch_first=True)
    found = Conversion(module, (3, 8)).make()
    found.draw_by(lambda origin, seed: origin.from_module(state_of(module)))
    every = [one for layer in found.layers for one in layer.walk()]
    whole = next(one for one in every if isinstance(one, SelfAttention))
    parts = [DividedHeads(whole, cast(Any, RankInGroup(rank, 2))) for rank in range(2)]
    own = [FlatParameters(part.declare((3, 8)), NumpyOps()) for part in parts]
    weight = module.self_attn.out_proj.weight.detach().numpy().T
    joined = np.concatenate([one.initial("out.weight", 0) for one in own])
    np.testing.assert_array_equal(joined, weight)
