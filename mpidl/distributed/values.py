"""Serializes nested plain Python values without pickle, so that decoding cannot run code.

MessagePack covers numbers, strings, bytes, lists and string-keyed dicts. Extension types cover the
rest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
import numpy as np

from mpidl.comm import objects
from mpidl.errors import CollectiveError, MpidlError

_TUPLE, _SET, _FROZENSET, _PAIRS, _INTEGER, _COMPLEX, _ARRAY, _SCALAR = range(1, 9)
_AS_THEY_ARE: Final = (type(None), bool, float, str, bytes)
_SEQUENCES: Final[dict[type, int]] = {tuple: _TUPLE, set: _SET, frozenset: _FROZENSET}
Ext = msgspec.msgpack.Ext


def encode(value: Any) -> bytes:
    """Serialize a plain value.

    Args:
        value: None, a number, string, bytes, numeric NumPy array or scalar, or a list, tuple, set
            or dict of these. Subclasses are not accepted.

    Raises:
        TypeError: The value contains another type.
        RecursionError: The value is nested too deeply or contains itself.
    """
    return msgspec.msgpack.encode(_plain(value))


def _plain(value: Any) -> Any:
    kind = type(value)
    if kind in _AS_THEY_ARE:
        return value
    if kind is int:
        small = -(1 << 63) <= value < 1 << 64
        return value if small else Ext(_INTEGER, str(value).encode())
    if kind is list:
        return [_plain(each) for each in value]
    if kind in _SEQUENCES:
        return Ext(_SEQUENCES[kind], encode(list(value)))
    if kind is dict:
        if all(type(key) is str for key in value):
            return {key: _plain(each) for key, each in value.items()}
        return Ext(_PAIRS, encode([[key, each] for key, each in value.items()]))
    if kind is complex:
        return Ext(_COMPLEX, encode([value.real, value.imag]))
    if kind is np.ndarray or isinstance(value, np.generic):
        code = _ARRAY if kind is np.ndarray else _SCALAR
        return Ext(code, objects.pack(np.asarray(value)))
    raise TypeError(f"a {kind.__name__} is not a plain value")


_DECODERS: dict[int, Callable[[Any], Any]] = {
    _TUPLE: lambda data: tuple(_list(data)),
    _SET: lambda data: set(_list(data)),
    _FROZENSET: lambda data: frozenset(_list(data)),
    _PAIRS: lambda data: dict(_list(data)),
    _INTEGER: lambda data: int(bytes(data)),
    _COMPLEX: lambda data: complex(*_list(data)),
    _ARRAY: lambda data: objects.unpack(data, np.ndarray),
    _SCALAR: lambda data: objects.unpack(data, np.ndarray)[()],
}


def decode(raw: Any) -> Any:
    """Deserialize the result of `encode`."""
    try:
        return _decode(raw)
    except (ValueError, TypeError, RecursionError, MpidlError) as error:
        raise CollectiveError(
            f"an object received from another rank is malformed ({type(error).__name__})",
            remedy="run the same version of mpidl on all ranks",
        ) from error


def _decode(raw: Any) -> Any:
    return msgspec.msgpack.decode(raw, ext_hook=_extension)


def _list(data: Any) -> list[Any]:
    items = _decode(data)
    if not isinstance(items, list):
        raise ValueError("expected a list")
    return items


def _extension(code: int, data: memoryview) -> Any:
    if code not in _DECODERS:
        raise ValueError("an unknown extension")
    return _DECODERS[code](data)
