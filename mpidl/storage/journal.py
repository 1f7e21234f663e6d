"""The interface through which commands and runs write the audit log, if auditing is enabled."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from mpidl.base.environment import JOB_CERTIFICATE
from mpidl.base.extras import load_extra
from mpidl.base.files import reading
from mpidl.comm.context import Context
from mpidl.errors import SecurityError
from mpidl.storage.reading import content_sha256
from mpidl.storage.sealed import mark_inputs, redact_error
from mpidl.storage.settings import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.security.audit.chain import Decision, Value
    from mpidl.security.audit.log import AuditLog


class Journal:
    """The job's audit log on rank 0. On other ranks, or without auditing, it discards records.

    Args:
        log: The log that this rank writes, if any.
        wanted: Whether any rank writes a log.
    """

    def __init__(self, log: AuditLog | None = None, *, wanted: bool = False) -> None:
        self._log = log
        self.wanted = wanted

    @staticmethod
    def open(security: SecurityConfig, context: Context | None) -> Journal:
        """Open the audit log if the settings enable it. Collective if `context` is given.

        Raises:
            MpidlError: The log cannot be written or fails verification.
        """
        if not security.audit.folder:
            return Journal()
        if context is None:
            return Journal(_open_log(security), wanted=True)
        log = None
        with context.fail_together("opening the audit log"):
            if context.is_root:
                log = _open_log(security)
        return Journal(log, wanted=True)

    @property
    def writes(self) -> bool:
        """Return whether this rank writes the log."""
        return self._log is not None

    def add(self, action: str, *, object: object = "", **fields: Any) -> str:
        """Append a record (see `AuditLog.add`); return its event id, or "" if there is no log."""
        return "" if self._log is None else self._log.add(action, object=str(object), **fields)

    def add_file(self, action: str, path: Path | str, **fields: Any) -> str:
        """Append a record about a file, with its path and SHA-256; return the record's event id."""
        if self._log is None:
            return ""
        with reading(path):
            digest = content_sha256(Path(path))
        return self.add(action, object=Path(path).absolute(), digest=digest, **fields)

    def sign_head(self) -> None:
        """Sign the log's current length and last record."""
        if self._log is not None:
            self._log.sign_head()

    def close(self) -> None:
        log, self._log = self._log, None
        if log is not None:
            log.close()


def _open_log(security: SecurityConfig) -> AuditLog:
    load_extra("cryptography", "the audit log")
    from mpidl.security.audit.log import AuditLog

    audit, signer = security.audit, security.load_signer()
    folder = Path(audit.folder)
    return AuditLog(folder, Path(audit.heads or folder), signer, audit.every)


class AuditedCommand:
    """Writes audit records that are linked to the start record of a command.

    Args:
        journal: The journal that receives the records; None discards them.
        event: The event id of the command's start record.
    """

    def __init__(self, journal: Journal | None = None, event: str = "") -> None:
        self.journal = journal or Journal()
        self.event = event

    def add(
        self, action: str, *, object: object = "", decision: Decision = "done", **details: Value
    ) -> None:
        """Record an action on an object, such as a path or a name, without a checksum."""
        self.journal.add(
            action, object=object, decision=decision, related=self.event, details=details
        )

    def tell(self, event: str, *, decision: Decision = "denied", **fields: object) -> None:
        """Record that a server has allowed or denied a client's request.

        Args:
            event: The name of the action in the log: two words separated by a dot.
        """
        details = {name: str(value)[:500] for name, value in fields.items()}
        self.journal.add(event, decision=decision, related=self.event, details=details)

    def add_file(self, action: str, path: Path | str, **details: Value) -> None:
        """Record an action on a file, with the file's SHA-256."""
        self.journal.add_file(action, path, related=self.event, details=details)

    def add_model(self, files: Sequence[Path], **details: Value) -> None:
        """Record that a model was loaded, with the SHA-256 of each of its files."""
        for file in files:
            self.add_file("model.loaded", file, **details)

    def add_data(self, path: Path | str, action: str = "data.opened") -> None:
        """Record an action on a file or a dataset, with the SHA-256 of the file or manifest."""
        manifest = Path(path) / "manifest.json"
        if self.journal.writes and manifest.is_file():
            with reading(manifest):
                digest = content_sha256(manifest)
            where = Path(path).absolute()
            self.journal.add(action, object=where, digest=digest, related=self.event)
        elif Path(path).is_file():
            self.add_file(action, path)
        else:
            self.add(action, object=path)

    def add_written(self, action: str, path: Path) -> None:
        """Record that a file or a dataset was written. In a folder of splits, record each split."""
        for dataset in list_split_folders(path) or [path]:
            self.add_data(dataset, action)


def list_split_folders(path: Path) -> list[Path]:
    """Return the datasets in a folder of splits; none if `path` is a file or a dataset itself."""
    if (path / "manifest.json").is_file():
        return []
    return sorted(manifest.parent for manifest in path.glob("*/manifest.json"))


@contextmanager
def audited(
    command: str, context: Context | None, object: object, signer: str = "", **details: Value
) -> Iterator[AuditedCommand]:
    """Write audit records for the start and the end of a command, which runs in the `with` block.

    Nothing is recorded unless the site-wide settings (`MPIDL_SECURITY`) enable auditing. Collective
    if `context` is given.

    Args:
        object: The file or folder that the command works on.
        signer: The identity that signs the log, unless the site or the job has one.
        details: Additional fields for the start record.
    """
    mark = mark_inputs()
    security = site_security(context)
    if signer and not (security.identity or JOB_CERTIFICATE.value):
        security = replace(security, identity=signer)
    journal = Journal.open(security, context)
    known = {"ranks": 1 if context is None else context.size} | details
    start = journal.add(f"{command}.started", object=object, details=known)
    try:
        yield AuditedCommand(journal, start)
        journal.add(f"{command}.finished", object=object, related=start)
    except BaseException as error:
        denied = isinstance(error, SecurityError)
        journal.add(
            f"{command}.failed",
            object=object,
            decision="denied" if denied else "failed",
            related=start,
            details={"error": redact_error(error, mark)[:2000] or type(error).__name__},
        )
        raise
    finally:
        journal.close()
