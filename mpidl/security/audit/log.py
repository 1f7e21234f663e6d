"""Writes the audit log of a job: a single writer appends records and signs them periodically."""

from __future__ import annotations

import errno
import fcntl
import hashlib
import math
import os
import secrets
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from threading import Lock

import msgspec

from mpidl.base.log import logger
from mpidl.errors import DataError, SecurityError, UnreadableError, os_remedy, strerror
from mpidl.security.audit import chain
from mpidl.security.audit.chain import (
    CLOSED,
    HEAD_TYPE,
    HEADS,
    LARGEST,
    LOG,
    Decision,
    LogHead,
    Record,
    Value,
    encode,
    moment,
)
from mpidl.security.signing.signer import Signer, user


@contextmanager
def writing_log(path: Path) -> Iterator[None]:
    """Convert an OSError in the `with` block to a DataError about the audit log."""
    try:
        yield
    except OSError as error:
        code = error.errno or 0
        what = f"the audit log cannot be written: {strerror(code)}"
        raise DataError(what, file=path, remedy=os_remedy(code)) from error


class Lines:
    """An append-only file in which each line is written completely or not at all.

    A partly written line is truncated, so that a temporarily full disk does not make the log look
    tampered with. All methods raise DataError if the file cannot be written.

    Args:
        size: Number of valid bytes; the file is truncated to this size.
    """

    def __init__(self, path: Path, handle: int, size: int) -> None:
        self.path = path
        self.handle = handle
        self._size = size
        with writing_log(path):
            os.ftruncate(handle, size)
        self._is_torn = False

    def append(self, line: bytes, *, sync: bool = False) -> None:
        """Append a line, which must end with a newline. With `sync`, also call fsync."""
        with writing_log(self.path):
            self._truncate_torn_line()
            self._is_torn = True
            try:
                if os.write(self.handle, line) != len(line):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                if sync:
                    os.fsync(self.handle)
            except OSError:
                with suppress(OSError):  # if this fails, it is retried before the next line
                    self._truncate_torn_line()
                raise
            self._is_torn = False
            self._size += len(line)

    def _truncate_torn_line(self) -> None:
        if self._is_torn:
            os.ftruncate(self.handle, self._size)
            self._is_torn = False

    def sync(self) -> None:
        with writing_log(self.path):
            os.fsync(self.handle)

    def close(self) -> None:
        os.close(self.handle)


WITNESSED = 64  # number of other logs whose latest heads a new log records
MAX_CHARACTERS = 4096  # per string in a record
MAX_STEPS = 64  # concurrent steps of one job; each has a separate log
_KEEP = "keep it as evidence: move it and its heads elsewhere; 'mpidl audit verify' gives details"


class AuditLog:
    """The audit log of a job, open for appending. Thread-safe.

    Args:
        heads: Folder for the heads: signed statements of the log's length and last record.
        every: Number of records between two signed heads.
        name: Name of the log; by default derived from the SLURM job id, or else generated.

    Raises:
        SecurityError: A log with this name exists and fails verification.
        DataError: The log cannot be written.
    """

    def __init__(
        self, folder: Path, heads: Path, signer: Signer, every: int, name: str | None = None
    ) -> None:
        self._lock = Lock()
        self._signer = signer
        self._every = every
        self._user = user()
        self._job = os.environ.get("SLURM_JOB_ID", "")
        for place in (folder, heads):
            with writing_log(place):
                place.mkdir(mode=0o700, parents=True, exist_ok=True)
        known = _summarize_other_logs(folder, heads)
        self.name, self.path, handle = _open(folder, name or _new_name())
        self._heads_path = heads / (self.name + HEADS)
        torn = self._resume(handle)
        self.add("log.opened", object=signer.name, details={"known": known})
        if torn:
            logger.notice(f"{self.path}: {torn} bytes of a torn last line were dropped", "audit")
            self.add("log.recovered", details={"bytes": torn})

    def _resume(self, handle: int) -> int:
        """Truncate a partly written last line, and return the number of bytes that were removed."""
        log = chain.scan(self.path)
        heads = chain.read_heads(self._heads_path, self.name, None)
        problems = [problem for problem in chain.check(log, heads) if not problem.unfinished]
        if problems:
            raise SecurityError(f"is not intact: {problems[0]}", file=self.path, remedy=_KEEP)
        self._count, self._last = len(log.records), log.last
        self._head, self._last_head = len(heads.every), heads.last
        self._signed = heads.every[-1].count if heads.every else 0
        self._file = Lines(self.path, handle, log.bytes)
        with writing_log(self._heads_path):
            handle = os.open(self._heads_path, _FLAGS, 0o644)  # other users' logs must read them
        self._heads = Lines(self._heads_path, handle, heads.bytes)
        return log.torn

    def add(
        self,
        action: str,
        *,
        object: str = "",
        digest: str = "",
        rank: int = 0,
        decision: Decision = "done",
        related: str = "",
        details: Mapping[str, Value] | None = None,
    ) -> str:
        """Append a record and return its event id. See `Record` for the fields.

        Raises:
            DataError: The record cannot be written. The audited action must then not proceed.
        """
        with self._lock:
            record = Record(
                self.name,
                self._count,
                moment(),
                self._user,
                self._job or self.name,
                rank,
                action,
                _storable(object),
                digest,
                decision,
                related,
                {name: _storable_value(value) for name, value in (details or {}).items()},
                self._last,
            )
            line, digest = encode(record)
            if len(line) > LARGEST:  # readers would reject it
                record = msgspec.structs.replace(record, details={"omitted": f"{len(line)} bytes"})
                line, digest = encode(record)
            self._file.append(line)
            self._count, self._last = self._count + 1, digest
            if self._count - self._signed >= self._every:
                self._sign_head()
        return record.event

    def sign_head(self) -> None:
        """Sign the log's current length and last record, and flush everything to disk."""
        with self._lock:
            self._sign_head()

    def _sign_head(self) -> None:
        if self._count == self._signed:
            return
        head = LogHead(self.name, self._head, self._count, self._last, moment(), self._last_head)
        payload = msgspec.json.encode(head)
        self._file.sync()  # a head must never cover records that are not on disk
        envelope = self._signer.sign(payload, HEAD_TYPE)
        self._heads.append(envelope.encode() + b"\n", sync=True)
        self._last_head = hashlib.sha256(payload).hexdigest()
        self._head, self._signed = self._head + 1, self._count

    def close(self) -> None:
        """Append the closing record, sign the final state of the log, and close the files."""
        try:
            self.add(CLOSED)
            self.sign_head()
        finally:
            self._file.close()
            self._heads.close()


_FLAGS = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW


def _open(folder: Path, name: str) -> tuple[str, Path, int]:
    """Open and lock the log `name`, adding a numeric suffix if another job step has it locked."""
    for number in range(1, MAX_STEPS + 1):
        candidate = name if number == 1 else f"{name}-{number}"
        path = folder / (candidate + LOG)
        with writing_log(path):
            handle = os.open(path, _FLAGS, 0o600)
            try:
                fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                if error.errno in (errno.EWOULDBLOCK, errno.EACCES):
                    os.close(handle)
                    continue
                if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                    raise
        return candidate, path, handle
    raise DataError(
        f"cannot open an audit log: {MAX_STEPS} processes already write logs with this name",
        file=folder / (name + LOG),
        remedy="run fewer job steps of one job at once",
    )


def _new_name() -> str:
    job = os.environ.get("SLURM_JOB_ID", "")
    if job.isdigit():
        return f"slurm-{job}"
    host = "".join(c for c in socket.gethostname().partition(".")[0] if c.isalnum() or c == "-")
    now = datetime.now(UTC).strftime("%Y%m%dT%H%M%S")
    return f"{now}-{host[:40] or 'host'}-{os.getpid()}-{secrets.token_hex(2)}"


def _storable(text: str) -> str:
    """Truncate a string and escape what JSON cannot hold, such as non-UTF-8 file names."""
    whole = text[:MAX_CHARACTERS].encode("utf-8", "backslashreplace").decode()
    return whole[:MAX_CHARACTERS]  # escaping may have lengthened it beyond the limit


def _storable_value(value: Value) -> Value:
    if isinstance(value, str):
        return _storable(value)
    if isinstance(value, list):
        return [_storable(text) for text in value]
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _summarize_other_logs(folder: Path, heads: Path) -> list[str]:
    """Return the signed length and last digest of other recent logs, each as "LOG:COUNT:DIGEST".

    A new log stores these entries, so that verification detects if one of the other logs is later
    deleted or truncated. If this user cannot read a log's signed heads, COUNT is 0, and
    verification checks only that the log exists.
    """
    with writing_log(heads):
        files = sorted(heads.glob(f"*{HEADS}"), key=lambda path: path.stat().st_mtime_ns)
    entries = []
    for path in files[-WITNESSED:]:
        name = path.name.removesuffix(HEADS)
        try:
            every = chain.read_heads(path, name, None).every
        except UnreadableError:
            entries.append(f"{name}:0:")
            continue
        if every and (folder / (name + LOG)).is_file():
            entries.append(f"{name}:{every[-1].count}:{every[-1].last}")
    return entries
