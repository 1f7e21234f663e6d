"""Reads logs and their signed heads; finds where they were changed, cut or mixed."""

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

from mpidl.errors import MpidlError
from mpidl.files import reading
from mpidl.security.signing.envelope import Envelope
from mpidl.security.signing.trusted import TrustedSigners

LARGEST = 1 << 20  # bytes of a line
_SEAL = b',"sha256":"'  # what follows a record in its line, and 64 digits and '"}'
_SEALED = re.compile(rb'(\{.*),"sha256":"([0-9a-f]{64})"\}', re.DOTALL)
Decision = Literal["allowed", "denied", "done", "failed"]
Value = str | int | float | bool | list[str]
LogName = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_][A-Za-z0-9_.-]{0,119}\Z")]
Digest = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Moment = Annotated[str, Meta(pattern=r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z\Z")]


class Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An event.

    Attributes:
        number: The number of the event in its log, from 0; `event` is its name everywhere.
        time: The time in UTC, to the microsecond.
        user: The user's name in the operating system.
        job: The number of the SLURM job, or the name of the log.
        action: The kind of event, such as "checkpoint.saved".
        object: A path or a name; empty: none.
        digest: SHA-256 of the object in hexadecimal; empty: it has none.
        decision: How it ended: "allowed", "denied", "done" or "failed".
        related: The event that it belongs to, "LOG#NUMBER"; empty: none.
        details: More fields, by name.
        previous: SHA-256 of the record before, as it stands in its line; of the name of the log at
            its beginning.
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
        """Its name over all logs."""
        return f"{self.log}#{self.number}"


def encode(record: Record) -> tuple[bytes, str]:
    """A record as a line, with its end, and its SHA-256."""
    body = msgspec.json.encode(record)
    digest = hashlib.sha256(body).hexdigest()
    return body[:-1] + _SEAL + digest.encode() + b'"}\n', digest


def decode(line: bytes) -> tuple[Record, str]:
    """The record in a line without its end, and its SHA-256.

    Raises:
        ValueError: It is no such line, or not the one that was written.
    """
    found = _SEALED.fullmatch(line) if len(line) <= LARGEST else None
    if found is None:
        raise ValueError("is no record")
    body, digest = found[1] + b"}", found[2].decode()
    if hashlib.sha256(body).hexdigest() != digest:
        raise ValueError("was altered")
    try:
        record = msgspec.json.decode(body, type=Record)
    except (ValueError, RecursionError) as error:
        raise ValueError("is no record") from error
    return record, digest


def beginning(log: str) -> str:
    """What stands in place of the digest of a record before the first one."""
    return hashlib.sha256(b"mpidl audit log " + log.encode()).hexdigest()


def moment(at: datetime | None = None) -> str:
    """A time as records have it; None: now."""
    at = (at or datetime.now(UTC)).astimezone(UTC)
    return at.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


LOG, HEADS = ".jsonl", ".heads.jsonl"
HEAD_TYPE = "application/vnd.mpidl.audit-head+json"
NO_HEAD = "0" * 64  # stands in place of the digest of a head before the first one
CLOSED = "log.closed"


class LogHead(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How far a log had come, signed.

    Attributes:
        counter: The number of this head, from 0: each is one more than the one before.
        count: Records in the log so far.
        last: SHA-256 of the last of them.
        time: The time of the signature, in UTC.
        previous: SHA-256 of the head before, as it was signed.
    """

    log: LogName
    counter: Annotated[int, Meta(ge=0, le=1 << 62)]
    count: Annotated[int, Meta(ge=0, le=1 << 62)]
    last: Digest
    time: Moment
    previous: Digest


@dataclass(frozen=True)
class LogFinding:
    """Something wrong with a log.

    Attributes:
        line: Where, from 1; 0: the log as a whole.
        what: The problem in words.
        unfinished: As a job that was killed, or still runs, leaves it too.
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
    """A log as it was read.

    Attributes:
        records: Up to the first one that is wrong.
        digests: The SHA-256 of each record, in hexadecimal.
        bytes: Size of these records in the file.
        torn: Bytes of a last line without its end.
    """

    name: str
    records: list[Record] = field(default_factory=list)
    digests: list[str] = field(default_factory=list)
    bytes: int = 0
    torn: int = 0
    findings: list[LogFinding] = field(default_factory=list)

    @property
    def last(self) -> str:
        """The digest that the next record is chained to."""
        return self.digests[-1] if self.digests else beginning(self.name)


def lines(path: Path) -> Iterator[bytes]:
    """The lines of a file with their ends, none longer than can be right."""
    with reading(path), open(path, "rb") as file:
        while line := file.readline(LARGEST + 2):
            yield line


def scan(path: Path) -> ScannedLog:
    """Read a log up to its end, or to the first line that does not continue the chain.

    Raises:
        DataError: It cannot be read.
    """
    found = ScannedLog(path.name.removesuffix(LOG))
    for number, line in enumerate(lines(path)):
        if not line.endswith(b"\n"):
            found.torn = len(line)
            break
        try:
            record, digest = decode(line[:-1])
        except ValueError as error:
            found.findings.append(LogFinding(found.name, number + 1, f"the line {error}"))
            break
        if wrong := _misplaced(record, found, number):
            found.findings.append(LogFinding(found.name, number + 1, wrong))
            break
        found.records.append(record)
        found.digests.append(digest)
        found.bytes += len(line)
    return found


def _misplaced(record: Record, before: ScannedLog, number: int) -> str:
    """Why a record, intact in itself, cannot stand here; empty if it can."""
    if record.log != before.name:
        return f"a line of another log, {record.log}, was put here"
    if record.number > number:
        return f"record {record.number} stands in place of {number}: lines before it were removed"
    if record.number < number:
        return f"record {record.number} comes again, or out of order"
    if record.previous != before.last:
        return "it does not follow from the line before, which was replaced"
    return ""


@dataclass
class SignedHeads:
    """The signed heads of a log.

    Attributes:
        every: Up to the first one that is wrong.
        last: Digest of the last, as `LogHead.previous` of the next.
        bytes: Size of these heads in the file.
    """

    every: list[LogHead] = field(default_factory=list)
    last: str = NO_HEAD
    bytes: int = 0
    findings: list[LogFinding] = field(default_factory=list)
    signatories: dict[str, None] = field(default_factory=dict)


def read_heads(path: Path, name: str, trusted: TrustedSigners | None) -> SignedHeads:
    """The heads of a log.

    Args:
        path: Their file; it need not exist.
        trusted: Whom they are accepted from; None: signatures are not verified, by the writer who
            only goes on from where the file ends.
    """
    found = SignedHeads()
    if not path.is_file():
        return found
    for number, line in enumerate(lines(path)):
        where = f"{path.name}, line {number + 1}"

        def wrong(what: str, unfinished: bool = False, line: int = number + 1) -> None:
            found.findings.append(LogFinding(name, 0, f"head {line} {what}", unfinished))

        if not line.endswith(b"\n"):
            wrong("is torn", unfinished=True)
            break
        try:
            envelope = Envelope.decode(line[:-1], where)
            if envelope.encode() != line[:-1]:
                raise ValueError("not as it was written")
            head = msgspec.json.decode(envelope.payload, type=LogHead)
            if trusted is not None:
                at = datetime.fromisoformat(head.time)
                found.signatories[trusted.verify(envelope, HEAD_TYPE, where, at=at).name] = None
        except MpidlError as error:
            wrong(f"is not to be trusted: {error.what}")
            break
        except (ValueError, RecursionError):
            wrong("is malformed")
            break
        if (head.log, head.counter, head.previous) != (name, number, found.last):
            wrong("does not follow from the one before: heads were removed, or are of another log")
            break
        found.every.append(head)
        found.last = hashlib.sha256(envelope.payload).hexdigest()
        found.bytes += len(line)
    return found


def check(found: ScannedLog, heads: SignedHeads) -> list[LogFinding]:
    """Compare a log with its heads.

    Returns:
        What is wrong, the log's own findings and the heads' among them.
    """
    name, problems = found.name, [*found.findings, *heads.findings]
    for head in heads.every:
        if head.count > len(found.records):
            if not found.findings:
                lost = head.count - len(found.records)
                what = (
                    f"{lost} record(s) are missing after this line: the log was cut, or rolled back"
                )
                problems.append(LogFinding(name, len(found.records), what))
            break
        if head.count and found.digests[head.count - 1] != head.last:
            what = f"is not what was signed in head {head.counter + 1}: the log was replaced"
            problems.append(LogFinding(name, head.count, what))
            break
    signed = heads.every[-1].count if heads.every else 0
    if not heads.every and not heads.findings:
        problems.append(LogFinding(name, 0, "has no signed head", unfinished=True))
    if found.torn:
        what = f"the last line is torn, {found.torn} bytes of it are left out"
        problems.append(LogFinding(name, len(found.records) + 1, what, unfinished=True))
    tail = len(found.records) - signed
    if tail > 0:
        what = f"{tail} record(s) from here on are not signed"
        problems.append(LogFinding(name, signed + 1, what, unfinished=True))
    elif found.records and found.records[-1].action != CLOSED and not problems:
        what = "has no end: the job was killed or still runs, or an old log was restored"
        problems.append(LogFinding(name, len(found.records), what, unfinished=True))
    return problems
