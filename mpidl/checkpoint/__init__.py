"""Checkpoints: one HDF5 file, written by all ranks, with the training state and its checksums.

A file gets its final name only when every dataset is on disk and its SHA-256 is in the metadata.
HDF5 alone cannot detect an incomplete file: a killed writer can leave one that opens and reads as
zeros.

Concepts and the modules that own them:

* Checkpoints of custom loops: loading, comparing ranks, retention: `loops.py`.
* One commit for the files of several networks: `companions.py`.
* Reading a checkpoint's weights in blocks: `file/weights.py`.
"""

from typing import TYPE_CHECKING

from mpidl.base.registry import export_lazily
from mpidl.checkpoint.attempts import forget_attempts
from mpidl.checkpoint.file.arrays import read_checkpoint
from mpidl.checkpoint.file.format import (
    BEST,
    OWN,
    SHARED,
    SUFFIX,
    TORCH,
    VERSION,
    Buffers,
    Checkpoint,
    DamagedCheckpoint,
    Meta,
    OwnArrays,
    PartChecksum,
    QuantizedStorage,
    read_input_spec,
)
from mpidl.checkpoint.file.loader import load_newest, load_snapshot
from mpidl.checkpoint.file.reader import load_for, read_best_score
from mpidl.checkpoint.file.writer import Writing, begin_writing, save, save_file
from mpidl.checkpoint.restarts import NAME as RESTARTS
from mpidl.checkpoint.restarts import (
    bad_in_memory,
    forget_restarts,
    give_up_bad,
    name_in_memory,
    note_restart,
)
from mpidl.checkpoint.retention import (
    adopt,
    best_interval,
    checkpoint_path,
    find,
    link_best,
    list_checkpoints,
    load_latest,
    retain,
    set_aside_later,
    step_in_name,
)
from mpidl.checkpoint.snapshot.pieces import Scattered, Snapshot, select, select_replica
from mpidl.checkpoint.stores.partner import PartnerStore

if TYPE_CHECKING:
    from mpidl.checkpoint.file.weights import StoredWeights, open_weights

__all__ = [
    "BEST",
    "OWN",
    "RESTARTS",
    "SHARED",
    "SUFFIX",
    "TORCH",
    "VERSION",
    "Buffers",
    "Checkpoint",
    "DamagedCheckpoint",
    "Meta",
    "OwnArrays",
    "PartChecksum",
    "PartnerStore",
    "QuantizedStorage",
    "Scattered",
    "Snapshot",
    "StoredWeights",
    "Writing",
    "adopt",
    "bad_in_memory",
    "begin_writing",
    "best_interval",
    "checkpoint_path",
    "find",
    "forget_attempts",
    "forget_restarts",
    "give_up_bad",
    "link_best",
    "list_checkpoints",
    "load_for",
    "load_latest",
    "load_newest",
    "load_snapshot",
    "name_in_memory",
    "note_restart",
    "open_weights",
    "read_best_score",
    "read_checkpoint",
    "read_input_spec",
    "retain",
    "save",
    "save_file",
    "select",
    "select_replica",
    "set_aside_later",
    "step_in_name",
]

export_lazily(__name__, "mpidl.checkpoint.file.weights:StoredWeights open_weights")
