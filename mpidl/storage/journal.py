"""What commands and runs tell the audit log: rank 0 writes it; nothing where there is none."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.comm.context import Context
from mpidl.errors import SecurityError
from mpidl.extras import load_extra
from mpidl.files import reading
from mpidl.storage.reading import content_sha256
from mpidl.storage.settings import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.security.audit.chain import Decision, Value
    from mpidl.security.audit.log import AuditLog


class Journal:
    """The audit log of this job on rank 0; elsewhere, and without an audit, it takes nothing.

    Args:
        log: The log that this rank writes; None: it writes none.
        wanted: Whether any rank writes one.
    """

    def __init__(self, log: AuditLog | None = None, *, wanted: bool = False) -> None:
        self._log = log
        self.wanted = wanted

    @staticmethod
    def open(security: SecurityConfig, context: Context | None) -> Journal:
        """As the settings say. Collective.

        Args:
            security: The settings, with the folder of the log.
            context: The ranks; None: a process that is alone.

        Raises:
            MpidlError: The log cannot be written, or is not intact.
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
        """Whether this rank writes the log."""
        return self._log is not None

    def add(self, action: str, *, object: object = "", **fields: Any) -> str:
        """See `AuditLog.add`; the empty name where nothing is written."""
        return "" if self._log is None else self._log.add(action, object=str(object), **fields)

    def add_file(self, action: str, path: Path | str, **fields: Any) -> str:
        """As `add`, of a file with its SHA-256."""
        if self._log is None:
            return ""
        with reading(path):
            digest = content_sha256(Path(path))
        return self.add(action, object=Path(path).absolute(), digest=digest, **fields)

    def sign_head(self) -> None:
        """Sign how far the log has come."""
        if self._log is not None:
            self._log.sign_head()

    def close(self) -> None:
        """End the log."""
        log, self._log = self._log, None
        if log is not None:
            log.close()


def _open_log(security: SecurityConfig) -> AuditLog:
    """The log that the settings name."""
    load_extra("cryptography", "the audit log")
    from mpidl.security.audit.log import AuditLog

    audit, signer = security.audit, security.load_signer()
    folder = Path(audit.folder)
    return AuditLog(folder, Path(audit.heads or folder), signer, audit.every)


class AuditedCommand:
    """A command in the audit log: what it does belongs to its start.

    Args:
        journal: Takes the records; None: they are dropped.
        event: The name of the record of its start.
    """

    def __init__(self, journal: Journal | None = None, event: str = "") -> None:
        self.journal = journal or Journal()
        self.event = event

    def add(
        self, action: str, *, object: object = "", decision: Decision = "done", **details: Value
    ) -> None:
        """Record something without a digest."""
        self.journal.add(
            action, object=object, decision=decision, related=self.event, details=details
        )

    def tell(self, event: str, *, decision: Decision = "denied", **fields: object) -> None:
        """Record what was decided of a client: KIND.WHAT, and what is known of it."""
        details = {name: str(value)[:500] for name, value in fields.items()}
        self.journal.add(event, decision=decision, related=self.event, details=details)

    def add_file(self, action: str, path: Path | str, **details: Value) -> None:
        """Record what is done with a file, with its SHA-256."""
        self.journal.add_file(action, path, related=self.event, details=details)

    def add_data(self, path: Path | str, action: str = "data.opened") -> None:
        """Record what is done with data: a data set, by its manifest, or a file."""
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
        """Record a file or a data set that was written, or the data sets of its parts."""
        parts = sorted(manifest.parent for manifest in path.glob("*/manifest.json"))
        whole = not parts or (path / "manifest.json").is_file()
        for one in [path] if whole else parts:
            self.add_data(one, action)


@contextmanager
def audited(
    command: str, context: Context | None, object: object, **details: Value
) -> Iterator[AuditedCommand]:
    """A block whose start and end are in the audit log, if `MPIDL_SECURITY` asks for one.

    Collective, where several ranks pass it.

    Args:
        context: The ranks; None: a process that is alone.
        object: The file or folder that the command works on.
        details: More fields of the record of its start.
    """
    security = site_security(context)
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
            details={"error": str(error)[:2000] or type(error).__name__},
        )
        raise
    finally:
        journal.close()
