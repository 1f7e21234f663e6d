"""Encode the state of a callback without pickle. Plain values do not need PyTorch."""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np

from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.extras import load_extra

_PLAIN, _TYPED = b"P", b"T"


def _is_plain(value: Any, depth: int = 0) -> bool:
    """Return whether MessagePack restores a value with its types."""
    kind = type(value)
    if kind in (dict, list) and depth < 16:
        items = [*value, *value.values()] if kind is dict else value
        return all(_is_plain(item, depth + 1) for item in items)
    return kind in (type(None), bool, float, str, bytes) or (kind is int and abs(value) < 2**63)


def encode_callback_state(state: Any, title: str) -> bytes:
    """Encode the result of `state_dict`.

    Raises:
        CheckpointError: A value cannot be restored.
    """
    if _is_plain(state):
        return _PLAIN + msgspec.msgpack.encode(state)
    load_extra("torch", "a callback state with more than numbers, strings, lists and dicts")
    from mpidl.nn.torch.snapshot import codec

    return _TYPED + codec.encode(state, title).tobytes()


def decode_callback_state(data: bytes, title: str) -> Any:
    """Decode the result of `encode_callback_state`.

    Raises:
        CheckpointError: The bytes are malformed.
    """
    if data.startswith(_TYPED):
        load_extra("torch", f"the saved state of {title}")
        from mpidl.nn.torch.snapshot import codec

        return codec.decode(np.frombuffer(data[1:], np.uint8), title)
    try:
        return msgspec.msgpack.decode(data[1:])
    except (*UNDECODABLE, TypeError, ValueError, OverflowError) as error:
        raise CheckpointError(
            f"cannot restore the saved state: {error}",
            where=title,
            remedy="resume from an earlier checkpoint",
        ) from error
