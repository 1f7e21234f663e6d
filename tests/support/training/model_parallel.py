"""Model-parallel training cases, and their reference on one rank."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.comm import mpi
from mpidl.models import build_layers
from mpidl.nn import CrossEntropy, Model, MSELoss
from mpidl.optim import SGD
from mpidl.parallel.ranks import Division
from mpidl.sync import AllReduce
from mpidl.train.step.divided import DividedStep
from mpidl.train.step.engine import StepBatch, StepOptions, TrainingStep

STEPS = int(os.environ.get("MPIDL_TEST_STEPS", "4"))
MICRO_BATCHES, SAMPLES = 4, 8


class Case(NamedTuple):
    """A model, its samples, and what it is compared with."""

    name: str
    shape: tuple[int, ...]
    options: dict[str, Any]
    fields: bool = False  # real targets of the shape of the outputs
    split: dict[str, Any] = {}  # noqa: RUF012


FEW = {"width": 24, "depth": 1, "heads": 12}
CASES = {
    "mlp": Case("mlp", (12,), {"hidden": (24, 18, 12, 8)}),
    "narrow mlp": Case("mlp", (12,), {"hidden": (1, 12, 1, 8)}),
    "cnn": Case("cnn", (48, 8, 1), {"channels": (6, 8), "hidden": (12,)}),
    "gpt": Case("gpt", (24,), FEW),
    "gpt, classes apart": Case("gpt", (24,), FEW, split={"dense1": "gathered"}),
    "gpt, tied": Case("gpt", (24,), {**FEW, "tied": True}),
    # with room for all tokens: what finds none depends on the others of the same rank
    "gpt_moe": Case("gpt_moe", (24,), {**FEW, "depth": 2, "experts": 12, "capacity": 12}),
    "vit": Case("vit", (48, 8, 1), {"patch": 4, **FEW}),
    "fno": Case("fno", (48, 8, 2), {"width": 6, "modes": 3, "depth": 2}, fields=True),
    "fno, gathered": Case(
        "fno",
        (48, 2),
        {"width": 6, "modes": 3, "depth": 2},
        fields=True,
        split={"*.body": "gathered"},
    ),
    "unet": Case(
        "unet",
        (48, 8, 1),
        {"channels": (6, 12), "groups": 3},
        fields=True,
        split={"*conv2d*": "gathered", "*conv_transpose2d*": "gathered"},
    ),
}


def make_model(
    case: Case, division: Division | None = None, dtype: Any = np.float64, ops: Any = None
) -> Model:
    """The whole model, or this rank's part."""
    layers: Any = build_layers(case.name, case.shape, 5, case.options)
    own = None
    if division is not None:
        layers, own = division.divide(layers, case.shape, case.split)
    model = Model(layers, case.shape, ops or NumpyOps(), dtype=dtype, part=own)
    model.parameters.initialize(1)
    return model


def batches(whole: Model, case: Case, part: int, parts: int) -> Iterator[StepBatch]:
    """One part of the samples of each step, in micro-batches."""
    each, shape = SAMPLES // parts, case.shape
    for step in range(STEPS):
        rng = np.random.default_rng(step)
        x: Any = rng.normal(size=(SAMPLES, *shape))
        x = rng.integers(0, 5, x.shape) if whole.takes_ids else x
        outputs = (SAMPLES, *whole.output_shape)
        y: Any = rng.normal(size=outputs)
        y = y if case.fields else rng.integers(0, 5, outputs[:-1])
        own, cuts = slice(part * each, (part + 1) * each), MICRO_BATCHES // parts
        pieces = zip(np.split(x[own], cuts), np.split(y[own], cuts), strict=True)
        yield StepBatch(in_one_place(pieces), each, SAMPLES)


def in_one_place(pieces: Iterable[Any]) -> Iterator[Any]:
    """Micro-batches as a run gets them: each comes into the memory of the one before."""
    held: Any = None
    for piece in pieces:
        held = held or tuple(np.empty_like(part) for part in piece)
        for place, part in zip(held, piece, strict=True):
            place[...] = part
        yield held


def own_batches(whole: Model, case: Case, division: Division) -> Iterator[StepBatch]:
    """The samples of this rank."""
    return batches(whole, case, division.data_ranks.rank, division.data_ranks.size)


def train(
    model: Model, case: Case, ranks: Any, feed: Iterator[StepBatch], parts: int, **options: Any
) -> list[Any]:
    """The scalars of some steps; `gradients`: a list that gets those of each step."""
    gradients = options.pop("gradients", [])
    context = getattr(ranks, "replicas", ranks)
    kind: Any = TrainingStep
    if isinstance(ranks, Division):
        ranks.connect(model)
        kind = DividedStep
    strategy = options.pop("strategy", AllReduce)(model.parameters, context)
    strategy.start()
    optimizer = options.pop("optimizer", SGD)(strategy.shard, model.ops)
    taken = StepOptions(micro_batches=MICRO_BATCHES // parts, seed=3, **options)
    loss = (MSELoss if case.fields else CrossEntropy)(model.ops)
    step = kind(model, loss, strategy, optimizer, ranks, taken)
    found = []
    for number in range(STEPS):
        found.append(step.run(feed, 0.02, step=number))
        gradients.append(model.parameters.gradients.copy())
    return found


def alone(context: Any) -> Any:
    return replace(context, comm=mpi.load().COMM_SELF, rank=0, size=1)


def check_equal(
    model: Model, whole: Model, tolerance: float, arrays: tuple[Any, Any] | None = None
) -> None:
    """The parameters of this rank, or arrays like them, are those of the whole model."""
    flat, other = arrays or (model.parameters.values, whole.parameters.values)
    for name, slot in model.parameters.slots.items():
        wanted: Any = whole.parameters.slots[name].view(other)
        least = tolerance * max(np.abs(wanted).max(), 1e-3)
        if slot.spec.slab is not None:
            wanted = slot.spec.slab.take(wanted).reshape(slot.spec.shape)
        np.testing.assert_allclose(slot.view(flat), wanted, rtol=0, atol=least, err_msg=name)
