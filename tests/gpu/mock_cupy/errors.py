"""Errors of the CUDA runtime, with the numbers of `cudaError`."""

from __future__ import annotations

INVALID_VALUE, OUT_OF_MEMORY, INVALID_DEVICE, INVALID_HANDLE = 1, 2, 101, 400
CAPTURE_UNSUPPORTED, CAPTURE_INVALIDATED, CAPTURE_MERGE, CAPTURE_UNMATCHED = 900, 901, 902, 903
CAPTURE_UNJOINED, CAPTURE_ISOLATION, CAPTURE_IMPLICIT, CAPTURED_EVENT = 904, 905, 906, 907
_MEANING = {
    INVALID_VALUE: "cudaErrorInvalidValue: invalid argument",
    OUT_OF_MEMORY: "cudaErrorMemoryAllocation: out of memory",
    46: "cudaErrorDevicesUnavailable: CUDA-capable device(s) is/are busy or unavailable",
    INVALID_DEVICE: "cudaErrorInvalidDevice: invalid device ordinal",
    INVALID_HANDLE: "cudaErrorInvalidResourceHandle: invalid resource handle",
    CAPTURE_UNSUPPORTED: "cudaErrorStreamCaptureUnsupported: operation not permitted when stream "
    "is capturing",
    CAPTURE_INVALIDATED: "cudaErrorStreamCaptureInvalidated: operation failed due to a previous "
    "error during capture",
    CAPTURE_MERGE: "cudaErrorStreamCaptureMerge: operation would result in a merge of separate "
    "capture sequences",
    CAPTURE_UNMATCHED: "cudaErrorStreamCaptureUnmatched: capture was not ended in the same stream "
    "as it began",
    CAPTURE_UNJOINED: "cudaErrorStreamCaptureUnjoined: capturing stream has unjoined work",
    CAPTURE_ISOLATION: "cudaErrorStreamCaptureIsolation: dependency created on uncaptured work in "
    "another stream",
    CAPTURE_IMPLICIT: "cudaErrorStreamCaptureImplicit: operation would make the legacy stream "
    "depend on a capturing blocking stream",
    CAPTURED_EVENT: "cudaErrorCapturedEvent: operation not permitted on an event last recorded in "
    "a capturing stream",
}


class CUDARuntimeError(RuntimeError):
    """An error of the CUDA runtime, as CuPy raises it."""

    def __init__(self, status: int) -> None:
        self.status = status
        super().__init__(_MEANING[status])


class CUDADriverError(RuntimeError):
    """An error of the CUDA driver, as CuPy raises it."""

    def __init__(self, status: int) -> None:
        self.status = status
        super().__init__(f"CUDA_ERROR {status}")
