"""Reads all audit logs in a folder, cross-checks them, and traces the history of a file."""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from mpidl.base.files import reading
from mpidl.errors import DataError
from mpidl.security.audit import chain
from mpidl.security.audit.chain import HEADS, LOG, LogFinding, Record, ScannedLog
from mpidl.security.signing.trusted import TrustedSigners

MAX_LOGS = 100_000
INPUTS = ("data.opened", "checkpoint.loaded", "model.loaded")
FREQUENT = ("checkpoint.saved", "data.read", "predict.scored")  # omitted from a job in a trace


@dataclass
class Logs:
    """The audit logs in a folder.

    Attributes:
        scans: The scanned logs, by name.
        signatories: Names of everyone who has signed a log, as an ordered set.
    """

    scans: dict[str, ScannedLog] = field(default_factory=dict)
    findings: list[LogFinding] = field(default_factory=list)
    signatories: dict[str, None] = field(default_factory=dict)

    @property
    def records(self) -> list[Record]:
        """Return the records of all logs, sorted by time."""
        every = (record for scan in self.scans.values() for record in scan.records)
        return sorted(every, key=lambda record: (record.time, record.log, record.number))


def read_logs(folder: Path, heads: Path, trusted: TrustedSigners | None) -> Logs:
    """Read all logs in a folder and verify them.

    Args:
        heads: Folder with the signed heads (checkpoints of each log's hash chain).
        trusted: The trusted signers, or None to read the logs without verifying them.

    Raises:
        DataError: The folder cannot be read or has no logs.
    """
    logs = Logs()
    names = sorted({*_names(folder, LOG), *_names(heads, HEADS)})
    if not names:
        raise DataError("holds no audit log", file=folder, remedy="check the path")
    for name in names:
        path = folder / (name + LOG)
        if not path.is_file():
            logs.findings.append(LogFinding(name, 0, "the log is missing, but its heads exist"))
            continue
        logs.scans[name] = scan = chain.scan(path)
        if trusted is not None:
            signed = chain.read_heads(heads / (name + HEADS), name, trusted)
            logs.findings += chain.check(scan, signed)
            logs.signatories |= signed.signatories
    if trusted is not None:
        for scan in list(logs.scans.values()):
            logs.findings += _check_witnessed(scan, logs.scans)
    return logs


def _names(folder: Path, suffix: str) -> Iterator[str]:
    with reading(folder):
        entries = [entry.name for entry in os.scandir(folder)]
    for entry in entries[:MAX_LOGS]:
        if entry.endswith(suffix) and (suffix == HEADS or not entry.endswith(HEADS)):
            yield entry.removesuffix(suffix)


def _check_witnessed(witness: ScannedLog, scans: dict[str, ScannedLog]) -> Iterator[LogFinding]:
    """Report logs that were deleted, truncated or replaced since the log `witness` was opened.

    The opening record of `witness` lists the length and last digest that other logs had at the
    time.
    """
    for record in witness.records:
        known = record.details.get("known")
        if record.action != "log.opened" or not isinstance(known, list):
            continue
        for entry in known:
            name, _, rest = entry.partition(":")
            count, _, digest = rest.partition(":")
            scan, wanted = scans.get(name), int(count) if count.isdecimal() else 0
            seen = f"{witness.name} has seen {wanted} record(s) of it"
            if scan is None:
                yield LogFinding(name, 0, f"the log is missing: {seen}")
            elif len(scan.digests) < wanted and not scan.findings:
                what = f"records are missing after this line: {seen}"
                yield LogFinding(name, len(scan.digests), what)
            elif wanted and len(scan.digests) >= wanted and scan.digests[wanted - 1] != digest:
                yield LogFinding(name, wanted, f"the log was replaced: {seen} with other content")


@dataclass(frozen=True)
class HistoryEvent:
    """An audit record in the provenance of a file; `depth` counts the links back from that file."""

    depth: int
    record: Record


def trace_history(records: list[Record], digest: str) -> list[HistoryEvent]:
    """Return the provenance of a file or dataset, which is identified by its hexadecimal SHA-256.

    The search finds the audit records with this digest, then the jobs that wrote those records, and
    then the files that the jobs opened, loaded and wrote. It continues at the job that wrote each
    dataset, checkpoint or model among these inputs. An event's depth grows with each step back in
    this chain, and it follows the event that has led to it.
    """
    links = _RecordLinks(records)
    history: list[HistoryEvent] = []
    seen: set[str] = set()
    # Depth first, and without recursion, because a run may have resumed a thousand times
    waiting = [(0, record, True) for record in reversed(links.with_digest(digest))]
    while waiting:
        depth, record, leads_to_job = waiting.pop()
        if record.event in seen:
            continue
        seen.add(record.event)
        history.append(HistoryEvent(depth, record))
        if not leads_to_job:
            waiting += [(depth + 1, origin, True) for origin in reversed(links.origins(record))]
        elif (start := links.start_of(record)) is not None and start.event not in seen:
            waiting += [(depth + 2, event, False) for event in reversed(links.beside(record))]
            waiting.append((depth + 1, start, False))
    return history


class _RecordLinks:
    """Finds the audit records that belong to one file or to one job.

    The records of a command or a run refer to its start. A custom loop has no such record, so the
    opening of its log stands for it.
    """

    def __init__(self, records: list[Record]) -> None:
        self._by_event = {record.event: record for record in records}
        self._by_digest: dict[str, list[Record]] = {}
        self._jobs: dict[str, list[Record]] = {}  # by the event of the start
        self._starts: dict[str, str] = {}
        for record in records:
            if record.digest:
                self._by_digest.setdefault(record.digest, []).append(record)
        opened: dict[str, str] = {}  # by log
        for record in sorted(records, key=lambda record: record.number):
            if record.action == "log.opened":
                opened[record.log] = record.event
            elif record.related or record.action in (*INPUTS, "checkpoint.saved"):
                start = self._starts[record.event] = record.related or opened.get(record.log, "")
                self._jobs.setdefault(start, []).append(record)

    def with_digest(self, digest: str) -> list[Record]:
        return self._by_digest.get(digest, [])

    def start_of(self, record: Record) -> Record | None:
        return self._by_event.get(self._starts.get(record.event, ""))

    def beside(self, record: Record) -> list[Record]:
        """Return the other events of a record's job; of a custom loop, only the earlier ones."""
        job = self._jobs[self._starts[record.event]]
        if not record.related:
            job = [event for event in job if event.number < record.number]
        return [event for event in job if event.action not in FREQUENT]

    def origins(self, record: Record) -> list[Record]:
        """Return the records that show where an input came from."""
        if record.action not in INPUTS:
            return []
        same = self.with_digest(record.digest)
        if record.action == "checkpoint.loaded":
            return same
        return [other for other in same if other.action.endswith((".saved", ".written", ".scored"))]
