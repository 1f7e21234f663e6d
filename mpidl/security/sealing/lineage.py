"""Records for whom the files were encrypted that this process has opened.

Every decryption passes through `open_header`, which calls `record_input`. `mpidl.storage` chooses
the recipients of results from this record, so no reader has to report what it has read.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from threading import Lock

from mpidl.security.sealing.format import Header
from mpidl.security.sealing.keys import Recipient


@dataclass(frozen=True)
class EncryptedInput:
    """A file that was decrypted. It stands for all files with the same recipients."""

    path: str
    recipients: tuple[Recipient, ...]


_clock = count()
_inputs: dict[tuple[Recipient, ...], tuple[int, EncryptedInput]] = {}  # with the last time of use
_lock = Lock()


def record_input(header: Header, path: object) -> None:
    """Record that a file with this authenticated header was opened."""
    recipients = tuple(Recipient(wrapped.name, wrapped.key) for wrapped in header.recipients)
    with _lock:
        _inputs[recipients] = next(_clock), EncryptedInput(str(path), recipients)


def mark_inputs() -> int:
    """Return a mark for `inputs_since`."""
    with _lock:
        return next(_clock)


def inputs_since(mark: int) -> list[EncryptedInput]:
    """Return one file for each set of recipients among the files opened since a mark."""
    with _lock:
        return [file for time, file in _inputs.values() if time >= mark]


def forget_inputs() -> None:
    """Clear the record, as if the process had just started."""
    with _lock:
        _inputs.clear()
