"""The bytes that a checkpoint holds for the Python state of a module or a loss."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from mpidl.errors import UNDECODABLE, CheckpointError
from mpidl.nn.torch.tracking.attributes import Attributes, Change
from mpidl.nn.torch.tracking.walk import display_name
from mpidl.own.python_state import Export


class SavedState(msgspec.Struct, frozen=True):
    """What turns a newly constructed module into the trained one, besides the flat buffers.

    Attributes:
        seed: Seed of the global generators while the module is constructed.
    """

    seed: int = 0
    changes: tuple[Change, ...] = ()


def export_state(attributes: Attributes, changes: Sequence[Change], seed: int = 0) -> Export:
    """Encode the changes that can be restored, and name the others."""
    kept = tuple(change for change in changes if attributes.is_restorable(change))
    lost = [change for change in changes if not attributes.is_restorable(change)]
    return Export(
        data=msgspec.msgpack.encode(SavedState(seed, kept)) if seed or kept else b"",
        values={display_name(change.path): msgspec.msgpack.encode(change) for change in kept},
        lost=(*attributes.untracked(), *(display_name(change.path) for change in lost)),
    )


def decode_state(data: bytes, where: str) -> SavedState:
    """Parse `Export.data`. No bytes, as in checkpoints of earlier releases, mean no changes.

    Raises:
        CheckpointError: The bytes are malformed.
    """
    try:
        return msgspec.msgpack.decode(data, type=SavedState) if data else SavedState()
    except UNDECODABLE as error:
        raise CheckpointError(
            f"cannot read the saved attributes: {error}",
            where=where,
            remedy="use an earlier checkpoint",
        ) from error
