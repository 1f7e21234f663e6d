"""A model that a task wraps keeps its CUDA graph and its recorded CPU pass, with eager bits."""

from contextlib import nullcontext

import numpy as np
import pytest

from mpidl import nn
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.nn.layers.skip_path import SkipArrays, SkipPath
from mpidl.optim import Adam
from mpidl.task.distill import DistilledLoss, SoftValues
from mpidl.train.step.graphs import find_capture_obstacle
from mpidl.train.step.passes import MicroBatchRunner
from tests.gpu.mock_cupy.counters import counted
from tests.gpu.mock_cupy.settings import configured

POINTS, CHANNELS, HISTORY, STEPS = 700, 2, 2, 3  # enough points for pooled gradients
WIDTH = HISTORY * CHANNELS + 2  # the frames, a static channel and a forcing
WRAPPERS = ["linear", "change", "both", "one step", "rollout", "rollout of changes"]


def draw_path(rng, *, linear, change):
    arrays = SkipArrays(rng.normal(size=CHANNELS).astype("f4"))
    if linear:
        arrays = arrays._replace(weights=rng.normal(size=WIDTH * CHANNELS))
    if change:
        scale, gain = (rng.uniform(0.5, 2, size).astype("f4") for size in (WIDTH, CHANNELS))
        arrays = arrays._replace(
            latest=np.array([2, 3, 2, 3, 4, 5]),
            is_earlier=np.float32([1, 1, 0, 0, 0, 0]),
            scale=scale,
            is_visible=np.float32([1, 1, 0, 1, 1, 1]),
            origin=np.array([2, 3]),
            gain=gain,
        )
    return arrays


def train(ops, wrapper, *, graphs, points, **dtypes):
    """Return the runner, and the losses and gradients of steps that reuse their buffers."""
    rng = np.random.default_rng(0)
    layers = [
        nn.Dense(8, activation="silu"),
        nn.Dropout(0.2),
        nn.Dense(CHANNELS, activation="tanh"),
    ]
    model = nn.Model(layers, (points, WIDTH), ops, input_gradient=True, **dtypes)
    model.parameters.initialize(1)
    through, loss, width = model, nn.MSELoss(ops), WIDTH
    if wrapper in ("linear", "change", "both"):
        path = draw_path(rng, linear=wrapper != "change", change=wrapper != "linear")
        through = SkipPath(model, path)
    else:
        if wrapper == "rollout of changes":
            through = SkipPath(model, draw_path(rng, linear=False, change=True), HISTORY)
        steps = 1 if wrapper == "one step" else STEPS
        through, width = nn.Unrolled(through, steps, HISTORY, 1), WIDTH + steps - 1
        loss = nn.FrameLoss(nn.RelativeL2Loss(ops))
    runner = MicroBatchRunner(model, loss, graphs=graphs, through=through)
    optimizer, space, results = Adam(model.parameters, ops), ops.workspace(), []
    for step, count in enumerate([4, 4, 4, 4, 3, 4, 4, 4]):
        model.runtime.step = step
        x = space.get("x", (count, points, width), model.parameters.dtype)
        y = space.get("y", (count, *through.output_shape), x.dtype)
        for array in x, y:
            array[...] = ops.to_device(rng.normal(size=array.shape).astype(x.dtype))
        results.append(runner.run(x, y, count, None).total)
        results.append(ops.to_host(model.parameters.gradients).copy())
        optimizer.step(0.01)
    assert np.isfinite(results[::2]).all()
    return runner, results


@pytest.mark.parametrize("kind", ["float32", "float64", "NumPy"])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_recorded_pass_has_the_bits_of_an_eager_one(wrapper, kind):
    ops = NumpyOps(use_c=kind != "NumPy")
    options = {"points": POINTS, "dtype": "f8" if kind == "float64" else "f4"}
    runner, results = train(ops, wrapper, graphs=True, **options)
    assert runner._recorded
    np.testing.assert_equal(results, train(ops, wrapper, graphs=False, **options)[1])


@pytest.mark.ci("both-1", "rollout of changes-2")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_graph_has_the_bits_of_eager_kernels(gpu_ops, wrapper, seed):
    options = {"points": 3, "compute_dtype": "f2" if seed == 3 else "f4"}
    with configured(f"seed={seed}") if seed else nullcontext():
        runner, results = train(gpu_ops, wrapper, graphs=True, **options)
        assert runner.cache.graphs
        np.testing.assert_equal(results, train(gpu_ops, wrapper, graphs=False, **options)[1])


@pytest.mark.ci
def test_the_linear_path_adds_few_kernels(gpu_ops):
    model = nn.Model([nn.Dense(CHANNELS)], (WIDTH,), gpu_ops)
    path = SkipPath(model, draw_path(np.random.default_rng(0), linear=True, change=False))
    x, y = (gpu_ops.xp.zeros((4, size), "f4") for size in (WIDTH, CHANNELS))
    counts = []
    for through in model, model, path, path:  # a first pass also prepares memory
        with counted() as asked:
            MicroBatchRunner(model, nn.MSELoss(gpu_ops), through=through).run(x, y, 4, None)
        counts.append(asked.launches + asked.products + asked.operations)
    assert 0 < counts[3] - counts[1] <= 5


def test_what_cannot_be_captured_is_named():
    class Damped(nn.Unrolled):
        pass

    class Custom(nn.MSELoss):
        pass

    ops = NumpyOps()
    model, loss = nn.Model([nn.Dense(2)], (2,), ops), nn.MSELoss(ops)
    rollout, damped = nn.Unrolled(model, 1), Damped(model, 1)
    assert not find_capture_obstacle(model, nn.FrameLoss(loss), rollout)
    assert "task.name" in find_capture_obstacle(model, nn.FrameLoss(loss), damped)
    assert "Custom" in find_capture_obstacle(model, nn.FrameLoss(Custom(ops)), rollout)
    taught = DistilledLoss(loss, SoftValues(ops, 1.0), 0.5)
    assert "task.distill" in find_capture_obstacle(model, taught, model)
    for through, frame in (damped, loss), (rollout, Custom(ops)):
        runner = MicroBatchRunner(model, nn.FrameLoss(frame), graphs=True, through=through)
        assert not runner.records
