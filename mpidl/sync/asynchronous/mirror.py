"""A host copy of parameters that are stored on a GPU, for MPI windows and shared memory."""

from __future__ import annotations

from typing import Any

from numpy.typing import NDArray

from mpidl.comm.transport import current_stream, empty_pinned_like, is_device
from mpidl.nn import FlatParameters


class HostMirror:
    """The flat parameter buffer in pinned host memory. Passes and updates stay on the device.

    A step uploads the parameters before its passes, and downloads them after its update. On a CPU,
    `values` is the parameter buffer itself, and nothing is copied.

    Attributes:
        is_copy: Whether the parameters are on a device.
        assignments: The number of times that the parameters were set through this object.
    """

    def __init__(self, parameters: FlatParameters) -> None:
        self._parameters = parameters
        self.assignments = 0
        self.is_copy = is_device(parameters.values)
        self._pinned = empty_pinned_like(parameters.values) if self.is_copy else None

    @property
    def values(self) -> NDArray[Any]:
        """Return the host array, (n,)."""
        buffer: Any = self._parameters.values
        values: NDArray[Any] = buffer if self._pinned is None else self._pinned
        return values

    def upload(self) -> None:
        """Copy `values` to the device, and wait until they may be overwritten."""
        self.assignments += 1
        if self.is_copy:
            buffer: Any = self._parameters.values
            buffer.set(self.values)
            current_stream(buffer).synchronize()

    def download(self) -> NDArray[Any]:
        """Copy the parameters to `values` after the queued kernels, and return `values`."""
        if self.is_copy:
            buffer: Any = self._parameters.values
            buffer.get(out=self.values)
        return self.values

    def assign(self, whole: Any) -> None:
        """Set the parameters and `values` from a host or device array."""
        if is_device(whole):
            self._parameters.values[...] = whole
            self.assignments += 1
            self.download()
        else:
            self.values[...] = whole
            self.upload()
