"""Signs files and folders, and verifies signatures before anything that they cover is used."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from mpidl.base.files import reading, write_file
from mpidl.errors import SecurityError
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
    _write_signature(path, signer, target)
    return target


def sign_with_subfolders(folder: Path, subfolders: Sequence[Path], signer: Signer) -> Path:
    """Sign some subfolders and then the whole folder, reading each file once.

    Returns:
        The path of the folder's signature, which also covers the signatures of the subfolders.
    """
    target = signature_path(folder)
    digests = statement.parse(statement.describe(folder, signature=target), str(folder)).digests
    for subfolder in subfolders:
        inner = {}
        for name, digest in digests.items():
            parent, _, rest = name.partition("/")
            if parent == subfolder.name and rest.partition("/")[0] not in statement.GIT:
                inner[rest] = digest
        signature = signature_path(subfolder)
        written = _write_signature(subfolder, signer, signature, inner)
        digests[f"{subfolder.name}/{signature.name}"] = hashlib.sha256(written).hexdigest()
    _write_signature(folder, signer, target, digests)
    return target


def _write_signature(
    path: Path, signer: Signer, target: Path, digests: Mapping[str, str] | None = None
) -> bytes:
    payload = statement.describe(path, signature=target, digests=digests)
    content = signer.sign(payload, IN_TOTO).encode() + b"\n"
    write_file(target, content)
    return content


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
