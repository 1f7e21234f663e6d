"""Serializes Python values as MessagePack. Unlike pickle, decoding cannot run code.

`pack` writes a value whose type the reader specifies. `encode` writes a plain value together with
its types. Checkpoints of custom loops store the output of `encode`, so the type codes are fixed.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from msgspec.msgpack import Ext
from numpy.typing import NDArray

from mpidl.errors import CollectiveError
from mpidl.messages import MessageText

_TUPLE, _SET, _FROZENSET, _PAIRS, _INTEGER, _COMPLEX, _ARRAY, _SCALAR = range(1, 9)
_ARRAY_DATA = 1  # the extension type that `_ARRAY` and `_SCALAR` contain
_SEQUENCES: dict[type, int] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET}
_DTYPE = re.compile(r"[<>|][biufcV]\d{1,2}|bfloat16")


class _Array(msgspec.Struct, frozen=True, array_like=True):
    """Serialized form of a NumPy array."""

    dtype: str
    shape: tuple[int, ...]
    data: memoryview


def pack(value: Any) -> bytes:
    """Serialize a value: primitives, containers, structs, dataclasses, paths or NumPy arrays."""
    return msgspec.msgpack.encode(value, enc_hook=_pack_other)


def unpack(raw: Any, kind: Any) -> Any:
    """Deserialize the output of `pack` as type `kind`.

    Raises:
        CollectiveError: The bytes do not encode a value of type `kind`.
    """
    try:
        return _decoder(kind).decode(raw)
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError) as error:
        raise CollectiveError(
            "a value received from another rank is malformed or does not have the expected type "
            f"({type(error).__name__})",
            remedy="run the same version of mpidl on all ranks",
        ) from error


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


def _pack_array(code: int, array: NDArray[Any]) -> Ext:
    name = array.dtype.name if array.dtype.kind == "V" else array.dtype.str
    if not _DTYPE.fullmatch(name):  # the receiver would reject it
        raise TypeError(f"arrays of {array.dtype} cannot be sent between ranks")
    raw = np.ascontiguousarray(array).reshape(-1).view(np.uint8).data
    return Ext(code, pack(Ext(_ARRAY_DATA, pack(_Array(name, array.shape, raw)))))


def _unpack_array(data: memoryview) -> NDArray[Any]:
    array = msgspec.msgpack.decode(msgspec.msgpack.decode(data, type=Ext).data, type=_Array)
    if not _DTYPE.fullmatch(array.dtype) or any(length < 0 for length in array.shape):
        raise ValueError("invalid array dtype or shape")
    dtype = np.dtype(array.dtype)
    # With msgspec 0.19, `len` of a decoded memoryview is that of the whole message.
    if math.prod(array.shape) * dtype.itemsize != array.data.nbytes:
        raise ValueError("array data does not match its shape")
    return np.frombuffer(bytearray(array.data), dtype).reshape(array.shape)


@cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind, dec_hook=_convert, ext_hook=_extension)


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
