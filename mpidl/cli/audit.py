"""Verify the audit logs of a folder, show or export them, or trace where a checkpoint comes from.

Exit status of `verify`: 1 if a line was altered, removed, reordered or forged, or if a log has no
signed end (--unfinished accepts those of jobs that still run or were killed).
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from mpidl.cli.arguments import TrustedFiles
from mpidl.cli.command import Command, Duty, Flag, JsonObject, Positional
from mpidl.errors import ConfigError
from mpidl.extras import load_extra
from mpidl.storage.settings import site_security

if TYPE_CHECKING:
    from mpidl.security.audit.chain import Record
    from mpidl.security.audit.folder import Logs


class AuditCommand(Command, frozen=True):
    """Options of `mpidl audit`.

    Attributes:
        action: What to do.
        file: Trace: a checkpoint or another file; export: the file to write.
        folder: Folder of the logs (default: security.audit.folder in the file that MPIDL_SECURITY
            names).
        heads: Folder of the signed heads, where they are kept apart.
        unfinished: Verify: accept logs without a signed end, of jobs that still run or were killed.
        only: Show, export: records with this value, such as user=ada or action=export.written.
    """

    DUTY = Duty(right="audit")

    action: Annotated[Literal["verify", "show", "trace", "export"], Positional()]
    file: Annotated[Path | None, Positional()] = None
    folder: Path | None = None
    heads: Path | None = None
    trusted: TrustedFiles = ()
    unfinished: bool = False
    only: Annotated[tuple[str, ...], Flag(metavar="FIELD=VALUE")] = ()

    def run(self) -> JsonObject:
        """Do what is asked for."""
        load_extra("cryptography", "the audit log")
        from mpidl.security.audit.folder import read_logs

        security = site_security().choose(trusted=self.trusted)
        audit = security.audit
        folder = self.folder or Path(audit.folder)
        if not self.folder and not audit.folder:
            raise ConfigError(
                "no folder is named", option="--folder", remedy="add --folder, that of the logs"
            )
        if self.action in ("trace", "export"):
            self.named()
        heads = self.heads or (folder if self.folder or not audit.heads else Path(audit.heads))
        verifies = self.action == "verify" or self.trusted
        logs = read_logs(folder, heads, security.load_trusted() if verifies else None)
        return _ACTIONS[self.action](self, logs)

    def named(self) -> Path:
        """The file to trace, or to write.

        Raises:
            ConfigError: The command line has none.
        """
        if self.file is None:
            where = f"mpidl audit {self.action}"
            raise ConfigError("no file is named", where=where, remedy=f"name one after '{where}'")
        return self.file


def _verify(args: AuditCommand, logs: Logs) -> JsonObject:
    """All logs, or what is wrong with them."""
    bad = [one for one in logs.findings if not (one.unfinished and args.unfinished)]
    records = sum(len(scan.records) for scan in logs.scans.values())
    if not args.json:
        for finding in logs.findings:
            print(f"{'unfinished' if finding.unfinished else 'BROKEN'}: {finding}")
        words = "NOT INTACT" if bad else "intact"
        print(
            f"{words}: {len(logs.scans)} log(s), {records:,} record(s), heads signed by "
            f"{', '.join(logs.signatories) or 'nobody'}"
        )
    return {
        "logs": len(logs.scans),
        "records": records,
        "signatories": list(logs.signatories),
        "findings": [str(one) for one in logs.findings],
        "status": 1 if bad else 0,
    }


def _show(args: AuditCommand, logs: Logs) -> JsonObject:
    """Records as lines for people, in the order of time."""
    chosen = _chosen(args.only, logs.records)
    if not args.json:
        for record in chosen:
            print(_line(record))
    return {"records": _plain(chosen) if args.json else len(chosen)}


def _trace(args: AuditCommand, logs: Logs) -> JsonObject:
    """How a file came to be."""
    from mpidl.errors import DataError
    from mpidl.files import reading
    from mpidl.security.audit.folder import trace_history
    from mpidl.storage.reading import content_sha256

    file = args.named()
    with reading(file):
        digest = content_sha256(file)
    links = trace_history(logs.records, digest)
    if not links:
        raise DataError(
            "no audit log knows a file with these bytes",
            file=file,
            remedy="name the folder of the logs of the job that wrote it, or an unchanged copy",
        )
    if not args.json:
        for link in links:
            print("  " * link.depth + _line(link.record))
    history = [{"depth": link.depth} | _plain([link.record])[0] for link in links]
    return {"digest": digest, "history": history}


def _export(args: AuditCommand, logs: Logs) -> JsonObject:
    """Records of all logs as one file of JSON lines, in the order of time."""
    import msgspec

    from mpidl.files import write_file

    chosen = _chosen(args.only, logs.records)
    write_file(args.named(), b"".join(msgspec.json.encode(record) + b"\n" for record in chosen))
    if not args.json:
        print(f"{len(chosen):,} record(s): {args.file}")
    return {"records": len(chosen), "out": str(args.file)}


_ACTIONS = {"verify": _verify, "show": _show, "trace": _trace, "export": _export}


def _chosen(only: Iterable[str], records: list[Record]) -> list[Record]:
    """The records with certain values in fields.

    Raises:
        ConfigError: There is no such field.
    """
    import msgspec

    from mpidl.errors import nearest
    from mpidl.security.audit.chain import Record

    names = [one.name for one in msgspec.structs.fields(Record)]
    for text in only:
        name, _, value = text.partition("=")
        if name not in names:
            raise ConfigError(
                f"{name!r} is not a field",
                where=f"--only {text}",
                option="--only",
                remedy=nearest(name, names),
            )
        records = [record for record in records if str(getattr(record, name)) == value]
    return records


def _plain(records: list[Record]) -> list[dict[str, Any]]:
    import msgspec

    return [{"event": record.event} | msgspec.to_builtins(record) for record in records]


def _line(record: Record) -> str:
    """A record for people; what could disturb a terminal is escaped."""
    details = ", ".join(f"{name}={value}" for name, value in record.details.items())
    decision = "" if record.decision == "done" else f" {record.decision.upper()}"
    digest = f" sha256:{record.digest[:16]}" if record.digest else ""
    rank = f" rank {record.rank}" if record.rank else ""
    words = (
        f"{record.time} {record.user} {record.event}{rank}: {record.action}{decision} "
        f"{record.object}{digest}{f' ({details})' if details else ''}"
    )
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in words)
