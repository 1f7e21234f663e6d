"""Recognizes encrypted files and signatures, and records which files were decrypted.

This module needs no keys. It is the only part of `mpidl.storage` that `mpidl.security` imports.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from itertools import count
from pathlib import Path
from threading import Lock

from mpidl.base.environment import DECRYPTED
from mpidl.base.files import read_error
from mpidl.base.files.outages import retrying
from mpidl.errors import (
    CheckpointError,
    CollectiveError,
    NumericsError,
    RankLostError,
    SecurityError,
    UnreadableError,
    is_access_failure,
    outage_code,
)

MAGIC = b"\x93MPIDLS1"  # first bytes of an encrypted file, see `mpidl.security.sealing.format`
ROOM = 16 << 10  # size of its header in bytes
SIGNATURE, SUFFIX = "model.sig", ".sig"  # signature file in a folder; suffix for a single file


class NotAuthentic(OSError):
    """A segment of an encrypted file failed authentication."""

    def __init__(self, number: int) -> None:
        super().__init__(f"segment {number} of the sealed file is not authentic")


def is_sealed(path: Path | str) -> bool:
    """Return whether a file is encrypted; False if it is missing or forbidden."""
    try:
        return _read_magic(path) == MAGIC
    except OSError as error:
        if outage_code(error):  # False would make an intact file look damaged
            raise read_error(error, path) from error
        if is_access_failure(error.errno or 0):  # if it lasts, the caller's own read reports it
            with suppress(OSError):
                return _read_magic(path) == MAGIC
        return False


@retrying
def _read_magic(path: Path | str) -> bytes:
    with open(path, "rb", buffering=0) as file:
        return file.read(len(MAGIC))


def signature_path(path: Path) -> Path:
    """Return the path of the signature of a file or a folder."""
    return path / SIGNATURE if path.is_dir() else path.with_name(path.name + SUFFIX)


_required = [False]
_blocks: list[None] = []  # one entry for each active `requiring` block, in any thread


def require(sealed: bool) -> None:
    """Set whether this process rejects unencrypted files (`security.require_sealed`)."""
    _required[0] = sealed


@contextmanager
def requiring(sealed: bool) -> Iterator[None]:
    """If `sealed` is true, reject unencrypted files for the duration of a `with` block.

    This applies to all threads, because the server enters the block in one thread and loads the
    model in another.
    """
    if not sealed:
        yield
        return
    _blocks.append(None)
    try:
        yield
    finally:
        _blocks.pop()


def refuse_plain(path: Path | str) -> None:
    """Raise SecurityError for an unencrypted file if encryption is required.

    Call it after the file is opened or read: until then, the file could still be replaced.
    """
    if _required[0] or _blocks:
        raise SecurityError(
            "is not sealed, but only encrypted files are accepted (security.require_sealed)",
            file=path,
            remedy="if you trust the file, encrypt it: mpidl seal",
        )


@dataclass(frozen=True)
class Recipient:
    """A person or service that can decrypt a file, with its X25519 public key (32 bytes)."""

    name: str
    key: bytes


@dataclass(frozen=True)
class EncryptedInput:
    """An input file that was decrypted. Only one such file is tracked per set of recipients."""

    path: str
    recipients: tuple[Recipient, ...]


_clock = count()
_inputs: dict[tuple[Recipient, ...], tuple[int, EncryptedInput]] = {}  # with the last time of use
_lock = Lock()


def record_input(recipients: tuple[Recipient, ...], path: object) -> None:
    """Record that an encrypted file with these recipients was opened."""
    with _lock:
        _inputs[recipients] = next(_clock), EncryptedInput(str(path), recipients)
    if marker := DECRYPTED.value:
        _mark_job(marker)


@cache
def _mark_job(marker: str) -> None:
    """Notify the other processes of a launched job, which may receive the decrypted values."""
    with suppress(OSError):
        Path(marker).touch()


def mark_inputs() -> int:
    """Return a logical timestamp to pass to `inputs_since` later."""
    with _lock:
        return next(_clock)


def inputs_since(mark: int) -> list[EncryptedInput]:
    """Return the files decrypted since the timestamp `mark`, one for each set of recipients."""
    with _lock:
        return [file for time, file in _inputs.values() if time >= mark]


def redact_error(error: BaseException | None, mark: int = 0) -> str:
    """Return the message of an error for a plaintext file, such as the audit log.

    A message may quote a sample, so it is omitted if a file was decrypted since `mark`.
    """
    harmless = CheckpointError, CollectiveError, NumericsError, RankLostError, SecurityError
    if isinstance(error, (*harmless, UnreadableError)) or not (inputs_since(mark) and str(error)):
        return str(error)
    places = (getattr(error, name, "") for name in ("setting", "option"))
    kind = ", ".join(filter(None, [type(error).__name__, *map(str, places)]))
    return f"the message is only in the job's output, because an input is encrypted ({kind})"
