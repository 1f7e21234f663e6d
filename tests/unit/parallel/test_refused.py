"""Models and samples that cannot be divided are refused with what would work."""

from __future__ import annotations

from typing import Any, cast

import pytest

from mpidl.errors import ConfigError
from mpidl.models import build_layers
from mpidl.nn import Dense, MixtureOfExperts
from mpidl.parallel.layers.experts import divide_experts
from mpidl.parallel.layers.sharded import DividedHeads
from mpidl.parallel.ranks import reject_torch_module
from mpidl.parallel.samples import RankInGroup, SampleParts
from mpidl.parallel.section import ParallelConfig
from mpidl.parallel.sequence import divide_samples
from mpidl.parallel.tensor import find_splits
from tests.support.raising import raises

FOUR = cast(Any, RankInGroup(0, 4))


@pytest.mark.parametrize(
    ("rules", "wanted"),
    [
        ({"conv*": "columns"}, r"'conv\*'.*no layer"),
        ({"dense*": "whole", "dense2": "whole"}, r"dense2.*'dense\*'"),
        ({"dense1": "halves"}, "'halves'"),
        (
            {"dense1": "columns", "dense2": "gathered"},
            "dense1.*outputs.*dense2",
        ),
        ({"dense1": "rows"}, "dense1.*inputs"),
    ],
)
def test_rules_that_do_not_fit_a_model(rules: Any, wanted: str) -> None:
    layers = [Dense(8, relu=True), Dense(8), Dense(8)]
    with pytest.raises(ConfigError) as caught:
        find_splits(layers, (8,), 2, rules)
    assert caught.match(wanted)


def test_experts_and_heads_are_divided_equally() -> None:
    with pytest.raises(ConfigError, match=r"6 experts .* 4 ranks.*\n?.*\[1, 2, 3, 6\]"):
        divide_experts([MixtureOfExperts(6, 8)], FOUR)
    attention: Any = build_layers("gpt", (8,), 5, {"width": 12, "depth": 1, "heads": 6})[1]
    inner = attention.parts[0][1].parts[1][1]
    with pytest.raises(ConfigError, match=r"6 heads .* 4 ranks.*\n?.*\[1, 2, 3, 6\]"):
        DividedHeads(inner, FOUR)


def test_lengths_are_divided_equally() -> None:
    SampleParts(FOUR, 24, balanced=True)
    with pytest.raises(ConfigError, match=r"multiple of 8"):
        SampleParts(FOUR, 20, balanced=True)


@pytest.mark.parametrize(
    ("name", "shape", "wanted"),
    [
        ("vit", (224, 224, 3), r"\[1, 2, 7, 14\]"),  # 14 rows of patches
        ("mlp", (12, 12), r"parallel\.sequence = 1"),
    ],
)
def test_samples_that_the_first_layer_needs_whole(
    name: str, shape: tuple[int, ...], wanted: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        divide_samples(build_layers(name, shape, 5, {}), shape, FOUR)
    assert caught.match(wanted)


@pytest.mark.parametrize("axis", ["tensor", "pipeline", "sequence", "expert"])
def test_a_pytorch_module_is_not_sharded(axis: str) -> None:
    torch = pytest.importorskip("torch")
    from mpidl.adapter.module import TorchModule

    layers = [TorchModule(lambda: torch.nn.Linear(8, 8))]
    reject_torch_module(layers, ParallelConfig())
    with raises(ConfigError, setting=f"parallel.{axis}", match="ZeRO"):
        reject_torch_module(layers, ParallelConfig(**{axis: 2}))
