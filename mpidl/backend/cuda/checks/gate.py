"""Keeps a backend from using a kernel family before that family has passed its self-test."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

from mpidl.backend.cuda.checks.fast_paths import FAST_PATHS
from mpidl.backend.cuda.checks.needs import SINGLE, KernelVariant, Need
from mpidl.backend.cuda.checks.prove import prove
from mpidl.base.accelerator.process import this_process
from mpidl.base.log import logger
from mpidl.errors import BackendError, Reason, with_reason


class KernelGate:
    """Tests each kernel family of one backend at most once. Any thread may call it.

    Args:
        fast_paths: The backend's table, in which the gate disables the paths that fail.
        tf32: Whether the backend rounds float32 operands to TF32.
    """

    def __init__(self, device: int, fast_paths: dict[str, bool], *, tf32: bool) -> None:
        self._device, self._fast_paths, self._tf32 = device, fast_paths, tf32
        self._passed: set[Need] = set()

    def require(
        self,
        families: Iterable[str],
        dtype: np.dtype[Any],
        *,
        long_indices: bool = False,
        is_launching: bool = False,
    ) -> None:
        """Test the families that are new to this backend, on the current GPU.

        Args:
            is_launching: Whether it is too late for the fallback of these families' fast paths.

        Raises:
            BackendError: A kernel without a fallback has failed.
        """
        variant = KernelVariant(dtype, self._tf32 and dtype == SINGLE, long_indices)
        needs = [(family, variant) for family in families if (family, variant) not in self._passed]
        if not needs:
            return
        disabled = [name for name, is_enabled in self._fast_paths.items() if not is_enabled]
        verdict = prove(self._device, needs, disabled=disabled, is_open=True)
        problem = verdict.problem
        for name, reason in verdict.unused.items():
            if is_launching and FAST_PATHS[name].kernels:
                problem = problem or f"{name} fails on it ({reason})"
                continue
            self._fast_paths[name] = False
            if not this_process.local_rank:
                logger.notice(f"the GPU is used without {name}: {reason}")
        if problem:
            remedy = "run 'mpidl doctor --gpu', or set MPIDL_BACKEND=numpy to compute on the CPU"
            error = BackendError(f"GPU {self._device} cannot be used: {problem}", remedy=remedy)
            raise with_reason(Reason.FAILED_SELF_TEST, error)
        self._passed.update(needs)
