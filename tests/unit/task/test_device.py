"""Metrics of outputs on a GPU equal those on the host, and copy the outputs only on demand."""

from dataclasses import replace

import numpy as np
import pytest

from mpidl.nn import LossResult
from mpidl.task import Metric, blocks
from mpidl.task.classification import Classification
from mpidl.task.device import score_outputs
from tests.support.tasks import KINDS, case


@pytest.fixture(params=["cupy", "torch"])
def device_ops(request, monkeypatch):
    ops = request.getfixturevalue("gpu_ops" if request.param == "cupy" else "torch_ops")
    monkeypatch.setattr(ops, "memory", ops.memory or 1 << 30)
    return ops


def sums_of(task, scored):
    sums = np.zeros(task.sums)
    task.add(sums, scored)
    return sums


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("count", [1, 40])
@pytest.mark.parametrize("elements", [7, 1 << 20])
def test_device_sums_equal_host_sums(device_ops, kind, count, elements, monkeypatch):
    monkeypatch.setattr(blocks, "DEVICE_ELEMENTS", elements)
    task, outputs, arrays, result = case(kind, count, count)
    outputs = np.round(outputs)  # ties
    if kind == "regression":
        arrays["a"][0, 1] = np.nan
    scored = score_outputs(task, device_ops, device_ops.to_device(outputs), result, arrays)
    expected = sums_of(task, task.scored(outputs, result, arrays))
    np.testing.assert_allclose(sums_of(task, scored), expected, rtol=1e-12)
    assert "outputs" not in vars(scored)


def test_a_custom_metric_reads_float64_host_arrays(device_ops):
    class Largest(Metric):
        size = 1

        def add(self, sums, scored):
            assert type(scored.outputs) is np.ndarray and scored.outputs.dtype == np.float64
            sums += scored.outputs.max()

        def values(self, sums):
            return {"largest": float(sums[0])}

    task, outputs, arrays, result = case("regression", 5, 0)
    task.metrics.append(Largest())
    scored = score_outputs(task, device_ops, device_ops.to_device(outputs), result, arrays)
    expected = sums_of(task, task.scored(outputs, result, arrays))
    np.testing.assert_allclose(sums_of(task, scored), expected, rtol=1e-12)
    assert replace(scored, outputs=scored.outputs[:2]).count == 2


def test_a_task_that_overrides_scored_gets_host_outputs(device_ops):
    class Negated(Classification):
        def scored(self, outputs, result: LossResult, arrays):
            return super().scored(np.negative(np.asarray(outputs)), result, arrays)

    plain, outputs, arrays, result = case("classification", 5, 0)
    task = Negated(plain.options, plain.spec)
    scored = score_outputs(task, device_ops, device_ops.to_device(outputs), result, arrays)
    np.testing.assert_array_equal(scored.outputs, -outputs)
