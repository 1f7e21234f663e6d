"""Chooses who can decrypt an output file, and writes the file.

If the file must be encrypted, its plaintext never reaches the disk.
"""

from __future__ import annotations

import io
import os
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from mpidl.base.files import write_atomically
from mpidl.base.files.memory import create_memory_file
from mpidl.comm.context import Context
from mpidl.errors import SecurityError
from mpidl.storage.operation import Operation, current_operation
from mpidl.storage.reading import BLOCK_BYTES, open_encrypted
from mpidl.storage.sealed import EncryptedInput, Recipient, is_sealed
from mpidl.storage.settings import site_security

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from mpidl.security.sealing.keys import SealingKey, Skip

REMEDY = (
    "name recipients (--seal-for, or security.seal_for in a run), or ask for unencrypted results "
    "(--plaintext, or security.plaintext)"
)


@dataclass(frozen=True)
class Protection:
    """The recipients for whom a result is encrypted. The object is falsy for a plaintext result."""

    recipients: tuple[Recipient, ...] = ()
    # How they were chosen: the names that the caller gave, and the recipients of each input
    names: tuple[str, ...] = field(default=(), compare=False, repr=False)
    inputs: tuple[tuple[Recipient, ...], ...] = field(default=(), compare=False, repr=False)

    def __bool__(self) -> bool:
        return bool(self.recipients)

    def create_key(self) -> SealingKey | None:
        """Return a new key for the recipients, or None if there are none."""
        if not self.recipients:
            return None
        from mpidl.security.sealing.keys import SealingKey

        return SealingKey.make(self.recipients)

    def list_new_inputs(self) -> list[EncryptedInput]:
        """Return the encrypted inputs whose recipients were unknown when these were chosen."""
        inputs = current_operation().encrypted_inputs
        return [file for file in inputs if file.recipients not in self.inputs]

    def satisfies(self, required: Protection) -> bool:
        """Return whether only recipients of `required`, if it has any, can read the result."""
        allowed = {recipient.key for recipient in required.recipients}
        return not allowed or (bool(self) and all(item.key in allowed for item in self.recipients))

    def check_new_inputs(self, remedy: str) -> None:
        """Raise SecurityError if a file that was decrypted since the choice is more restricted."""
        inputs = self.list_new_inputs()
        if inputs and not self.satisfies(choose_protection(self.names)):
            what = "is encrypted, but the results are not, because the first inputs were not"
            if self:
                what = "is encrypted for fewer recipients than the results that have been begun"
            raise SecurityError(what, file=inputs[-1].path, remedy=remedy)


PLAINTEXT = Protection()
SealFor = Sequence[str] | Protection  # names of recipients, or the result of `choose_protection`


def choose_protection(
    seal_for: SealFor = (), context: Context | None = None, *, stored: bool = False
) -> Protection:
    """Return the recipients for whom a result is encrypted. Collective if `context` is given.

    Recipients named by the caller or by the current operation take precedence. The default is the
    recipients that all encrypted inputs have in common. If any input was encrypted, the recipients
    from the site-wide settings are added. Expired and revoked recipients are skipped with a note.

    Args:
        seal_for: Recipients that the user has named. If it is already a `Protection`, it is
            returned unchanged.
        context: The ranks whose encrypted inputs are taken into account.
        stored: Whether the result is a checkpoint or the samples that a run stores. If so, the
            recipients from the site-wide settings are always added.

    Raises:
        SecurityError: The result must be encrypted, but no valid recipient is left.
    """
    if isinstance(seal_for, Protection):
        return seal_for
    operation = current_operation()
    inputs = operation.encrypted_inputs
    if context is None:
        return _choose(operation, seal_for, inputs, stored)
    if context.size > 1:
        per_rank = context.allgather_object(inputs, list[EncryptedInput])
        inputs = list({file.recipients: file for files in per_rank for file in files}.values())
    choose = partial(_choose, operation, seal_for, inputs, stored)
    protection: Protection = context.on_root(choose, "choosing the recipients", Protection)
    return protection


def read_protection(path: Path) -> Protection:
    """Return the recipients of an existing file for whom new files may still be encrypted."""
    if not is_sealed(path):
        return PLAINTEXT
    from mpidl.security.sealing.keys import revalidate

    with open_encrypted(path) as file:
        stored = [Recipient(entry.name, entry.key) for entry in file.header.recipients]
    return Protection(tuple(revalidate(stored, lambda name, reason: None) or stored))


def _choose(
    operation: Operation, seal_for: Sequence[str], inputs: Sequence[EncryptedInput], stored: bool
) -> Protection:
    basis = Protection((), tuple(seal_for), tuple(file.recipients for file in inputs))
    names = tuple(seal_for) or operation.seal_for
    if inputs and operation.plaintext and not names:
        operation.access.require("export")
        inputs = ()
    site_names = site_security().seal_for if stored or inputs else ()
    if not (names or inputs or site_names):
        return basis
    if operation.plaintext and not names:
        operation.note(
            "although plaintext was requested, checkpoints are encrypted for the recipients in "
            f"the MPIDL_SECURITY file: {', '.join(site_names)}"
        )
    from mpidl.security.sealing.keys import find_expired_job, resolve_names

    skipped: dict[str, str] = {}
    recipients = resolve_names([*names, *site_names], skipped.__setitem__)
    inherits = inputs and set(names) <= set(site_names)  # a run's settings include the site's
    if inherits:
        recipients = _common_recipients(inputs, skipped.__setitem__) + recipients
    if stored and skipped and (expired := find_expired_job(skipped)):
        job, advice = expired  # it must be able to resume from its own checkpoints
        reads_inputs = all(job in file.recipients for file in inputs)
        if job.name in (*names, *site_names) or reads_inputs:
            recipients.append(job)
            operation.note(f"job {job.name}: {skipped.pop(job.name)}; {advice}")
    unique = tuple({recipient.key: recipient for recipient in recipients}.values())
    if not unique:
        raise _no_recipient(inputs, skipped)
    for name, reason in skipped.items():
        operation.note(f"results are not encrypted for {name}: {reason}")
    if inherits and not names:
        listed = ", ".join(recipient.name for recipient in unique)
        operation.note(f"an input is encrypted, so results are encrypted too, for {listed}")
    return replace(basis, recipients=unique)


def _common_recipients(inputs: Sequence[EncryptedInput], skip: Skip) -> list[Recipient]:
    """Return the valid recipients who can open every input."""
    from mpidl.security.sealing.keys import revalidate

    first, *others = (revalidate(file.recipients, skip) for file in inputs)
    keys = [{recipient.key for recipient in recipients} for recipients in others]
    return [recipient for recipient in first if all(recipient.key in group for group in keys)]


def _no_recipient(inputs: Sequence[EncryptedInput], skipped: dict[str, str]) -> SecurityError:
    reasons = [f"{name}: {reason}" for name, reason in skipped.items()]
    if not reasons:
        reasons = [
            f"{file.path} is encrypted for {', '.join(item.name for item in file.recipients)}"
            for file in inputs
        ]
    return SecurityError(
        f"the results must be encrypted, but no valid recipient is left ({'; '.join(reasons[:4])})",
        setting="security.seal_for",
        remedy=REMEDY,
    )


def write_stream(
    path: Path, pieces: Iterable[bytes | memoryview], envelope: SealingKey | None
) -> None:
    """Write byte chunks to a file (not atomically), encrypted with `envelope` unless it is None."""
    if envelope is None:
        with open(path, "wb") as file:
            file.writelines(pieces)
        return
    from mpidl.security.sealing.files import write_encrypted

    write_encrypted(pieces, path, envelope)


def write_sealed(
    path: Path | str, content: bytes | memoryview, envelope: SealingKey | None
) -> None:
    """Write a file atomically, encrypted with the key `envelope` unless it is None."""
    with write_atomically(path) as partial:
        write_stream(partial, [content], envelope)


def write_output(path: Path | str, content: bytes | memoryview, seal_for: SealFor = ()) -> None:
    """Write an output file atomically, encrypted for the recipients from `choose_protection`.

    Raises:
        OSError: The file cannot be written.
        SecurityError: The file must be encrypted, but no valid recipient is left.
    """
    write_sealed(path, content, choose_protection(seal_for).create_key())


@contextmanager
def open_output(path: Path | str, seal_for: SealFor = ()) -> Iterator[BinaryIO]:
    """Yield a binary file object, whose content is saved to `path` when the `with` block ends.

    The file is written atomically and encrypted as in `write_output`. Content that must be
    encrypted is buffered in memory until the block ends.
    """
    if choose_protection(seal_for):
        buffer = io.BytesIO()
        yield buffer
        write_output(path, buffer.getbuffer(), seal_for)
        return
    with write_atomically(path) as unfinished, open(unfinished, "w+b") as disk:
        guarded = _GuardedFile(disk.fileno(), lambda: bool(choose_protection(seal_for)))
        guarded.name = str(unfinished)
        with io.BufferedRandom(guarded) as file:
            yield file
        if protection := choose_protection(seal_for):
            guarded.move_to_memory()
            write_stream(unfinished, _read_all(disk.fileno()), protection.create_key())


def _read_all(descriptor: int) -> Iterator[bytes]:
    for offset in range(0, os.fstat(descriptor).st_size, BLOCK_BYTES):
        yield os.pread(descriptor, BLOCK_BYTES, offset)


class _GuardedFile(io.FileIO):
    """A plaintext file that moves into memory before a write that follows a decryption.

    Args:
        is_secret: Returns whether the files that were decrypted so far require that.
    """

    def __init__(
        self, descriptor: int, is_secret: Callable[[], bool], *, closefd: bool = False
    ) -> None:
        super().__init__(descriptor, "r+", closefd)
        self._descriptor = descriptor
        self._is_secret = is_secret
        self._operation = current_operation()
        self._inputs = len(self._operation.encrypted_inputs)
        self._is_in_memory = False

    def write(self, data: ReadableBuffer) -> int:
        self._check_inputs()
        return super().write(data)

    def fileno(self) -> int:
        self._check_inputs()  # NumPy writes through the descriptor
        return super().fileno()

    def _check_inputs(self) -> None:
        inputs = len(self._operation.encrypted_inputs)
        if inputs > self._inputs:
            with self._operation:
                if self._is_secret():
                    self.move_to_memory()
            self._inputs = inputs

    def move_to_memory(self) -> None:
        """Make the descriptor refer to a copy of the file in memory, at the same position."""
        if self._is_in_memory:
            return
        with open(create_memory_file("mpidl"), "w+b") as memory:
            memory.writelines(_read_all(self._descriptor))
            memory.flush()
            os.lseek(memory.fileno(), os.lseek(self._descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(memory.fileno(), self._descriptor, inheritable=False)
        self._is_in_memory = True


def temporary_file() -> BinaryIO:
    """Return an unnamed temporary file, which is held in memory if results must be encrypted."""
    operation = current_operation()
    if operation.seal_for or operation.security.seal_for or operation.encrypted_inputs:
        return open(create_memory_file("mpidl"), "w+b")
    with tempfile.TemporaryFile(prefix="mpidl-") as disk:
        return io.BufferedRandom(_GuardedFile(os.dup(disk.fileno()), lambda: True, closefd=True))
