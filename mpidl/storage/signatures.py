"""Signatures of a dataset that grows: for its folder, and within the records of its writer."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from mpidl.base.files import write_file
from mpidl.errors import SecurityError
from mpidl.storage.operation import current_operation
from mpidl.storage.sealed import SIGNATURE

RECORD_TYPE = "application/vnd.mpidl.record.sha256"


def sign_listed(folder: Path, digests: Mapping[str, str], unsigned: Sequence[str]) -> None:
    """Sign a folder as `Operation.sign` does, but from the known SHA-256 of each of its files.

    Args:
        unsigned: Paths in the folder that may change.
    """
    if (signer := current_operation().load_signer()) is not None:
        from mpidl.security.signing import envelope, statement

        target = folder / SIGNATURE
        payload = statement.describe(folder, signature=target, digests=digests, unsigned=unsigned)
        write_file(target, signer.sign(payload, envelope.IN_TOTO).encode() + b"\n")


def sign_record(content: bytes) -> bytes:
    """Return a signature of `content`; empty unless `security.sign_checkpoints` is set."""
    if (signer := current_operation().load_signer()) is None:
        return b""
    return signer.sign(hashlib.sha256(content).digest(), RECORD_TYPE).encode()


def verify_record(content: bytes, signature: bytes, path: Path) -> None:
    """Verify the result of `sign_record`, if signatures are required.

    Args:
        path: The record's file. Without `signature`, its folder must be signed as a whole.
    """
    security = current_operation().security
    if not security.require_signatures:
        return
    from mpidl.security.signing import envelope, files

    if not signature:
        files.verify(path.parent, security.load_trusted())
        return
    signed = envelope.Envelope.decode(signature, str(path))
    security.load_trusted().verify(signed, RECORD_TYPE, str(path))
    if signed.payload != hashlib.sha256(content).digest():
        raise SecurityError("has changed since it was signed", file=path, remedy=envelope.AGAIN)
