"""Encodes the arguments of layers as JSON values. Decoding cannot run code.

Strings, finite numbers, booleans, None and lists stand for themselves. Any other value is an object
with one key that names its type, such as {"tuple": [3, 3]} or {"layer": 4}.
"""

from __future__ import annotations

import math
from base64 import b64decode, b64encode
from collections.abc import Callable

import numpy as np

from mpidl.comm import codec
from mpidl.nn import Layer, Node
from mpidl.nn.construction import MAX_ARRAY_BYTES, OversizedArray


def encode_argument(value: object, index_of: Callable[[Layer], int]) -> object:
    """Return the JSON form of a value, or raise TypeError or ValueError if it has none."""
    if value is None or type(value) in (bool, str):
        return value
    if (type(value) is int and abs(value) < 1 << 63) or (
        type(value) is float and math.isfinite(value)
    ):
        return value
    if isinstance(value, np.str_):
        return str(value)
    if isinstance(value, Layer):
        return {"layer": index_of(value)}
    if isinstance(value, list):
        return [encode_argument(item, index_of) for item in value]
    if type(value) is tuple:
        return {"tuple": encode_argument(list(value), index_of)}
    if isinstance(value, Node):
        return {"node": encode_argument(list(value), index_of)}
    if type(value) is dict:
        return {"dict": encode_argument([list(pair) for pair in value.items()], index_of)}
    if isinstance(value, np.dtype) and value.kind in "biufc":
        return {"dtype": value.name}
    if isinstance(value, type) and issubclass(value, np.number):
        return {"scalar_type": np.dtype(value).name}
    if type(value) is np.ndarray or type(value) is OversizedArray:
        if isinstance(value, OversizedArray) or value.nbytes > MAX_ARRAY_BYTES:
            raise ValueError(f"an array must have at most {MAX_ARRAY_BYTES >> 20} MiB")
    elif not isinstance(value, np.generic) and type(value) not in (int, float, complex, bytes, set):
        raise TypeError(f"a value of the type {type(value).__name__} cannot be stored")
    return {"packed": b64encode(codec.encode(value)).decode()}


def decode_argument(tree: object, layer_at: Callable[[int], object]) -> object:
    """Undo `encode_argument`."""

    def decode_items(items: list[object]) -> list[object]:
        return [decode_argument(item, layer_at) for item in items]

    match tree:
        case list():
            return decode_items(tree)
        case {"layer": int(index)}:
            return layer_at(index)
        case {"tuple": list(items)}:
            return tuple(decode_items(items))
        case {"node": list(items)}:
            return Node._make(decode_items(items))
        case {"dict": list(pairs)}:
            return {pair[0]: pair[1] for pair in map(decode_items, pairs)}
        case {"dtype": str(name)}:
            return np.dtype(name)
        case {"scalar_type": str(name)}:
            return np.dtype(name).type
        case {"packed": str(text)}:
            value = codec.decode(b64decode(text, validate=True))
            return value.copy() if isinstance(value, np.ndarray) else value
        case dict():
            raise ValueError("a value has an unknown type")
    return tree
