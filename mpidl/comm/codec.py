"""Serializes Python values as MessagePack. Unlike pickle, decoding cannot run code.

`pack` writes a value whose type the reader specifies. `encode` writes a plain value together with
its types. Checkpoints of custom loops store the output of `encode`, so the type codes are fixed.
`pack_buffer` is like `pack`, but copies each array only once, and its reader copies none.
"""

from __future__ import annotations

import math
import os
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.msgpack import Ext
from numpy.typing import NDArray

from mpidl.base.files.decoding import analyzed, decode_msgpack
from mpidl.base.messages import MessageText
from mpidl.errors import CollectiveError

_TUPLE, _SET, _FROZENSET, _PAIRS, _INTEGER, _COMPLEX, _ARRAY, _SCALAR = range(1, 9)
_ARRAY_DATA = 1  # the extension type that `_ARRAY` and `_SCALAR` contain
_SEQUENCES: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET}
_DTYPE = re.compile(r"[<>|][biufcV]\d{1,2}|bfloat16")
_ARRAY_REFERENCE = 9  # only in the output of `pack_buffer`, which is never stored
_INDEX_SIZE = struct.Struct("<Q")
ALIGNMENT = 64  # bytes, as in PyTorch's allocator: the rounding of a matmul may depend on it


class _Array(msgspec.Struct, frozen=True, array_like=True):
    """Serialized form of a NumPy array."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview


class Concatenated:
    """Arrays of one dtype that `pack_buffer` joins along their first axis while it copies them."""

    def __init__(self, parts: Sequence[NDArray[Any]]) -> None:
        self.parts = parts
        self.shape = (sum(map(len, parts)), *parts[0].shape[1:])


_REFERENCE = msgspec.msgpack.Decoder(tuple[str, tuple[int, ...], int])  # dtype, shape, offset


def pack(value: Any) -> bytes:
    """Serialize a value: primitives, containers, structs, dataclasses, paths or NumPy arrays."""
    return msgspec.msgpack.encode(value, enc_hook=_pack_other)


def unpack(raw: Any, kind: Any) -> Any:
    """Deserialize the output of `pack` as type `kind`.

    Raises:
        CollectiveError: The bytes do not encode a value of type `kind`.
    """
    with _reading():
        return _decoder(kind).decode(raw)


@contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except (
        msgspec.MsgspecError,
        struct.error,
        ValueError,
        TypeError,
        OverflowError,
        RecursionError,
    ) as error:
        raise CollectiveError(
            "a value received from another rank is malformed or does not have the expected type "
            f"({type(error).__name__})",
            remedy="run the same version of mpidl on all ranks",
        ) from error


def allocate_buffer(size: int) -> NDArray[np.uint8]:
    """Return `size` uninitialized bytes at an address that is a multiple of `ALIGNMENT`."""
    memory = np.empty(size + ALIGNMENT, np.uint8)
    start = -memory.ctypes.data % ALIGNMENT
    return memory[start : start + size]


def pack_buffer(value: Any, reserved: int = 0) -> NDArray[np.uint8]:
    """Serialize a value as a MessagePack index, followed by the aligned data of its arrays.

    Args:
        value: As for `pack`. It may also contain `Concatenated` arrays.
        reserved: Bytes to leave free at the start; a multiple of `ALIGNMENT`.
    """
    placed: list[tuple[int, NDArray[Any]]] = []
    size = 0

    def refer(item: Any) -> Any:
        nonlocal size
        if not isinstance(item, np.ndarray | Concatenated):
            return _pack_other(item)
        parts = item.parts if isinstance(item, Concatenated) else (item,)
        size = _align(size)
        reference = msgspec.msgpack.encode((_name_dtype(parts[0].dtype), item.shape, size))
        for part in parts:
            placed.append((size, part))
            size += part.nbytes
        return Ext(_ARRAY_REFERENCE, reference)

    index = msgspec.msgpack.encode(value, enc_hook=refer)
    index = _INDEX_SIZE.pack(len(index)) + index
    start = reserved + _align(len(index))
    buffer = allocate_buffer(start + size)
    buffer.data[reserved : reserved + len(index)] = index
    for offset, array in placed:
        np.ndarray(array.shape, array.dtype, buffer, start + offset)[...] = array
    return buffer


def unpack_buffer(buffer: NDArray[np.uint8], kind: Any) -> Any:
    """Deserialize the output of `pack_buffer`, without its reserved bytes. Arrays are views of it.

    Raises:
        CollectiveError: The bytes do not encode a value of type `kind`.
    """

    def view(code: int, data: memoryview) -> NDArray[Any]:
        name, shape, offset = _REFERENCE.decode(data)
        if code != _ARRAY_REFERENCE or not _DTYPE.fullmatch(name) or min((offset, *shape)) < 0:
            raise ValueError("invalid array reference")
        return np.ndarray(shape, name, buffer, _align(end) + offset)

    with _reading():
        end = _INDEX_SIZE.size + _INDEX_SIZE.unpack_from(buffer.data)[0]
        index = buffer.data[_INDEX_SIZE.size : end]
        return msgspec.msgpack.decode(index, type=analyzed(kind), dec_hook=_convert, ext_hook=view)


def _align(size: int) -> int:
    return size + -size % ALIGNMENT


def encode(value: Any) -> bytes:
    """Serialize a plain value, so that `decode` restores its types.

    Args:
        value: None, a number, string, bytes, numeric NumPy array or scalar, or a list, tuple, set
            or dict of these. Subclasses are not accepted.

    Raises:
        TypeError: The value contains another type.
        RecursionError: The value is nested too deeply or contains itself.
    """
    return pack(_with_types(value))


def decode(raw: Any) -> Any:
    """Deserialize the output of `encode`."""
    return unpack(raw, Any)


def _with_types(value: Any) -> Any:
    """Replace the parts of a value whose type MessagePack would lose by extension types."""
    kind = type(value)
    if kind in (type(None), bool, float, str, bytes, np.ndarray):
        return value
    if kind is int:
        return value if -(1 << 63) <= value < 1 << 64 else Ext(_INTEGER, str(value).encode())
    if kind is list:
        return [_with_types(item) for item in value]
    if kind in _SEQUENCES:
        return Ext(_SEQUENCES[kind], encode(list(value)))
    if kind is dict:
        if all(type(key) is str for key in value):
            return {key: _with_types(item) for key, item in value.items()}
        return Ext(_PAIRS, encode([[key, item] for key, item in value.items()]))
    if kind is complex:
        return Ext(_COMPLEX, encode([value.real, value.imag]))
    if isinstance(value, np.generic):
        return _pack_array(_SCALAR, np.asarray(value))
    raise TypeError(f"a {kind.__name__} is not a plain value")


def _pack_other(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return _pack_array(_ARRAY, value)
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, Path):
        return os.fsencode(value)  # file names need not be valid Unicode
    if isinstance(value, MessageText):
        return str(value)
    raise TypeError(f"a {type(value).__name__} cannot be sent between ranks")


@cache
def _name_dtype(dtype: np.dtype[Any]) -> str:
    name = dtype.name if dtype.kind == "V" else dtype.str
    if not _DTYPE.fullmatch(name):  # the receiver would reject it
        raise TypeError(f"arrays of {dtype} cannot be sent between ranks")
    return name


def _pack_array(code: int, array: NDArray[Any]) -> Ext:
    name = _name_dtype(array.dtype)
    raw = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
    return Ext(code, pack(Ext(_ARRAY_DATA, pack(_Array(name, array.shape, raw)))))


def _unpack_array(data: memoryview) -> NDArray[Any]:
    array = decode_msgpack(decode_msgpack(data, Ext).data, _Array)
    if not _DTYPE.fullmatch(array.dtype) or any(length < 0 for length in array.shape):
        raise ValueError("invalid array dtype or shape")
    dtype = np.dtype(array.dtype)
    # With msgspec 0.19, `len` of a decoded memoryview is that of the whole message.
    if math.prod(array.shape) * dtype.itemsize != array.data.nbytes:
        raise ValueError("array data does not match its shape")
    return np.frombuffer(bytearray(array.data), dtype).reshape(array.shape)


@cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(analyzed(kind), dec_hook=_convert, ext_hook=_extension)


_EXTENSIONS: dict[int, Callable[[memoryview], Any]] = {
    _TUPLE: lambda data: tuple(_decoder(list).decode(data)),
    _SET: lambda data: set(_decoder(list).decode(data)),
    _FROZENSET: lambda data: frozenset(_decoder(list).decode(data)),
    _PAIRS: lambda data: dict(_decoder(list).decode(data)),
    _INTEGER: lambda data: int(bytes(data)),
    _COMPLEX: lambda data: complex(*_decoder(list).decode(data)),
    _ARRAY: _unpack_array,
    _SCALAR: lambda data: _unpack_array(data)[()],
}


def _extension(code: int, data: memoryview) -> Any:
    if code not in _EXTENSIONS:
        raise ValueError("unknown MessagePack extension type")
    return _EXTENSIONS[code](data)


def _convert(kind: Any, value: Any) -> Any:
    if kind is Path and isinstance(value, bytes):
        return Path(os.fsdecode(value))
    if isinstance(value, np.ndarray):
        return value
    raise ValueError("unexpected value type")
