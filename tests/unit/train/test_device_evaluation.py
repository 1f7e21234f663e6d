"""An evaluation on a GPU stays within the memory of the device."""

import os

import numpy as np
import pytest

from mpidl.assembly.evaluate import evaluate
from mpidl.assembly.inputs import Inputs
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.errors import MpidlError
from mpidl.nn import CrossEntropy, Dense, Model
from tests.gpu.mock_cupy import counters, memory
from tests.gpu.mock_cupy.settings import configured
from tests.support.tasks import classification

SAMPLES, HIDDEN = 300, 4096  # 16 KiB of activations per sample


class Samples:
    def __init__(self):
        rng = np.random.default_rng(0)
        self._arrays = {"x": rng.random((SAMPLES, 4), np.float32), "y": rng.integers(0, 5, SAMPLES)}

    def __len__(self):
        return SAMPLES

    def read(self, low, high):
        return {name: array[low:high] for name, array in self._arrays.items()}


def make_evaluation(ops, context, hidden=HIDDEN):
    model = Model([Dense(hidden), Dense(5)], (4,), ops)
    model.parameters.initialize(0)
    model.forward(np.zeros((1, 4), np.float32))  # allocates the workspace of the matmuls
    arguments = model, CrossEntropy(ops), Inputs(classification(5, 2), model), Samples(), context
    return lambda: evaluate(*arguments)


@pytest.mark.skipif(os.environ.get("MPIDL_TEST_GPU") == "1", reason="limits the mock GPU's memory")
def test_a_batch_that_does_not_fit_is_split(gpu_ops, context, monkeypatch):
    expected, run = make_evaluation(NumpyOps(), context)(), make_evaluation(gpu_ops, context)
    monkeypatch.setattr("mpidl.data.loading.sampler.SMALLEST_BATCH", 512)
    gpu_ops.trim_memory()
    before, sizes, forward = memory.default.used_bytes(), [], Model.forward

    def forward_with_little_memory(model, x):
        sizes.append(len(x))
        if len(x) > 64:
            raise MemoryError("Out of memory allocating 512 bytes")
        return forward(model, x)

    monkeypatch.setattr(Model, "forward", forward_with_little_memory)
    with configured(f"memory={memory.taken(0) + (4 << 20)}"):
        actual = run()
    assert sizes == [300, 150, 75, *[37] * 8, 4] and actual.details == expected.details
    assert actual.loss == pytest.approx(expected.loss) and actual.metrics == expected.metrics
    assert memory.default.used_bytes() <= before + (1 << 16)  # training gets its memory back


@pytest.mark.skipif(os.environ.get("MPIDL_TEST_GPU") == "1", reason="counts on the mock GPU")
def test_a_small_model_is_evaluated_in_one_pass(gpu_ops, context):
    expected = make_evaluation(NumpyOps(), context, hidden=64)()
    run = make_evaluation(gpu_ops, context, hidden=64)
    with counters.counted() as counts:
        actual = run()
    assert counts.products == 2 and counts.waits.total() <= 6
    assert actual.loss == pytest.approx(expected.loss) and actual.metrics == expected.metrics


def test_other_errors_are_not_retried(gpu_ops, context, monkeypatch):
    run, calls = make_evaluation(gpu_ops, context), []

    def fail(*args, **options):
        calls.append(None)
        raise ValueError("bad sample")

    monkeypatch.setattr(Model, "forward", fail)
    with pytest.raises(MpidlError, match="bad sample"):
        run()
    assert len(calls) == 1
