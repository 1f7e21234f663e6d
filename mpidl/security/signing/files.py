"""Signs files and folders, and verifies signatures before anything that they cover is used."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from mpidl.errors import SecurityError
from mpidl.files import reading, write_file
from mpidl.security.signing import statement
from mpidl.security.signing.envelope import IN_TOTO, MAX_BYTES, Envelope
from mpidl.security.signing.signer import Signer
from mpidl.security.signing.statement import Statement
from mpidl.security.signing.trusted import Signatory, TrustedSigners
from mpidl.storage.sealed import signature_path


@dataclass(frozen=True)
class Verified:
    """A valid signature: its signer and the signed statement."""

    signatory: Signatory
    statement: Statement


def sign(path: Path, signer: Signer, signature: Path | None = None) -> Path:
    """Sign a file or a folder, and return the path of the signature.

    Args:
        signature: The file to write; by default `signature_path(path)`.

    Raises:
        SecurityError: The folder is empty, or contains links or special files.
    """
    target = signature or signature_path(path)
    payload = statement.describe(path, signature=target)
    write_file(target, signer.sign(payload, IN_TOTO).encode() + b"\n")
    return target


def read_signature(path: Path, trusted: TrustedSigners, signature: Path | None = None) -> Verified:
    """Verify the signature of a file or a folder, without checking the signed files.

    Args:
        signature: The signature file; by default `signature_path(path)`.

    Raises:
        SecurityError: The signature is missing, invalid or untrusted.
    """
    source = signature or signature_path(path)
    if not source.is_file():
        raise SecurityError(
            f"is not signed: there is no {source.name}",
            file=path,
            remedy="have it signed by somebody who is trusted (mpidl sign)",
        )
    with reading(source), open(source, "rb") as file:
        raw = file.read(MAX_BYTES + 1)
    envelope = Envelope.decode(raw.removesuffix(b"\n"), str(source))
    signatory = trusted.verify(envelope, IN_TOTO, str(source))
    return Verified(signatory, statement.parse(envelope.payload, str(source)))


def verify(path: Path, trusted: TrustedSigners, signature: Path | None = None) -> Verified:
    """Verify the signature of a file or a folder, and that every file matches its signed digest."""
    verified = read_signature(path, trusted, signature)
    statement.compare(path, verified.statement)
    return verified


@contextmanager
def verifying_signature(path: Path, trusted: TrustedSigners) -> Iterator[None]:
    """Verify a file's signature on entering a `with` block; check on exit that it is unchanged.

    Raises:
        SecurityError: No trusted signer has signed the file, or it changed during the block.
    """
    before = _state(path)
    verify(path, trusted)
    yield
    if _state(path) != before:
        raise SecurityError(
            "was replaced or changed while it was read",
            file=path,
            remedy="make sure that no program writes to it, then start again",
        )


def _state(path: Path) -> tuple[int, ...]:
    """Return the metadata that reveals a change. Unlike mtime, ctime cannot be set by users."""
    with reading(path):
        status = path.stat()
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
