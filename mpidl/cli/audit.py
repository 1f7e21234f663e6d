"""Verify, show or export audit logs, or trace the origin of a checkpoint or a prediction.

Exit status of `verify`: 1 if a line was altered, removed, reordered or forged, or if a log has no
signed end (--unfinished accepts the logs of running or killed jobs).
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec

from mpidl.base.extras import load_extra
from mpidl.base.files import reading, write_file
from mpidl.cli.arguments import TrustedFiles
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import ConfigError, DataError, nearest
from mpidl.storage.settings import site_security

if TYPE_CHECKING:
    from mpidl.security.audit.chain import Record
    from mpidl.security.audit.folder import Logs


class AuditCommand(Command, frozen=True):
    """Options of `mpidl audit`.

    Attributes:
        action: The action to perform.
        file: For trace, the file to trace; for export, the file to write.
        folder: Folder of the logs (default: security.audit.folder in the file that MPIDL_SECURITY
            names).
        heads: Folder of the signed log heads, if they are stored separately from the logs.
        unfinished: For verify: accept logs without a signed end, as left by running or killed jobs.
        only: For show and export: keep only matching records, such as user=ada or
            action=export.written.
    """

    ACCESS = Duty(right="audit")

    action: Annotated[Literal["verify", "show", "trace", "export"], Positional()]
    file: Annotated[Path | None, Positional()] = None
    folder: Path | None = None
    heads: Path | None = None
    trusted: TrustedFiles = ()
    unfinished: bool = False
    only: Annotated[tuple[str, ...], Flag(metavar="FIELD=VALUE")] = ()

    def run(self) -> JsonObject:
        load_extra("cryptography", "the audit log")
        from mpidl.security.audit.folder import read_logs

        security = site_security().choose(trusted=self.trusted)
        audit = security.audit
        folder = self.folder or Path(audit.folder)
        if not self.folder and not audit.folder:
            raise ConfigError(
                "no audit log folder is configured",
                option="--folder",
                remedy="pass --folder FOLDER",
            )
        if self.action in ("trace", "export"):
            self.named()
        heads = self.heads or (folder if self.folder or not audit.heads else Path(audit.heads))
        verifies = self.action == "verify" or self.trusted
        logs = read_logs(folder, heads, security.load_trusted() if verifies else None)
        return _ACTIONS[self.action](self, logs)

    def named(self) -> Path:
        """Return the file argument, or raise `ConfigError` if it is missing."""
        if self.file is None:
            where = f"mpidl audit {self.action}"
            raise ConfigError("a file is required", where=where, remedy=f"run '{where} FILE'")
        return self.file


def _verify(args: AuditCommand, logs: Logs) -> JsonObject:
    """Report whether the logs are intact."""
    bad = [item for item in logs.findings if not (item.unfinished and args.unfinished)]
    records = sum(len(scan.records) for scan in logs.scans.values())
    if not args.json:
        for finding in logs.findings:
            print(f"{'unfinished' if finding.unfinished else 'BROKEN'}: {finding}")
        verdict = "NOT INTACT" if bad else "intact"
        print(
            f"{verdict}: {len(logs.scans)} log(s), {records:,} record(s), heads signed by "
            f"{', '.join(logs.signatories) or 'nobody'}"
        )
    return {
        "logs": len(logs.scans),
        "records": records,
        "signatories": list(logs.signatories),
        "findings": [str(item) for item in logs.findings],
        "status": 1 if bad else 0,
    }


def _show(args: AuditCommand, logs: Logs) -> JsonObject:
    """Print the records in chronological order."""
    chosen = _filter_records(args.only, logs.records)
    if not args.json:
        for record in chosen:
            print(_line(record))
    return {"records": _to_dicts(chosen) if args.json else len(chosen)}


def _trace(args: AuditCommand, logs: Logs) -> JsonObject:
    """Print the audit records of the runs that created or used a file, and of their inputs."""
    from mpidl.security.audit.folder import trace_history
    from mpidl.storage.reading import content_sha256

    file = args.named()
    with reading(file):
        digest = content_sha256(file)
    links = trace_history(logs.records, digest)
    if not links:
        raise DataError(
            "no audit log has a record of this file's checksum",
            file=file,
            remedy="pass the log folder of the job that wrote the file, and check that the file is "
            "unmodified",
        )
    if not args.json:
        for link in links:
            record = link.record
            if record.action == "log.opened":  # its details list other logs
                record = msgspec.structs.replace(record, details={})
            print("  " * link.depth + _line(record))
    history = [{"depth": link.depth} | _to_dicts([link.record])[0] for link in links]
    return {"digest": digest, "history": history}


def _export(args: AuditCommand, logs: Logs) -> JsonObject:
    """Write the records to a JSON Lines file in chronological order."""
    chosen = _filter_records(args.only, logs.records)
    write_file(args.named(), b"".join(msgspec.json.encode(record) + b"\n" for record in chosen))
    if not args.json:
        print(f"{len(chosen):,} record(s): {args.file}")
    return {"records": len(chosen), "out": str(args.file)}


_ACTIONS = {"verify": _verify, "show": _show, "trace": _trace, "export": _export}


def _filter_records(only: Iterable[str], records: list[Record]) -> list[Record]:
    """Return the records that match all FIELD=VALUE filters.

    Raises:
        ConfigError: A filter names an unknown field.
    """
    from mpidl.security.audit.chain import Record

    names = [field.name for field in msgspec.structs.fields(Record)]
    for text in only:
        name, _, value = text.partition("=")
        if name not in names:
            raise ConfigError(
                f"{name!r} is not a field of audit records",
                where=f"--only {text}",
                option="--only",
                remedy=nearest(name, names),
            )
        records = [record for record in records if str(getattr(record, name)) == value]
    return records


def _to_dicts(records: list[Record]) -> list[dict[str, Any]]:
    return [{"event": record.event} | msgspec.to_builtins(record) for record in records]


def _line(record: Record) -> str:
    """Format a record as one line, with control characters escaped."""
    details = ", ".join(f"{name}={value}" for name, value in record.details.items())
    decision = "" if record.decision == "done" else f" {record.decision.upper()}"
    digest = f" sha256:{record.digest[:16]}" if record.digest else ""
    rank = f" rank {record.rank}" if record.rank else ""
    line = (
        f"{record.time} {record.user} {record.event}{rank}: {record.action}{decision} "
        f"{record.object}{digest}{f' ({details})' if details else ''}"
    )
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in line)
