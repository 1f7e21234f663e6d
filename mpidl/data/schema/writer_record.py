"""Reads the files in which a `ShardWriter` records its state and its latest commit."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TypeVar

import msgspec

from mpidl.base.files import read_limited, reading, sharedfs
from mpidl.base.files.decoding import decode_msgpack
from mpidl.base.files.outages import retrying
from mpidl.comm import codec
from mpidl.errors import UNDECODABLE, CollectiveError, DataError
from mpidl.migrations.stamps import check_version
from mpidl.storage import unseal_bytes
from mpidl.storage.signatures import verify_record

T = TypeVar("T")
MAX_RECORD_BYTES = 1 << 30
RECORD_REMEDY = (
    "restore its latest version; or delete it, which keeps the samples in the manifest, but loses "
    "unpublished samples and the committed values in that file"
)


class SignedWriterRecord(msgspec.Struct, frozen=True):
    """The content of a record's file."""

    content: bytes
    sha256: bytes
    signature: bytes


@retrying
def load_writer_record(path: Path, kind: type[T], *, checks_signature: bool = True) -> T | None:
    """Return a verified record, or None if its file does not exist."""
    with reading(path):
        if not sharedfs.exists(path):
            return None
        raw = unseal_bytes(read_limited(path, MAX_RECORD_BYTES), path)
    check_version(raw, "writer record", path, msgspec.msgpack.decode)
    damaged = DataError("is damaged", file=path, remedy=RECORD_REMEDY)
    try:
        stored = decode_msgpack(raw, SignedWriterRecord)
        if hashlib.sha256(stored.content).digest() != stored.sha256:
            raise damaged
        if checks_signature:
            verify_record(stored.content, stored.signature, path)
        record: T = codec.unpack(stored.content, kind)
    except (*UNDECODABLE, CollectiveError) as error:
        raise damaged from error
    return record
