"""Validates and converts the protocol's tensors, from raw bytes or from lists of numbers.

Source: Open Inference Protocol 2, "Tensor Data" and the binary tensor data extension of Triton.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from typing import Any, Literal

import ml_dtypes
import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.errors import DataError
from mpidl.serving.protocol.errors import invalid_input

BYTES = "BYTES"
DTYPES: dict[str, np.dtype[Any]] = {
    "BOOL": np.dtype(np.bool_),
    "UINT8": np.dtype(np.uint8),
    "UINT16": np.dtype("<u2"),
    "UINT32": np.dtype("<u4"),
    "UINT64": np.dtype("<u8"),
    "INT8": np.dtype(np.int8),
    "INT16": np.dtype("<i2"),
    "INT32": np.dtype("<i4"),
    "INT64": np.dtype("<i8"),
    "FP16": np.dtype("<f2"),
    "FP32": np.dtype("<f4"),
    "FP64": np.dtype("<f8"),
    "BF16": np.dtype(ml_dtypes.bfloat16),
    BYTES: np.dtype(np.object_),
}
NAMES = {dtype: name for name, dtype in DTYPES.items()}
MAX_AXES = 16
MAX_ELEMENTS = 1 << 40  # no real tensor is larger
_LENGTH = struct.Struct("<I")
# The source of a model's published inputs. Those from the "model" itself or from a "declaration"
# are binding. Those from the dataset of a module's "run" are not, and from the "signature" of its
# `forward` only the names are known.
TensorOrigin = Literal["model", "declaration", "run", "signature"]


class TensorSpec(msgspec.Struct, frozen=True):
    """An input or output tensor of a model.

    Attributes:
        datatype: The protocol's name of the dtype, such as "FP32".
        shape: Shape of one sample, or of the tensor if there is no batch axis; -1 is any size.
        missing: The values that replace NaN: they broadcast against a sample. If empty, NaN is
            rejected.
        sentinel_limits: As in `mpidl.data.Field`.
    """

    name: str
    datatype: str
    shape: tuple[int, ...]
    missing: Sequence[Any] = ()
    sentinel_limits: tuple[tuple[float, ...], tuple[float, ...]] | None = None

    @property
    def dtype(self) -> np.dtype[Any]:
        return DTYPES[self.datatype]

    def fits(self, shape: Sequence[int]) -> bool:
        """Return whether a shape, without any batch axis, matches this tensor's."""
        if len(shape) != len(self.shape):
            return False
        return all(size in (-1, actual) for size, actual in zip(self.shape, shape, strict=True))

    def full_shape(self, max_batch_size: int) -> list[int]:
        """Return the shape as the protocol publishes it, with -1 for a batch axis."""
        return [-1, *self.shape] if max_batch_size else list(self.shape)


def name_datatype(array: NDArray[Any]) -> str:
    """Return the protocol's name of an array's dtype."""
    return BYTES if array.dtype.kind in "US" else NAMES[array.dtype]


def describe_tensor(name: str, array: NDArray[Any]) -> TensorSpec:
    """Return the spec of an output of shape (rows, ...)."""
    return TensorSpec(name, name_datatype(array), array.shape[1:])


def is_surely_finite(array: NDArray[Any]) -> bool:
    """Return True only if all values are finite, in one fast pass. Huge values give False too."""
    if array.dtype.kind in "biu":
        return True
    if array.dtype.char not in "fd" or not array.flags.c_contiguous:
        return False
    return math.isfinite(np.vdot(array, array))


def check_finite(name: str, array: NDArray[Any], *, keeps_nan: bool = False) -> None:
    """Reject infinity in an output, and NaN unless `keeps_nan` is set."""
    if is_surely_finite(array):
        return
    valid = ~np.isinf(array) if keeps_nan else np.isfinite(array)
    if not valid.all():
        sample = int(valid.reshape(len(array), -1).all(axis=1).argmin()) if array.ndim else 0
        raise DataError(
            f"the model's output {name!r} is not finite for sample {sample} of the request",
            remedy="check the scale and units of the inputs, and that training did not diverge; "
            "if such values are intended, set allow_nan in models.toml",
            column=name,
        )


def check_datatype(name: str, datatype: str) -> np.dtype[Any]:
    """Return the NumPy dtype for a protocol datatype. Raises InvalidRequest if it is unknown."""
    if datatype not in DTYPES:
        raise invalid_input(
            name, f"has the datatype {datatype[:20]!r}, expected one of {', '.join(DTYPES)}"
        )
    return DTYPES[datatype]


def count_elements(name: str, shape: Sequence[int]) -> int:
    """Return the number of elements in a shape. Raises InvalidRequest for an invalid shape."""
    if len(shape) > MAX_AXES or any(size < 0 for size in shape):
        raise invalid_input(name, f"has an impossible shape {list(shape)[:20]}")
    # Treat 0 as 1: NumPy rejects even an empty array if its other axes are huge.
    if math.prod(max(size, 1) for size in shape) > MAX_ELEMENTS:
        raise invalid_input(name, f"has too many elements, {list(shape)}")
    return math.prod(shape)


def decode_raw(
    name: str, datatype: str, shape: Sequence[int], data: bytes | memoryview
) -> NDArray[Any]:
    """Decode the input `name` from little-endian, row-major bytes, without copying numeric data.

    Raises:
        InvalidRequest: The shape, the datatype and the number of bytes are inconsistent.
    """
    dtype, count = check_datatype(name, datatype), count_elements(name, shape)
    if datatype == BYTES:
        return _decode_bytes(name, count, data).reshape(shape)
    wanted = count * dtype.itemsize
    if len(data) != wanted:
        raise invalid_input(
            name, f"has {len(data)} bytes, but {datatype} of shape {list(shape)} takes {wanted}"
        )
    if datatype == "BOOL":
        return np.not_equal(np.frombuffer(data, np.uint8), 0).reshape(shape)
    array: NDArray[Any] = np.frombuffer(data, dtype).reshape(shape)
    return array


def _decode_bytes(name: str, count: int, data: bytes | memoryview) -> NDArray[Any]:
    """Decode BYTES elements, each prefixed with its 4-byte length."""
    elements: list[bytes] = []
    place = 0
    while place + _LENGTH.size <= len(data) and len(elements) < count:
        (length,) = _LENGTH.unpack_from(data, place)
        place += _LENGTH.size
        if length > len(data) - place:
            raise invalid_input(name, "has an element of BYTES that is cut off")
        elements.append(bytes(data[place : place + length]))
        place += length
    if place != len(data) or len(elements) != count:
        raise invalid_input(
            name,
            f"has {len(elements)} elements of BYTES in {len(data)} bytes, but "
            f"its shape takes {count}",
        )
    array = np.empty(count, np.object_)
    array[:] = elements
    return array


def convert_numbers(
    name: str, datatype: str, shape: Sequence[int], numbers: Sequence[Any]
) -> NDArray[Any]:
    """Convert a flat row-major list of values from JSON or gRPC to the input tensor `name`.

    Raises:
        InvalidRequest: The count does not match the shape, or a value is out of range.
    """
    dtype, count = check_datatype(name, datatype), count_elements(name, shape)
    if len(numbers) != count:
        raise invalid_input(
            name, f"has {len(numbers)} elements, but its shape {list(shape)} takes {count}"
        )
    if datatype == BYTES:
        array = np.empty(count, np.object_)
        array[:] = numbers
        return array.reshape(shape)
    try:
        if dtype.kind in "iu":
            wide = np.array(numbers, np.uint64 if datatype == "UINT64" else np.int64)
            converted = wide.astype(dtype)
            if not np.array_equal(converted, wide):
                raise OverflowError
        else:
            converted = np.asarray(np.array(numbers, np.float64), dtype)
    except (OverflowError, ValueError, TypeError) as error:
        raise invalid_input(name, f"has elements that are not valid {datatype}") from error
    return converted.reshape(shape)


def view_raw(array: NDArray[Any]) -> memoryview:
    """Return an array's bytes in row-major order, without a copy if it is contiguous.

    Strings are length-prefixed UTF-8.
    """
    if array.dtype.kind not in "USO":
        return np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
    texts = (text.encode() if isinstance(text, str) else text for text in array.ravel().tolist())
    return memoryview(b"".join(_LENGTH.pack(len(text)) + text for text in texts))


def encode_raw(array: NDArray[Any]) -> bytes:
    """Return a copy of the bytes of `view_raw`."""
    return bytes(view_raw(array))
