"""`mpidl plan --split` knows what divided layers tell each other."""

from __future__ import annotations

import math
from collections import Counter
from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.models import build_layers
from mpidl.nn import Conv2D, Model
from mpidl.parallel import samples
from mpidl.parallel.layers import experts, fields, ring
from mpidl.parallel.layers import sharded as heads
from mpidl.parallel.layers import sharded as linear
from mpidl.parallel.layers import sharded as wrapper
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.ranks import Division
from mpidl.parallel.samples import ArrayExchange
from mpidl.parallel.section import ParallelConfig
from mpidl.report.performance.stages import Blueprint, Divider
from tests.support.training.model_parallel import CASES, Case

pytestmark = pytest.mark.mpi
SAMPLES = 2
# Where layers find what they send with; each counts the elements of the buffer
COLLECTIVES = {
    (wrapper, "all_reduce"): "sum",
    (heads, "all_reduce"): "sum",
    (fields, "all_reduce"): "sum",
    (linear, "all_gather"): "gather",
    (samples, "all_gather"): "gather",
    (experts, "all_to_all"): "all_to_all",
}


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Elements that layers of this rank give to collectives, by kind."""
    found: Counter[str] = Counter()

    def counted(kind: str, real: Any) -> Any:
        def call(buffer: Any, *others: Any, **options: Any) -> Any:
            found[kind] += buffer.size
            return real(buffer, *others, **options)

        return call

    for (module, name), kind in COLLECTIVES.items():
        monkeypatch.setattr(module, name, counted(kind, getattr(module, name)))
    for module in (fields, ring):
        exchange: Any = module.ArrayExchange

        def begin(group: Any, ops: Any, send: Any, *others: Any, real: Any = exchange) -> Any:
            found["send"] += send.size
            return real(group, ops, send, *others)

        monkeypatch.setattr(module, "ArrayExchange", begin)
    return found


def pass_samples(case: Case, division: Division) -> Model:
    """Forward and backward through this rank's part of a model."""
    return pass_layers(build_layers(case.name, case.shape, 5, case.options), case, division)


def pass_layers(layers: Any, case: Case, division: Division) -> Model:
    """The same of some layers."""
    layers, own = division.divide(layers, case.shape, case.split)
    model = Model(layers, case.shape, NumpyOps(), part=own)
    model.parameters.initialize(1)
    model.runtime.sample_weight = 1.0
    shape = case.shape
    if division.samples is not None:
        shape = division.samples.own_shape(0, shape)
        model.accept(shape)
    x: Any = np.ones((SAMPLES, *shape), np.float32)
    y, backward = model.forward(x.astype(np.int64) if model.takes_ids else x, train=True)
    backward(np.ones_like(y), None)
    return model


@pytest.mark.core("mlp-tensor", "cnn-sequence")
@pytest.mark.ci
@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    ("name", "axis"),
    [
        *(("mlp", "tensor"), ("cnn", "tensor"), ("cnn", "sequence"), ("gpt", "tensor")),
        *(("gpt", "sequence"), ("gpt_moe", "expert"), ("vit", "sequence"), ("fno", "sequence")),
        *(("fno, gathered", "tensor"), ("unet", "sequence"), ("unet", "tensor")),
    ],
)
def test_layers_send_what_is_planned(
    context: Any, sent: Counter[str], name: str, axis: str
) -> None:
    case, mesh = CASES[name], Mesh(**{axis: context.size})
    model = pass_samples(case, Division.of(ParallelConfig(**vars(mesh)), context))
    blueprint = Blueprint(
        lambda: build_layers(case.name, case.shape, 5, case.options),
        case.shape,
        case.split,
        classes_apart=False,
    )
    (stage,) = Divider(blueprint).stages(mesh)
    planned: Counter[str] = Counter()
    for one in stage.messages:
        assert one.axis == axis
        planned[one.kind] += math.ceil(SAMPLES * one.elements * (one.forward + one.backward))
    # experts have room for whole tokens
    assert dict(planned) == pytest.approx(dict(sent), rel=0.01)
    if context.rank == 0:
        slots = model.parameters.slots.values()
        assert stage.parameters == sum(slot.spec.size for slot in slots if slot.spec.trainable)


@pytest.mark.ranks(2, 3)
def test_halos_are_exactly_the_rows_beside(context: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two rows of each neighbor for 5 x 5 windows, one for 3 x 3, there and back."""
    sent: list[int] = []

    class Counted(ArrayExchange):
        def __init__(self, group: Any, ops: Any, send: Any, dest: int | None, *more: Any) -> None:
            sent.append(send.nbytes if dest is not None else 0)
            super().__init__(group, ops, send, dest, *more)

    monkeypatch.setattr(fields, "ArrayExchange", Counted)
    columns, channels, rows = 6, (3, 4), 4 * context.size
    layers = [Conv2D(channels[1], 5), Conv2D(2, 3)]
    case = Case("", (rows, columns, channels[0]), {})
    division = Division.of(ParallelConfig(sequence=context.size), context)
    pass_layers(layers, case, division)
    neighbors = (context.rank > 0) + (context.rank < context.size - 1)
    first, second = (4 * SAMPLES * columns * depth for depth in channels)
    # nobody needs the gradient of the samples
    assert sum(sent) == neighbors * (2 * first + 2 * second)
