"""Applies the precision settings of `[backend]` to PyTorch's process-wide flags."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import torch
import torch.utils.deterministic


@contextmanager
def using_flags(
    kind: str, *, tf32: bool | None, benchmark: bool | None, deterministic: bool | str | None
) -> Iterator[None]:
    """Set PyTorch's flags within a `with` block. None leaves a flag as it is.

    Args:
        kind: The device type of the run.
        deterministic: "warn" also allows operators that have no deterministic algorithm.
    """
    with ExitStack() as restore:
        if tf32 is not None and kind == "cuda":
            _set_cuda_tf32(restore, tf32)
        elif tf32 is not None and kind == "xpu":
            _set(restore, torch.backends.mkldnn, "allow_tf32", tf32)
        if benchmark is not None:
            _set(restore, torch.backends.cudnn, "benchmark", benchmark)
        if deterministic is not None:
            restore.callback(
                torch.use_deterministic_algorithms,
                torch.are_deterministic_algorithms_enabled(),
                warn_only=torch.is_deterministic_algorithms_warn_only_enabled(),
            )
            is_on, warns = bool(deterministic), deterministic == "warn"
            torch.use_deterministic_algorithms(is_on, warn_only=warns)
            if warns:  # filling new tensors with NaN could change the results
                _set(restore, torch.utils.deterministic, "fill_uninitialized_memory", False)
        yield


def _set(restore: ExitStack, owner: Any, name: str, value: bool, *, default: bool = False) -> None:
    previous = default
    # Reading `allow_tf32` raises if the program has used `fp32_precision` instead of changing it.
    with suppress(RuntimeError, AttributeError):
        previous = getattr(owner, name)
    restore.callback(setattr, owner, name, previous)
    setattr(owner, name, value)


def _set_cuda_tf32(restore: ExitStack, is_on: bool) -> None:
    """Set `allow_tf32`, which torch.compile reads, and from PyTorch 2.9 `fp32_precision` too."""
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    operators = [matmul, cudnn.conv, cudnn.rnn] if hasattr(cudnn, "conv") else []
    for operator in operators:  # registered first, so that they are restored last
        restore.callback(setattr, operator, "fp32_precision", operator.fp32_precision)
    _set(restore, matmul, "allow_tf32", is_on)
    _set(restore, cudnn, "allow_tf32", is_on, default=True)
    for operator in operators:  # else "none" would inherit `torch.backends.fp32_precision`
        operator.fp32_precision = "tf32" if is_on else "ieee"
