"""Passes the precision settings of a run on to PyTorch, if it computes the model."""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, nullcontext

from mpidl.backend import Ops
from mpidl.config.sections import BackendConfig
from mpidl.nn import Model


def prepare_cublas(backend: BackendConfig, ops: Ops) -> None:
    """Select the workspace that deterministic cuBLAS needs, before the first matmul reads it."""
    if backend.deterministic and ops.name != "numpy":
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


def torch_flags(backend: BackendConfig, model: Model) -> AbstractContextManager[None]:
    """Return a context in which PyTorch follows the settings of `backend` that are given."""
    if not model.autocasts:
        return nullcontext()
    from mpidl.adapter.device import device_of

    return flags_for_device(backend, device_of(model.ops).kind)


def flags_for_device(backend: BackendConfig, kind: str) -> AbstractContextManager[None]:
    """Return the context of `torch_flags` for a module on a device of type `kind`."""
    from mpidl.adapter.flags import using_flags

    return using_flags(
        kind,
        tf32=backend.tf32,
        benchmark=backend.cudnn_benchmark,
        deterministic=backend.deterministic,
    )
