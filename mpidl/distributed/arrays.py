"""Zero-copy NumPy and CuPy views of other frameworks' arrays.

Accepts any object that supports DLPack or the buffer protocol: PyTorch, PaddlePaddle, JAX, CuPy or
`array.array`.
"""

from __future__ import annotations

import sys
from typing import Any

import ml_dtypes
import numpy as np

from mpidl.collectives import checks
from mpidl.comm.transport import array_module, is_device
from mpidl.distributed import devices
from mpidl.errors import CollectiveError

CPU, PINNED, MANAGED = 1, 3, 13  # DLPack device types that the host can read


class Taken:
    """A validated array argument of a collective, with a flat contiguous buffer.

    Args:
        given: The caller's array.
        what: Name of the operation in error messages.
        name: Name of the array in error messages.
        writable: Whether the operation modifies the array in place.

    Attributes:
        view: NumPy or CuPy view of the caller's memory, or of its pinned host copy if the array is
            an accelerator tensor that CuPy cannot read.
        flat: The elements as a 1-D array in C order. This is a copy if the array is non-contiguous
            or unaligned, so call `store` after modifying it.

    Raises:
        CollectiveError: The array cannot be sent, or cannot be modified in place.
    """

    __slots__ = ("_copied", "_staged", "flat", "view")

    def __init__(self, given: Any, what: str, name: str = "", *, writable: bool = True) -> None:
        self._staged: devices.StagedTensor | None = None
        if type(given) is not np.ndarray:
            if devices.is_on_accelerator(given) and not devices.is_read_by_cupy(given):
                self._staged = devices.StagedTensor(given)
                given = self._staged.host
            given = as_array(given)
        self.view = given
        flags = getattr(self.view, "flags", None)
        plain = flags is None or (flags.c_contiguous and getattr(flags, "aligned", True))
        self._copied = not plain
        if self._copied:
            if writable and not getattr(flags, "writeable", True):
                checks.refuse_read_only(what, name)
            checked = array_module(self.view).array(self.view, order="C")
            checks.array(checked, what, name)
            self.flat = checked.reshape(-1)
            return
        checks.array(self.view, what, name, writable=writable)
        self.flat = self.view.reshape(-1)

    def store(self) -> None:
        """Copy `flat` back into the caller's array, if it is a copy."""
        if self._copied:
            self.view[...] = self.flat.reshape(self.view.shape)
        if self._staged is not None:
            self._staged.store()


def taken_for_copy(given: Any, what: str, name: str = "") -> Taken:
    """Validate an array for a collective that only copies data; booleans are allowed."""
    if devices.is_on_accelerator(given):
        torch = sys.modules["torch"]
        return Taken(given.view(torch.uint8) if given.dtype == torch.bool else given, what, name)
    array = as_array(given)
    is_bool = getattr(array, "dtype", None) == np.bool_ and not isinstance(array, np.generic)
    return Taken(array.view(np.uint8) if is_bool else array, what, name)


def as_array(given: Any) -> Any:
    """Return a zero-copy NumPy or CuPy view of an array. Other objects are returned unchanged."""
    if isinstance(given, np.generic | str | bytes):
        return given
    if hasattr(given, "dtype") and hasattr(given, "flags"):  # NumPy and CuPy
        return given
    if not hasattr(given, "__dlpack__"):
        try:
            return np.asarray(memoryview(given))
        except TypeError:
            return given
    try:
        return _from_dlpack(given)
    except (BufferError, RuntimeError, TypeError, ValueError, ImportError) as error:
        raise CollectiveError(
            f"cannot access the memory of a {type(given).__name__}: {error}",
            remedy="pass a dense array of real numbers; or work on a copy and use that: "
            "copy = numpy.array(x)",
        ) from error


def _from_dlpack(given: Any) -> Any:
    """Return a view of a DLPack tensor, detached from autograd."""
    detached = given.detach() if hasattr(given, "detach") else given
    if not str(detached.dtype).endswith("bfloat16"):
        return _imported(detached)
    int16 = getattr(sys.modules[type(given).__module__.partition(".")[0]], "int16", None)
    if int16 is None:  # JAX, whose arrays cannot be changed anyway
        copy = np.array(detached)
        copy.flags.writeable = False
        return copy
    # DLPack has this dtype, but NumPy does not
    return _imported(detached.view(int16)).view(ml_dtypes.bfloat16)


def _imported(given: Any) -> Any:
    on_host = given.__dlpack_device__()[0] in (CPU, PINNED, MANAGED)
    if on_host and not is_device(given):
        return np.from_dlpack(given)
    import cupy

    return cupy.from_dlpack(given)
