"""Ranks of a node draw the initial parameters together: the same bits as of one rank alone."""

from __future__ import annotations

from typing import Any

import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.collectives.shared import SharedNode
from mpidl.errors import MpidlError
from mpidl.models import build_layers
from mpidl.nn import Model
from mpidl.sync import AllReduce, Zero, initial

pytestmark = pytest.mark.mpi


def build() -> Model:
    return Model(
        build_layers("resnet", (8, 8, 3), 5, {"depth": 10, "width": 8}), (8, 8, 3), NumpyOps()
    )


@pytest.mark.core("Zero")
@pytest.mark.ci
@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("make", [AllReduce, Zero])
def test_each_rank_draws_a_part_and_all_have_the_same_bits(
    context: Any, make: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(initial, "LEAST", 1)
    alone = build().parameters
    alone.initialize(3)
    parameters = build().parameters
    parameters._mark_all_set()  # as for each model that mpidl builds
    drawn: list[str] = []
    draw = parameters.initial
    monkeypatch.setattr(parameters, "initial", lambda *args: drawn.append(args[0]) or draw(*args))
    make(parameters, context).initialize(3)
    assert parameters.values.tobytes() == alone.values.tobytes()
    assert parameters.state.tobytes() == alone.state.tobytes()
    if context.size > 1:
        assert len({*drawn} & {*parameters.slots}) < len(parameters.slots)


@pytest.mark.ranks(3)
def test_a_rank_that_is_alone_on_its_node_draws_all(context: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(initial, "LEAST", 1)
    alone, parameters = build().parameters, build().parameters
    alone.initialize(3)
    strategy = AllReduce(parameters, context)
    node = context.comm.Split(context.rank == 0)
    shared = SharedNode(node, strategy.group) if context.rank else None
    monkeypatch.setattr(strategy.group, "shared", shared)
    strategy.initialize(3)
    assert parameters.values.tobytes() == alone.values.tobytes()
    node.Free()


def test_a_draw_that_fails_on_one_rank_ends_all(context: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(initial, "LEAST", 1)
    parameters = build().parameters
    strategy = AllReduce(parameters, context)

    def fail(*args: Any) -> None:
        raise ValueError("no number")

    if context.rank == 0:
        monkeypatch.setattr(parameters, "initial", fail)
    with pytest.raises((MpidlError, ValueError), match="no number"):
        strategy.initialize(0)
