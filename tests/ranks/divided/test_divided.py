"""Models that ranks divide compute what one rank does: loss, gradients and parameters.

In float64, where 20 steps (`MPIDL_TEST_STEPS=20`) leave rounding far below 1e-5; float32 does not
for all models.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import repeat
from typing import Any

import numpy as np
import pytest

from mpidl.assembly.model_parallel import DividedForward
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import ConfigError
from mpidl.models import MODELS
from mpidl.nn import Model
from mpidl.optim import LAMB
from mpidl.parallel.pipeline.schedule import SCHEDULES
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from mpidl.sync import Zero
from mpidl.train.step.engine import StepBatch
from tests.ranks.counts import on_ranks
from tests.support.training.model_parallel import (
    CASES,
    FEW,
    MICRO_BATCHES,
    Case,
    alone,
    batches,
    check_equal,
    in_one_place,
    make_model,
    own_batches,
    train,
)

pytestmark = pytest.mark.mpi
TOLERANCE = 1e-6
WHOLE = ("mlp",)  # samples without an axis to divide


def meshes(size: int, name: str) -> list[dict[str, int]]:
    """How some ranks may divide a model."""
    axes = ["pipeline", "tensor", *([] if name in WHOLE else ["sequence"])]
    # ranks that divide experts have samples of their own: a micro-batch is not divided by three
    axes += ["expert"] if name == "gpt_moe" and size != 3 else []
    found = [{axis: size} for axis in axes]
    if size == 4:
        pairs = [(a, b) for a in axes for b in axes if a < b]
        found += [{a: 2, b: 2} for a, b in pairs] + [{axis: 2} for axis in axes]
    return found


# 3 ranks give uneven shards, 4 ranks meshes of two axes; the other cases run on 2 and 3
RANKS = {"mlp": (1, 2, 4), "gpt": (1, 2, 3), "gpt, tied": (2, 4), "gpt_moe": (2, 4), "fno": (2, 4)}


@pytest.mark.ci("mlp", "cnn", "gpt")
@pytest.mark.slow
@pytest.mark.parametrize("key", [on_ranks(key, *RANKS.get(key, (2, 3))) for key in CASES])
def test_every_mesh_equals_one_rank(context: Any, key: str) -> None:
    case = CASES[key]
    whole = make_model(case)
    steps: list[Any] = []
    reference = train(whole, case, alone(context), batches(whole, case, 0, 1), 1, gradients=steps)
    for sizes in meshes(context.size, case.name):
        division = Division.of(ParallelConfig(**sizes), context)
        model = make_model(case, division)
        feed, gradients = own_batches(whole, case, division), list[Any]()
        found = train(model, case, division, feed, division.data_ranks.size, gradients=gradients)
        # gradients of tied weights are added stage by stage, not micro-batch by micro-batch
        exact = set(sizes) == {"pipeline"} and "tied" not in case.options
        for own, wanted, *arrays in zip(found, reference, gradients, steps, strict=True):
            assert own.count == wanted.count, sizes
            assert own == wanted or not exact, sizes
            assert math.isclose(own.loss, wanted.loss, rel_tol=TOLERANCE), sizes
            assert math.isclose(own.correct, wanted.correct, abs_tol=1e-9), sizes
            check_equal(model, whole, 0 if exact else TOLERANCE, tuple(arrays))
        check_equal(model, whole, 0 if exact else TOLERANCE)
        check_outputs(model, whole, division, case)


@pytest.mark.slow
def test_gpus_divide_products_with_their_activations(context: Any, gpu_ops: Any) -> None:
    """A gradient goes through the activation before it is summed over the ranks."""
    case, found = CASES["gpt"], []
    for ops in (NumpyOps(), gpu_ops):
        division = Division.of(ParallelConfig(tensor=context.size), context)
        model = make_model(case, division, np.float32, ops)
        feed = on_device(ops, batches(model, case, 0, 1))
        train(model, case, division, feed, 1)
        found.append(ops.to_host(model.parameters.values))
    np.testing.assert_allclose(found[1], found[0], atol=1e-5)


def on_device(ops: Any, feed: Iterable[StepBatch]) -> Iterator[StepBatch]:
    """The same samples in the memory of a backend."""
    for batch in feed:
        pieces = ((ops.to_device(x), ops.to_device(y)) for x, y in batch.micro_batches)
        yield replace(batch, micro_batches=pieces)


def check_outputs(model: Model, whole: Model, division: Division, case: Case) -> None:
    """Every rank gets the outputs of the whole model."""
    x, _ = next(iter(next(batches(whole, case, 0, 1)).micro_batches))  # type: ignore[misc]
    wanted, _ = whole.forward(x)
    found, _ = DividedForward(model, division).forward(x)
    np.testing.assert_allclose(found, wanted, atol=1e-4)


@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize(
    ("schedule", "chunks"), [(name, 1) for name in SCHEDULES] + [("interleaved", 2), ("gpipe", 2)]
)
def test_every_schedule_computes_the_same_bits(context: Any, schedule: str, chunks: int) -> None:
    case = Case("gpt", (24,), {**FEW, "depth": 4})
    whole = make_model(case)
    reference = train(whole, case, alone(context), batches(whole, case, 0, 1), 1)
    config = ParallelConfig(schedule=schedule, chunks=chunks, pipeline=context.size)
    division = Division.of(config, context)
    model = make_model(case, division)
    found = train(model, case, division, batches(whole, case, 0, 1), 1)
    assert found == reference
    check_equal(model, whole, 0)


@pytest.mark.ci
def test_recomputed_blocks_need_another_schedule(context: Any) -> None:
    """The next block overwrites what postponed work would read."""
    case = Case("gpt", (24,), {**FEW, "depth": 4, "recompute": True})
    config = ParallelConfig(schedule="zero-bubble", pipeline=context.size)
    division = Division.of(config, context)
    feed = batches(make_model(case), case, 0, 1)
    with pytest.raises(ConfigError, match="recompute"):
        train(make_model(case, division), case, division, feed, 1)


@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("synchronized", [True, False])
def test_batch_norm_takes_all_positions(context: Any, synchronized: bool) -> None:
    options = {"depth": 10, "width": 2, "synchronized": synchronized}
    case = Case("resnet", (48, 4, 1), options)  # the last rows cannot be divided among 4 ranks
    whole = make_model(case)
    train(whole, case, alone(context), batches(whole, case, 0, 1), 1)
    division = Division.of(ParallelConfig(sequence=context.size), context)
    model = make_model(case, division)
    train(model, case, division, batches(whole, case, 0, 1), 1)
    check_equal(model, whole, 1e-3)
    np.testing.assert_allclose(model.parameters.state, whole.parameters.state, rtol=1e-3)


@pytest.mark.ci
@pytest.mark.ranks(2, 4)
def test_ranks_without_samples_help_those_with_some(context: Any) -> None:
    """As in the last batch of an epoch, where one rank has all samples."""
    case = Case("gpt_moe", (24,), {**FEW, "depth": 2, "experts": 12})
    whole = make_model(case)
    x, y = next(in_one_place(next(batches(whole, case, 0, 1)).micro_batches))
    train(whole, case, alone(context), few(x, y), MICRO_BATCHES)
    pipeline = 2 if context.size == 4 else 1
    sizes = {"expert": context.size // pipeline, "pipeline": pipeline}
    division = Division.of(ParallelConfig(**sizes), context)
    model = make_model(case, division)
    own = slice(0 if division.data_ranks.rank else len(x))
    train(model, case, division, few(x[own], y[own], len(x)), MICRO_BATCHES)
    check_equal(model, whole, 1e-4)


def few(x: Any, y: Any, count: int | None = None) -> Iterator[StepBatch]:
    """Steps of one micro-batch with the same samples, `count` on all ranks."""
    return repeat(StepBatch([(x, y)], len(x), count or len(x)))


@pytest.mark.ci
@pytest.mark.parametrize("activations", ["float16", "bfloat16", "int8"])
def test_stages_may_send_less(context: Any, activations: Any) -> None:
    case, losses = CASES["mlp"], []
    for kind in ("exact", activations):
        config = ParallelConfig(pipeline=context.size, activations=kind)
        division = Division.of(config, context)
        feed = batches(make_model(case), case, 0, 1)
        found = train(make_model(case, division), case, division, feed, 1)
        losses.append([own.loss for own in found])
    assert losses[0] != losses[1]
    np.testing.assert_allclose(losses[1], losses[0], rtol=0.05)


@pytest.mark.ci("options0")
@pytest.mark.slow
@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("options", [{"clip_norm": 0.05}, {"optimizer": LAMB}, {"strategy": Zero}])
def test_norms_are_those_of_the_whole_model(context: Any, options: dict[str, Any]) -> None:
    case = CASES["gpt, tied"]
    whole = make_model(case)
    alike = {name: value for name, value in options.items() if name != "strategy"}
    train(whole, case, alone(context), batches(whole, case, 0, 1), 1, **alike)
    for sizes in meshes(context.size, case.name):
        division = Division.of(ParallelConfig(**sizes), context)
        model = make_model(case, division)
        train(
            model,
            case,
            division,
            own_batches(whole, case, division),
            division.data_ranks.size,
            **options,
        )
        check_equal(model, whole, 1e-4)


@pytest.mark.ci
def test_rules_of_models_fit_them() -> None:
    assert all(isinstance(MODELS[name].split, dict) for name in MODELS)
