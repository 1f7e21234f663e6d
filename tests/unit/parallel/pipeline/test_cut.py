"""Cuts between layers: no better one exists, and every stage has a layer."""

from __future__ import annotations

from itertools import combinations, pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.models import build_layers
from mpidl.nn import Dense, Flatten
from mpidl.parallel.pipeline.cut import balance, cut_at, cut_layers, measure_layers
from tests.support.raising import raises


@pytest.mark.ci
@given(st.lists(st.integers(0, 50), min_size=1, max_size=9), st.data())
@settings(max_examples=200, deadline=None)
def test_no_cut_is_better(costs: list[int], data: st.DataObject) -> None:
    parts = data.draw(st.integers(1, len(costs)))
    found = balance([float(cost) for cost in costs], parts)
    assert [index for part in found for index in part] == list(range(len(costs)))
    assert len(found) == parts and all(found)
    every = (
        max(sum(costs[low:high]) for low, high in pairwise((0, *edges, len(costs))))
        for edges in combinations(range(1, len(costs)), parts - 1)
    )
    assert max(sum(costs[index] for index in part) for part in found) == min(every)


def test_the_blocks_of_a_transformer_are_shared_out() -> None:
    layers = build_layers("gpt", (32,), 50, {"width": 64, "depth": 8, "heads": 4})
    sizes = [len(part) for part in cut_layers(layers, (32,), 4, "compute")]
    assert sum(sizes) == len(layers) and max(sizes) - min(sizes) <= 2


def test_each_stage_has_parameters() -> None:
    layers = build_layers("mlp", (4, 4), 3, {"hidden": (4, 4)})  # flatten, dense, dense, dense
    assert cut_layers(layers, (4, 4), 3, "compute") == [range(2), range(2, 3), range(3, 4)]


def test_more_stages_than_layers_are_refused() -> None:
    with raises(ConfigError, "9 stages", setting="parallel.pipeline"):
        cut_layers(build_layers("mlp", (8,), 3, {"hidden": (4,)}), (8,), 9, "parameters")


def test_stages_begin_where_they_are_told_to() -> None:
    layers = build_layers("mlp", (6,), 3, {"hidden": (4, 4, 4)})
    assert cut_at(layers, (6,), ["dense2", "dense4"], 3) == [range(2), range(2, 4), range(4, 5)]
    for names in (["dense2"], ["dense4", "dense2"], ["dense2", "dense9"], ["flatten1", "dense2"]):
        with pytest.raises(ConfigError, match="cut_at"):
            cut_at(layers, (6,), names, 3)
    with raises(ConfigError, "flatten1.*parameters", setting="parallel.cut_at"):
        cut_at(layers, (6,), ["dense1", "dense3"], 3)
    tied = build_layers("gpt", (8,), 5, {"width": 12, "depth": 1, "heads": 2, "tied": True})
    with raises(ConfigError, "dense1.*parameters", setting="parallel.cut_at"):
        cut_at(tied, (8,), ["dense1"], 2)


@pytest.mark.ci
def test_the_time_of_each_layer_is_measured() -> None:
    layers = build_layers("gpt", (16,), 30, {"width": 16, "depth": 1, "heads": 2})
    seconds = measure_layers(layers, (16,), NumpyOps())
    assert len(seconds) == len(layers) and min(seconds) > 0
    found = cut_layers(layers, (16,), 2, "measured", [0.0, 9.0, 1.0, 1.0, 1.0])
    assert found == [range(2), range(2, 5)]


@pytest.mark.parametrize("wrong", ["layer2", "dense1"])
def test_each_cut_that_a_remedy_lists_works(wrong):
    layers = [Flatten(), Dense(4), Dense(4), Dense(2), Flatten()]
    with pytest.raises(ConfigError) as raised:
        cut_at(layers, (6,), [wrong], 2)
    names = raised.value.remedy.partition(": ")[2].split(", ")
    assert [len(cut_at(layers, (6,), [name], 2)) for name in names] == [2, 2]
