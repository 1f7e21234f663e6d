"""Decodes JSON and MessagePack into types, safely from any thread.

msgspec analyzes a type at its first use, and caches the result before it is complete. A thread that
uses the type meanwhile crashes the process. All typed decoding therefore goes through this module.
"""

from __future__ import annotations

import os
from threading import RLock
from typing import Any, TypeVar, overload

import msgspec

T = TypeVar("T")
_lock = RLock()  # reentrant, because a finalizer or a signal handler may decode too


def _reset_lock() -> None:
    global _lock
    _lock = RLock()


os.register_at_fork(after_in_child=_reset_lock)


def analyzed(kind: T) -> T:
    """Return a type once msgspec's analysis of it is complete."""
    with _lock:
        msgspec.msgpack.Decoder(kind)
    return kind


@overload
def decode_json(data: Any, kind: type[T]) -> T: ...
@overload
def decode_json(data: Any, kind: Any) -> Any: ...
def decode_json(data: Any, kind: Any) -> Any:
    """Return JSON text or bytes as a value of type `kind`; raises msgspec's errors."""
    return msgspec.json.decode(data, type=analyzed(kind))


@overload
def decode_msgpack(data: Any, kind: type[T]) -> T: ...
@overload
def decode_msgpack(data: Any, kind: Any) -> Any: ...
def decode_msgpack(data: Any, kind: Any) -> Any:
    """Return MessagePack bytes as a value of type `kind`; raises msgspec's errors."""
    return msgspec.msgpack.decode(data, type=analyzed(kind))


@overload
def decode_tree(tree: Any, kind: type[T]) -> T: ...
@overload
def decode_tree(tree: Any, kind: Any) -> Any: ...
def decode_tree(tree: Any, kind: Any) -> Any:
    """Return dicts, lists and scalars as a value of type `kind`; raises msgspec's errors."""
    return msgspec.convert(tree, analyzed(kind))
