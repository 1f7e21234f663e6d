"""Copies of inputs run beside earlier work, but never into memory that it still uses."""

from __future__ import annotations

import os
from typing import Any

import numpy as np
import pytest

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.settings import configured


@pytest.fixture(params=["seed=0", "seed=1", "seed=2"])
def order(request: pytest.FixtureRequest) -> Any:
    """Work of different streams in several orders."""
    with configured(request.param):
        yield


@pytest.mark.skipif(os.environ.get("MPIDL_TEST_GPU") == "1", reason="queues work on the mock GPU")
def test_a_copy_waits_for_work_of_its_own_slot_alone(gpu_ops: Any) -> None:
    """Targets are copied while the step before computes with features."""
    features, targets = np.ones(4, np.float32), np.ones(3, np.float32)
    done: list[bool] = []
    gpu_ops.synchronize()
    for _ in range(2):
        gpu_ops.stage(features, "features")
        gpu_ops.stage(targets, "targets")
    device.submit(lambda: done.append(True))
    gpu_ops.stage(features, "features")
    gpu_ops.stage(targets, "targets")
    gpu_ops._staging._slots["targets"]._buffers[0].arrived.synchronize()
    assert not done
    gpu_ops.synchronize()
    assert done


@pytest.mark.ci
def test_a_new_buffer_does_not_overwrite_temporaries(gpu_ops: Any, order: Any) -> None:
    """Its memory may be that of an array which queued work still reads."""
    out = gpu_ops.xp.zeros(1 << 16, np.float32)
    ones = gpu_ops.to_device(np.ones(1 << 16, np.float32))
    gpu_ops.synchronize()
    for size in range(1, 6):
        temporary = ones * 2
        gpu_ops.xp.add(out, temporary, out=out)
        del temporary
        gpu_ops.stage(np.full(size << 14, 7, np.float32), f"slot{size % 2}")
    np.testing.assert_array_equal(gpu_ops.to_host(out), 10)


@pytest.mark.ci
def test_staged_arrays_arrive_whole_whatever_the_order(gpu_ops: Any, order: Any) -> None:
    sums = []
    for turn in range(12):
        staged = gpu_ops.stage(np.full(100 + 40 * (turn % 5), turn, np.float32), "x")
        sums.append(staged * 2)
    for turn, doubled in enumerate(sums):
        np.testing.assert_array_equal(gpu_ops.to_host(doubled), 2 * turn)
