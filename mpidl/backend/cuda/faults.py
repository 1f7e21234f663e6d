"""Receives the invalid labels and ids that kernels find, without a copy or a host sync."""

from __future__ import annotations

import cupy as cp
import cupyx
import numpy as np
from numpy.typing import NDArray

from mpidl.backend.indices import check_ids, check_labels

_CHECKS = {"embedding": check_ids, "loss": check_labels}  # by kernel family
# Never freed, because a queued kernel may write its report after the backend is gone.
_blocks: list[NDArray[np.int64]] = []


class IndexFaults:
    """Reports in pinned host memory, which kernels can write thanks to unified addressing.

    A kernel accesses its report only if an index is invalid; see `report_index` in common.cuh.
    """

    def __init__(self) -> None:
        self._device = cp.cuda.Device()
        # For each kernel family: whether it has found an invalid index, the index, and its limit
        self._reports = cupyx.empty_pinned((len(_CHECKS), 3), np.int64)
        self._reports[...] = 0
        _blocks.append(self._reports)

    def address(self, family: str) -> int:
        """Return the address of the report of a kernel family."""
        return int(self._reports[list(_CHECKS).index(family)].ctypes.data)

    def check(self) -> None:
        """Raise BackendError once if a kernel that has already run has found an invalid index."""
        if not np.count_nonzero(self._reports) or cp.cuda.get_current_stream().is_capturing():
            return
        self._device.synchronize()  # completes the report, and those of queued kernels
        reports = self._reports.tolist()
        self._reports[...] = 0
        for check, (is_invalid, index, limit) in zip(_CHECKS.values(), reports, strict=True):
            if is_invalid:
                check(np.array([index]), limit)
