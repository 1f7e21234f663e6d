"""The audit log format: records in a SHA-256 hash chain, signed heads, and their verification.

A head is a signed statement of how many records a log has. Comparing a log with its heads reveals
records that were modified, removed or moved.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from mpidl.base.files import reading
from mpidl.base.files.decoding import decode_json
from mpidl.errors import MpidlError
from mpidl.security.signing.envelope import Envelope
from mpidl.security.signing.trusted import TrustedSigners

LARGEST = 1 << 20  # bytes of a line
_SEAL = b',"sha256":"'  # appended to a record, followed by 64 hex digits and '"}'
_SEALED = re.compile(rb'(\{.*),"sha256":"([0-9a-f]{64})"\}', re.DOTALL)
Decision = Literal["allowed", "denied", "done", "failed"]
Value = str | int | float | bool | list[str]
LogName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,119}\Z")]
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Moment = Annotated[str, Meta(pattern=r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z\Z")]


class Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One event in an audit log.

    Attributes:
        number: Index of the event in its log, from 0.
        time: UTC time with microseconds.
        user: Operating system user name.
        job: SLURM job id, or else the name of the log.
        action: Kind of event, such as "checkpoint.saved".
        object: Path or name that the event concerns; may be empty.
        digest: Hexadecimal SHA-256 of the object; may be empty.
        related: Id of the parent event, as "LOG#NUMBER"; may be empty.
        previous: SHA-256 of the previous record. The first record has the digest from `beginning`.
    """

    log: LogName
    number: Annotated[int, Meta(ge=0, le=1 << 62)]
    time: Moment
    user: Annotated[str, Meta(max_length=256)]
    job: Annotated[str, Meta(max_length=256)]
    rank: Annotated[int, Meta(ge=0, le=1 << 31)]
    action: Annotated[str, Meta(pattern=r"^[a-z]+\.[a-z]+\Z", max_length=64)]
    object: Annotated[str, Meta(max_length=8192)]
    digest: Annotated[str, Meta(pattern=r"^([0-9a-f]{64})?\Z")]
    decision: Decision
    related: Annotated[str, Meta(max_length=160)]
    details: dict[str, Value]
    previous: Digest

    @property
    def event(self) -> str:
        """Return the globally unique id of the event, "LOG#NUMBER"."""
        return f"{self.log}#{self.number}"


def encode(record: Record) -> tuple[bytes, str]:
    """Return a record as a line with a trailing newline, and the record's SHA-256."""
    body = msgspec.json.encode(record)
    digest = hashlib.sha256(body).hexdigest()
    return body[:-1] + _SEAL + digest.encode() + b'"}\n', digest


def decode(line: bytes) -> tuple[Record, str]:
    """Parse a line without its newline, and return the record and its SHA-256.

    Raises:
        ValueError: The line is malformed or does not match its checksum.
    """
    match = _SEALED.fullmatch(line) if len(line) <= LARGEST else None
    if match is None:
        raise ValueError("the line is not an audit record")
    body, digest = match[1] + b"}", match[2].decode()
    if hashlib.sha256(body).hexdigest() != digest:
        raise ValueError("the line was altered: it does not match its checksum")
    try:
        record = decode_json(body, Record)
    except (ValueError, RecursionError) as error:
        raise ValueError("the line is not an audit record") from error
    return record, digest


def beginning(log: str) -> str:
    """Return the digest that starts the hash chain of the log with this name."""
    return hashlib.sha256(b"mpidl audit log " + log.encode()).hexdigest()


def moment() -> str:
    """Return the current time as a record's UTC timestamp."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


LOG, HEADS = ".jsonl", ".heads.jsonl"
HEAD_TYPE = "application/vnd.mpidl.audit-head+json"
NO_HEAD = "0" * 64  # `LogHead.previous` of the first head
CLOSED = "log.closed"


class LogHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A signed statement of a log's length and last record.

    Attributes:
        counter: Index of this head, counted from 0 without gaps.
        count: Number of records in the log so far.
        last: SHA-256 of the last record.
        time: UTC time of signing.
        previous: SHA-256 of the previous head's signed payload.
    """

    log: LogName
    counter: Annotated[int, Meta(ge=0, le=1 << 62)]
    count: Annotated[int, Meta(ge=0, le=1 << 62)]
    last: Digest
    time: Moment
    previous: Digest


@dataclass(frozen=True)
class LogFinding:
    """A problem found while verifying a log.

    Attributes:
        line: Line number from 1, or 0 if the problem concerns the whole log.
        what: Description of the problem.
        unfinished: Whether the problem may be harmless: a job that was killed or is still running
            causes it too.
    """

    log: str
    line: int
    what: str
    unfinished: bool = False

    def __str__(self) -> str:
        place = f", line {self.line}" if self.line else ""
        return f"{self.log}{place}: {self.what}"


@dataclass
class ScannedLog:
    """The result of reading a log.

    Attributes:
        records: The records before the first invalid line.
        digests: Hexadecimal SHA-256 of each record.
        bytes: Size of these records in the file.
        torn: Size in bytes of a partly written last line.
    """

    name: str
    records: list[Record] = field(default_factory=list)
    digests: list[str] = field(default_factory=list)
    bytes: int = 0
    torn: int = 0
    findings: list[LogFinding] = field(default_factory=list)

    @property
    def last(self) -> str:
        """Return the digest that the next record must store as its `previous` field."""
        return self.digests[-1] if self.digests else beginning(self.name)


def lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of a file with their newlines, splitting lines that exceed the size limit."""
    with reading(path), open(path, "rb") as file:
        while line := file.readline(LARGEST + 2):
            yield line


def scan(path: Path) -> ScannedLog:
    """Read a log up to its end or to the first line that breaks the hash chain."""
    log = ScannedLog(path.name.removesuffix(LOG))
    for number, line in enumerate(lines(path)):
        if not line.endswith(b"\n"):
            log.torn = len(line)
            break
        try:
            record, digest = decode(line[:-1])
        except ValueError as error:
            log.findings.append(LogFinding(log.name, number + 1, str(error)))
            break
        if wrong := _misplaced(record, log, number):
            log.findings.append(LogFinding(log.name, number + 1, wrong))
            break
        log.records.append(record)
        log.digests.append(digest)
        log.bytes += len(line)
    return log


def _misplaced(record: Record, before: ScannedLog, number: int) -> str:
    """Return why an intact record does not belong at this position, or "" if it does."""
    if record.log != before.name:
        return f"the line belongs to another log, {record.log}"
    if record.number > number:
        return f"expected record {number}, got {record.number}: lines before it were removed"
    if record.number < number:
        return f"record {record.number} is repeated or out of order"
    if record.previous != before.last:
        return "the hash chain is broken: the previous line was replaced"
    return ""


@dataclass
class SignedHeads:
    """The signed statements of a log's length and last record (see `LogHead`).

    Attributes:
        every: The heads before the first invalid line.
        last: Digest of the last head, which becomes `LogHead.previous` of the next head.
        bytes: Size of these heads in the file.
    """

    every: list[LogHead] = field(default_factory=list)
    last: str = NO_HEAD
    bytes: int = 0
    findings: list[LogFinding] = field(default_factory=list)
    signatories: dict[str, None] = field(default_factory=dict)


def read_heads(path: Path, name: str, trusted: TrustedSigners | None) -> SignedHeads:
    """Read and verify a log's heads: the signed statements of its length and last record.

    Args:
        path: The heads file, which may be missing.
        trusted: The trusted signers. None skips signature verification, for a writer that only
            appends to the file.
    """
    heads = SignedHeads()
    if not path.is_file():
        return heads
    for number, line in enumerate(lines(path)):
        where = f"{path.name}, line {number + 1}"

        def wrong(what: str, unfinished: bool = False, line: int = number + 1) -> None:
            heads.findings.append(LogFinding(name, 0, f"head {line} {what}", unfinished))

        if not line.endswith(b"\n"):
            wrong("is torn", unfinished=True)
            break
        try:
            envelope = Envelope.decode(line[:-1], where)
            if envelope.encode() != line[:-1]:
                raise ValueError("the signed head is not in its canonical encoding")
            head = decode_json(envelope.payload, LogHead)
            if trusted is not None:
                at = datetime.fromisoformat(head.time)
                heads.signatories[trusted.verify(envelope, HEAD_TYPE, where, at=at).name] = None
        except MpidlError as error:
            wrong(f"is not trusted: {error.what}")
            break
        except (ValueError, RecursionError):
            wrong("is malformed")
            break
        if (head.log, head.counter, head.previous) != (name, number, heads.last):
            wrong("breaks the chain: heads were removed, or belong to another log")
            break
        heads.every.append(head)
        heads.last = hashlib.sha256(envelope.payload).hexdigest()
        heads.bytes += len(line)
    return heads


def check(log: ScannedLog, heads: SignedHeads) -> list[LogFinding]:
    """Compare an audit log with its signed checkpoints (heads), and return all problems found."""
    name, problems = log.name, [*log.findings, *heads.findings]
    for head in heads.every:
        if head.count > len(log.records):
            if not log.findings:
                lost = head.count - len(log.records)
                what = (
                    f"{lost} record(s) are missing after this line: the log was cut, or rolled back"
                )
                problems.append(LogFinding(name, len(log.records), what))
            break
        if head.count and log.digests[head.count - 1] != head.last:
            what = f"is not what was signed in head {head.counter + 1}: the log was replaced"
            problems.append(LogFinding(name, head.count, what))
            break
    signed = heads.every[-1].count if heads.every else 0
    if not heads.every and not heads.findings:
        problems.append(LogFinding(name, 0, "has no signed head", unfinished=True))
    if log.torn:
        what = f"the last line is torn (partly written), {log.torn} bytes of it are ignored"
        problems.append(LogFinding(name, len(log.records) + 1, what, unfinished=True))
    tail = len(log.records) - signed
    if tail > 0:
        what = f"{tail} record(s) from here on are not signed"
        problems.append(LogFinding(name, signed + 1, what, unfinished=True))
    elif log.records and log.records[-1].action != CLOSED and not problems:
        what = "has no end record: the job was killed or still runs, or an old log was restored"
        problems.append(LogFinding(name, len(log.records), what, unfinished=True))
    return problems
