"""Decides which self-tests cover a kernel family, without opening a GPU.

For example, the family "softmax" in bfloat16 needs "kernel softmax_forward (bfloat16)", the tests
of its other kernels, and the operation "losses of fields (bfloat16)". A new family needs no entry
here: its tests are those of its kernels in `CASES`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from mpidl.backend.cuda.checks.fast_paths import BASIC_FAMILY, FAST_PATHS, OPERATIONS, GpuFastPath
from mpidl.backend.self_test_inputs import CASES, PACKED
from mpidl.backend.self_test_inputs.compare import stores_halves
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS

SINGLE = np.dtype(np.float32)


class KernelVariant(NamedTuple):
    """A dtype and compile options with which the self-test runs a kernel.

    Attributes:
        tf32: Whether float32 operands are rounded to TF32.
        long_indices: Whether to use the 64-bit indices of very large arrays.
    """

    dtype: np.dtype[Any]
    tf32: bool = False
    long_indices: bool = False


class GpuTrial(NamedTuple):
    """One self-test.

    Attributes:
        subject: "kernel NAME", the name of an operation, or "way NAME" for a fast path.
    """

    subject: str
    variant: KernelVariant

    @property
    def name(self) -> str:
        """The name in messages and in the cache, such as "kernel add (float32)"."""
        dtype, tf32, long_indices = self.variant
        return f"{self.subject} ({dtype}{', TF32' * tf32}{', 64-bit indices' * long_indices})"


Need = tuple[str, KernelVariant]  # a kernel family, and how a run uses it
BASIC_NEEDS: tuple[Need, ...] = ((BASIC_FAMILY, KernelVariant(SINGLE)),)


def list_all_needs(half_types: Sequence[np.dtype[Any]]) -> list[Need]:
    """Return every family in every dtype, and with 64-bit indices in two dtypes."""
    dtypes: list[np.dtype[Any]] = [SINGLE, np.dtype(np.float64), *half_types]
    variants = [KernelVariant(dtype) for dtype in dtypes]
    variants.append(KernelVariant(SINGLE, tf32=True))
    variants += [KernelVariant(dtype, long_indices=True) for dtype in (SINGLE, half_types[-1])]
    families = {kernel.family for kernel in KERNELS.values()}
    families.update(family for family, _ in OPERATIONS.values())
    return [(family, variant) for family in sorted(families) for variant in variants]


def list_trials(needs: Iterable[Need], capability: tuple[int, int]) -> list[GpuTrial]:
    """Return the tests for `needs`: kernels, then operations, then fast paths, simplest first."""
    trials = dict.fromkeys(trial for need in needs for trial in _cover_need(*need, capability))
    later = [*OPERATIONS, *(f"way {name}" for name in FAST_PATHS)]
    return sorted(trials, key=lambda t: later.index(t.subject) if t.subject in later else -1)


def _cover_need(
    family: str, variant: KernelVariant, capability: tuple[int, int]
) -> Iterator[GpuTrial]:
    plain = variant._replace(tf32=False)
    for name in CASES:
        launched = KERNELS[(KERNELS[name].passes or (name,))[0]]
        if launched.family == family and CUDA in launched.backends and _takes(name, plain.dtype):
            yield GpuTrial(f"kernel {name}", plain)
    if plain.dtype == np.float64:  # the reference of the operations is in float32
        plain = plain._replace(dtype=SINGLE)
    for name, (own_family, _) in OPERATIONS.items():
        if own_family == family:
            yield GpuTrial(name, plain)
    for name, path in FAST_PATHS.items():
        if family in (path.families or (BASIC_FAMILY,)) and _applies(path, variant, capability):
            tested = plain._replace(dtype=SINGLE) if path.single else plain
            yield GpuTrial(f"way {name}", variant if _has_tensor_kernels(path) else tested)


def _takes(kernel: str, dtype: np.dtype[Any]) -> bool:
    if dtype == SINGLE:
        return True
    if kernel in PACKED or KERNELS[kernel].real_position is None:
        return False
    return dtype.itemsize > 2 or stores_halves(kernel)


def _has_tensor_kernels(path: GpuFastPath) -> bool:
    return bool(path.families) and path.capability >= (8, 0)


def _applies(path: GpuFastPath, variant: KernelVariant, capability: tuple[int, int]) -> bool:
    """Return whether a GPU can take a fast path for a variant."""
    if capability < path.capability or (variant.long_indices and not path.kernels):
        return False
    if not _has_tensor_kernels(path):
        return True
    # Full-precision float32 on tensor cores is a separate fast path.
    is_exact = variant.dtype == SINGLE and not variant.tf32
    return variant.dtype.itemsize <= 4 and path.single == is_exact
