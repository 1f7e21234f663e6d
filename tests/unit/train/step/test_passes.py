"""Passes as captured graphs: the same training, step by step, as kernels launched one by one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import BackendError
from mpidl.models import build_layers
from mpidl.nn import (
    LOSSES,
    Activation,
    AvgPool2D,
    Conv1D,
    Conv2D,
    Conv3D,
    CrossEntropy,
    Dense,
    Dropout,
    Flatten,
    Layer,
    LayerNorm,
    MaxPool2D,
    Model,
    ReLU,
    RMSNorm,
    Softmax,
)
from mpidl.optim import Adam
from mpidl.train.step.passes import MicroBatchRunner

MODELS: list[tuple[str, tuple[int, ...], dict[str, Any]]] = [
    ("cnn", (8, 8, 1), {"size": "tiny"}),
    ("gpt", (6,), {"width": 16, "depth": 2, "heads": 2, "dropout": 0.2}),
    ("mlp", (6,), {"size": "tiny"}),
]


@pytest.fixture(autouse=True)
def _without_dense_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Record small dense networks too, which would otherwise run in one call."""
    monkeypatch.setattr("mpidl.train.step.passes.find_dense_passes", lambda *parts: None)


def train(
    ops: Any, which: int, *, graphs: bool, dtype: Any = np.float32
) -> tuple[list[float], np.ndarray, MicroBatchRunner]:
    name, shape, options = MODELS[which]
    model = Model(build_layers(name, shape, 10, options), shape, ops, compute_dtype=dtype)
    model.parameters.initialize(1)
    model.runtime.seed = 3
    passes = MicroBatchRunner(model, CrossEntropy(ops), graphs=graphs)
    optimizer, rng, space, losses = (
        Adam(model.parameters, ops),
        np.random.default_rng(0),
        ops.workspace(),
        [],
    )
    # a last, smaller batch; a larger one moves the layers' memory
    for step, count in enumerate([3, 3, 2, 3, 11, 3, 3]):
        model.runtime.step = step
        drawn = (
            rng.integers(0, 10, (count, *shape))
            if name == "gpt"
            else rng.standard_normal((count, *shape)).astype(dtype)
        )
        x = space.get("x", drawn.shape, drawn.dtype)
        x[...] = ops.stage(drawn, "x")
        y = space.get("y", (count, *model.output_shape[:-1]), np.int64)
        y[...] = ops.stage(rng.integers(0, 10, y.shape), "y")
        ready: list[tuple[int, int]] = []
        result = passes.run(
            x, y, len(y), lambda start, stop, ready=ready: ready.append((start, stop))
        )
        assert min(start for start, _ in ready) == 0
        losses.append(result.total)
        optimizer.step(0.01)
    return losses, np.array(ops.to_host(model.parameters.values)), passes


@pytest.mark.ci("mlp-float32")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, np.float16])
@pytest.mark.parametrize("which", range(len(MODELS)), ids=[name for name, _, _ in MODELS])
def test_graphs_train_as_single_launches_do(gpu_ops: Any, which: int, dtype: Any) -> None:
    losses, values, _ = train(gpu_ops, which, graphs=False, dtype=dtype)
    wanted, expected, passes = train(gpu_ops, which, graphs=True, dtype=dtype)
    # the graph of the first batches was dropped when their memory moved
    assert passes.graphs and len(passes.cache.graphs) == 1
    np.testing.assert_allclose(losses, wanted, rtol=1e-6)
    np.testing.assert_allclose(values, expected, rtol=1e-5, atol=1e-6)


def test_graphs_are_for_devices_and_layers_that_can() -> None:
    class Fake(NumpyOps):
        captures = True

    class Asking(Dense):
        kind = "asking"
        capturable = False

    plain, fake = NumpyOps(), Fake()
    assert not MicroBatchRunner(
        Model([Dense(3)], (4,), plain), CrossEntropy(plain), graphs=True
    ).graphs
    assert MicroBatchRunner(Model([Dense(3)], (4,), fake), CrossEntropy(fake), graphs=True).graphs
    assert not MicroBatchRunner(
        Model([Dense(8), Asking(2)], (4,), fake), CrossEntropy(fake), graphs=True
    ).graphs


def test_staged_inputs_stay_for_two_calls(gpu_ops: Any) -> None:
    """And are copied before anything may read them, although the host array changes at once."""
    held = []
    for turn in range(5):
        host = np.full((3, 4), turn, np.float32)
        held.append(gpu_ops.stage(host, "slot"))
        host[...] = -1
        for back in range(min(2, turn + 1)):
            np.testing.assert_array_equal(
                gpu_ops.to_host(held[turn - back]), np.full((3, 4), turn - back)
            )


@pytest.mark.ci
def test_a_graph_is_only_for_samples_where_it_has_found_them(gpu_ops: Any) -> None:
    """Micro-batches are often parts of one array."""
    rng, gradients = np.random.default_rng(0), []
    x = gpu_ops.to_device(rng.standard_normal((8, 5)).astype(np.float32))
    labels = gpu_ops.to_device(rng.integers(0, 3, 8))
    for graphs in (False, True):
        model = Model([Dense(8, relu=True), Dense(3)], (5,), gpu_ops)
        model.parameters.initialize(1)
        passes = MicroBatchRunner(model, CrossEntropy(gpu_ops), graphs=graphs)
        for low in (0, 4) * 3:
            passes.run(x[low : low + 4], labels[low : low + 4], 4, None)
            gradients.append(gpu_ops.to_host(model.parameters.gradients).copy())
    np.testing.assert_array_equal(gradients[:6], gradients[6:])
    assert not np.array_equal(gradients[0], gradients[1])


def test_a_pass_in_flight_is_not_overwritten_unnoticed_by_a_graph(gpu_ops: Any) -> None:
    """A graph writes to the memory that it was captured with, whoever has that now."""
    model = Model([Dense(8, relu=True), Dense(3)], (5,), gpu_ops)
    model.parameters.initialize(1)
    passes, rng = (
        MicroBatchRunner(model, CrossEntropy(gpu_ops), graphs=True),
        np.random.default_rng(0),
    )
    x, other = (gpu_ops.to_device(rng.standard_normal((4, 5)).astype(np.float32)) for _ in range(2))
    labels = gpu_ops.to_device(rng.integers(0, 3, 4))
    for _ in range(2):
        passes.run(x, labels, 4, None)
    wanted = gpu_ops.to_host(model.parameters.gradients).copy()
    y, backward = model.forward(other, train=True)
    passes.run(x, labels, 4, None)
    np.testing.assert_array_equal(gpu_ops.to_host(model.parameters.gradients), wanted)
    with pytest.raises(BackendError, match="forward pass"):
        backward(y * 0 + 1)


class Shifted(Dense):
    """Does more than its base, which nobody has said can be recorded."""

    kind = "shifted"

    def forward(self, x: Any, *, train: bool) -> Any:
        return super().forward(x + 1, train=train)


RECORDED: dict[str, tuple[tuple[int, ...], list[Callable[[], Layer]]]] = {
    "mlp": ((2, 3), [Flatten, lambda: Dense(8, relu=True), lambda: Dense(5)]),
    "activations": (
        (6,),
        [lambda: Dense(8, activation="gelu"), LayerNorm, lambda: Dense(8, bias=False), ReLU]
        + [RMSNorm, lambda: Dropout(0.3), lambda: Dense(5), lambda: Softmax(log=True)],
    ),
    "cnn": (
        (9, 9, 2),
        [lambda: Conv2D(4, relu=True), MaxPool2D, lambda: Conv2D(8, 3, stride=2, pad=1)]
        + [lambda: Activation("silu"), lambda: Conv2D(8, 1), lambda: AvgPool2D(2, stride=1)]
        + [Flatten, lambda: Dense(5)],
    ),
    "series": (
        (12, 2),
        [lambda: Conv1D(4, 3, dilation=2, groups=2, relu=True), Flatten, lambda: Dense(5)],
    ),
    "volumes": ((4, 4, 4, 1), [lambda: Conv3D(4), ReLU, Flatten, lambda: Dense(5)]),
}


def run_passes(name: str, ops: NumpyOps, *, graphs: bool, loss: str = "cross_entropy") -> Any:
    """Gradients and results of some steps whose batches come into the same memory."""
    shape, layers = RECORDED[name]
    model = Model([make() for make in layers], shape, ops)
    model.parameters.initialize(1)
    passes = MicroBatchRunner(model, LOSSES[loss](ops), graphs=graphs)
    rng, space, found = np.random.default_rng(0), ops.workspace(), []
    optimizer = Adam(model.parameters, ops)
    for step, count in enumerate([4, 4, 4, 4, 3, 4, 4, 4]):
        model.runtime.step = step
        x = space.get("x", (count, *shape), np.float32)
        x[...] = rng.standard_normal(x.shape)
        if loss == "cross_entropy":
            y = space.get("y", (count,), np.int64)
            y[...] = rng.integers(0, 5, count)
        else:
            y = space.get("y", (count, 5), np.float32)
            y[...] = rng.standard_normal(y.shape)
        result = passes.run(x, y, count, None)
        found += [result.total, result.correct, model.parameters.gradients.copy()]
        optimizer.step(0.01)
    return passes, found


@pytest.mark.parametrize("use_c", [True, False], ids=["C", "NumPy"])
@pytest.mark.parametrize("name", RECORDED)
def test_a_recorded_pass_gives_the_same_bits(name: str, use_c: bool) -> None:
    ops = NumpyOps(use_c=use_c)
    passes, found = run_passes(name, ops, graphs=True)
    assert passes.records and passes._recorded
    for one, other in zip(found, run_passes(name, ops, graphs=False)[1], strict=True):
        np.testing.assert_array_equal(one, other)


@pytest.mark.parametrize("loss", ["mse", "mae", "huber"])
def test_losses_of_numbers_are_recorded_too(loss: str) -> None:
    passes, found = run_passes("mlp", NumpyOps(), graphs=True, loss=loss)
    assert passes.records
    for one, other in zip(
        found, run_passes("mlp", NumpyOps(), graphs=False, loss=loss)[1], strict=True
    ):
        np.testing.assert_array_equal(one, other)


def test_a_layer_of_somebody_else_is_not_recorded() -> None:
    ops = NumpyOps()
    assert not MicroBatchRunner(
        Model([Shifted(3)], (4,), ops), CrossEntropy(ops), graphs=True
    ).records


def test_a_pass_that_copies_its_arrays_is_not_recorded() -> None:
    ops, x = NumpyOps(), np.ones((2, 4), np.float32)
    model = Model([Dense(3)], (4,), ops)
    passes, labels = MicroBatchRunner(model, CrossEntropy(ops), graphs=True), np.array([0, 0], "i4")
    model.parameters.assign("dense1.weight", 0)
    model.parameters.assign("dense1.bias", np.array([1, 0, 0]))
    assert [passes.run(x, labels, 2, None).correct for _ in range(4)] == [2] * 4
    labels[...] = 1
    assert passes.run(x, labels, 2, None).correct == 0
    assert not passes._recorded


def test_a_recorded_pass_still_refuses_a_label_without_a_class() -> None:
    ops, x = NumpyOps(), np.ones((2, 4), np.float32)
    model = Model([Dense(3)], (4,), ops)
    passes, labels = MicroBatchRunner(model, CrossEntropy(ops), graphs=True), np.array([0, 1])
    for _ in range(3):
        passes.run(x, labels, 2, None)
    labels[1] = 3
    with pytest.raises(BackendError, match="label 3"):
        passes.run(x, labels, 2, None)
