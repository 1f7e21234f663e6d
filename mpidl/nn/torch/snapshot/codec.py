"""Save nested Python and PyTorch state as bytes, and restore it with its types.

Supported values are None, numbers, strings, bytes, paths, dtypes and devices; dense and sparse
tensors and NumPy arrays; random generators; list, tuple, set, frozenset, deque, range, slice, dict,
OrderedDict, Counter, defaultdict and namespaces; enum members and named tuples. Functions, classes,
dataclasses and subclasses of dict and list must occur in the program's initial state (`KnownCode`).
An object that occurs twice is restored as one object.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.nn.torch.snapshot import nodes
from mpidl.nn.torch.snapshot.decoder import NodeDecoder
from mpidl.nn.torch.snapshot.encoder import NodeEncoder
from mpidl.nn.torch.snapshot.known import KnownCode

Bytes = NDArray[np.uint8]
_MALFORMED = (
    *UNDECODABLE,
    *(ValueError, TypeError, LookupError, AttributeError, RuntimeError, OverflowError),
)


def encode_parts(value: Any, path: str, known: KnownCode | None = None) -> list[Bytes]:
    """Encode a value as byte arrays: its structure, then one array for each tensor or array.

    The arrays share memory with contiguous CPU tensors of the value.

    Args:
        path: Name of the value in error messages, such as "scheduler".
        known: The functions and classes that the value may refer to.

    Raises:
        CheckpointError: A part of the value could not be restored; `where` is its path.
    """
    encoder = NodeEncoder(known or KnownCode())
    tree = msgspec.msgpack.encode(encoder.encode(value, path))
    return [np.frombuffer(tree, np.uint8), *encoder.arrays]


def decode_parts(
    parts: Sequence[Bytes], path: str, known: KnownCode | None = None, device: Any = None
) -> Any:
    """Return the value that `encode_parts` was given; it shares no memory with `parts`.

    Args:
        path: Name of the value in error messages.
        known: The functions and classes that the value may refer to.
        device: Device for tensors that were not on the CPU; None leaves them on the CPU.

    Raises:
        CheckpointError: The bytes are malformed, or name code that is not known.
    """
    try:
        tree: nodes.Node = msgspec.msgpack.decode(parts[0].tobytes(), type=nodes.Node)
        return NodeDecoder(parts[1:], known or KnownCode(), device).decode(tree)
    except _MALFORMED as error:
        raise _unreadable(path, error) from error


def encode(value: Any, path: str, known: KnownCode | None = None) -> Bytes:
    """Encode a value as a single byte array, which is a copy; see `encode_parts`."""
    tree, *arrays = encode_parts(value, path, known)
    packed = nodes.Packed(tree.tobytes(), [array.data for array in arrays])
    return np.frombuffer(msgspec.msgpack.encode(packed), np.uint8)


def decode(raw: Bytes, path: str, known: KnownCode | None = None, device: Any = None) -> Any:
    """Return the value that `encode` was given; see `decode_parts`."""
    try:
        packed = msgspec.msgpack.decode(raw.tobytes(), type=nodes.Packed)
    except UNDECODABLE as error:
        raise _unreadable(path, error) from error
    parts = [np.frombuffer(part, np.uint8) for part in (memoryview(packed.tree), *packed.arrays)]
    return decode_parts(parts, path, known, device)


def _unreadable(path: str, error: BaseException) -> CheckpointError:
    return CheckpointError(
        f"cannot restore the saved value: {type(error).__name__}: {error}",
        where=path,
        remedy="restore with the program that saved it, or use an earlier checkpoint",
    )
