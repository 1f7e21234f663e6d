"""Tied weights with strategies that let gradients leave early, or keep parts of the model."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.comm.context import init
from mpidl.nn import Model
from mpidl.parallel.pipeline.schedule import SCHEDULES
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.sync import AllReduce, Zero
from tests.support.training.model_parallel import (
    CASES,
    alone,
    batches,
    check_equal,
    make_model,
    train,
)

pytestmark = [pytest.mark.mpi, pytest.mark.ci]
CASE = CASES["gpt, tied"]
SMALL = 2000 / 2**20  # MiB of a bucket: less than a layer


@pytest.fixture(scope="module")
def reference() -> tuple[Model, list[Any]]:
    """What one rank computes: the model, and the scalars of its steps."""
    whole = make_model(CASE)
    return whole, train(whole, CASE, alone(init()), batches(whole, CASE, 0, 1), 1)


@pytest.mark.core("AllReduce-options0")
@pytest.mark.parametrize(
    ("strategy", "options"),
    [(AllReduce, {"overlap": "layers"}), (Zero, {"stage": 2}), (Zero, {"stage": 3})],
)
def test_replicas_compute_what_one_rank_does(
    context: Any, reference: Any, strategy: Any, options: Any
) -> None:
    whole, wanted = reference

    def make(parameters: Any, ranks: Any) -> Any:
        made = strategy(parameters, ranks, strategy.Options(bucket_mib=SMALL, **options))
        made.initialize(1)
        return made

    feed = batches(whole, CASE, context.rank, context.size)
    model = make_model(CASE)
    found = train(model, CASE, context, feed, context.size, strategy=make)
    losses = [[own.loss for own in run] for run in (found, wanted)]
    np.testing.assert_allclose(losses[0], losses[1], rtol=1e-5)


@pytest.mark.core("1f1b-AllReduce")
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize(
    ("schedule", "strategy"), [*((name, AllReduce) for name in SCHEDULES), ("zero-bubble", Zero)]
)
def test_stages_share_one_parameter(
    context: Any, reference: Any, schedule: str, strategy: Any
) -> None:
    whole, wanted = reference
    division = Division.of(ParallelConfig(schedule=schedule, pipeline=context.size), context)
    model = make_model(CASE, division)
    found = train(model, CASE, division, batches(whole, CASE, 0, 1), 1, strategy=strategy)
    np.testing.assert_allclose([s.loss for s in found], [s.loss for s in wanted], rtol=1e-5)
    check_equal(model, whole, 1e-5)
    assert len(model.parameters.tied_copies) == (0 < context.rank == context.size - 1)
