"""Isolate the process-wide GPU state of a test from that of earlier tests."""

import gc
from contextlib import contextmanager

import pytest

from mpidl.base.accelerator.process import ProcessPlace, this_process
from mpidl.comm.device import nccl
from tests.gpu.mock_cupy import device, fake_cupy
from tests.gpu.mock_cupy.settings import configured


@contextmanager
def fresh_gpus(settings=""):
    """Yield the mock CuPy without the communicators and disabled fast paths of earlier tests.

    Only `fit` and `close` free groups, so NCCL communicators would stay in the cache.
    The watchdog also keeps polling their GPUs, so tests leave groups on GPU `rank + 1` only.
    """
    fake_cupy.install()
    import cupy

    from mpidl.backend.cuda.checks import fast_paths

    with configured(settings), pytest.MonkeyPatch.context() as patch:
        patch.setattr(nccl, "_communicators", {})
        patch.setattr(fast_paths, "_enabled", {})
        patch.setattr("mpidl.collectives.device._has_reported_route", False)
        for name in ("ops_gpu", "gpu", "selects_gpus", "has_gpu", "is_settled"):
            patch.setattr(this_process, name, getattr(ProcessPlace, name))
        patch.setattr(this_process, "backend_listeners", [])
        try:
            yield cupy
        finally:
            cupy.cuda.Device(0).use()


@contextmanager
def only_gpu(number):
    """Check that the block uses this GPU and no other, such as the default GPU of a new thread."""
    gc.collect()  # finalizers of earlier CUDA graphs switch to their GPU
    device.forget_contexts()
    device.use_device(number)
    yield
    assert device.contexts() == {number}, "memory on the GPU of another rank"
