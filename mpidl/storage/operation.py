"""Checks access before reading, and tracks encrypted inputs so that results are encrypted too."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.comm import launcher
from mpidl.errors import SecurityError
from mpidl.storage.journal import AuditedCommand, Journal
from mpidl.storage.sealed import (
    EncryptedInput,
    inputs_since,
    is_sealed,
    mark_inputs,
    redact_error,
    refuse_plain,
    requiring,
)
from mpidl.storage.settings import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.comm.context import Context
    from mpidl.security.policy.policy import Decision
    from mpidl.security.signing.signer import Signer
    from mpidl.security.signing.statement import Statement
    from mpidl.security.signing.trusted import TrustedSigners


class Access:
    """Checks the signatures of input files, and this process's permissions under the access policy.

    Args:
        trusted: The trusted signers; None if signatures are not required.
        who: The name or key folder of the identity whose permissions are checked; None if no policy
            is enforced.
    """

    def __init__(self, trusted: TrustedSigners | None = None, who: str | None = None) -> None:
        self._trusted = trusted
        self._who = who
        self._check: Callable[..., Decision] | None = None
        self._readable: set[Path] = set()  # with all that is below them
        self._granted: set[Path] = set()  # with their files, but not with other datasets below them
        self._sealed = False  # runs require encryption through `SecurityConfig.apply` instead

    @classmethod
    def of(cls, security: SecurityConfig, *, sealed: bool = False) -> Self:
        """Return the access checks for these settings. With `sealed`, plaintext files are rejected.

        Raises:
            SecurityError: A file in security.trusted cannot be used.
        """
        trusted = security.load_trusted() if security.require_signatures else None
        access = cls(trusted, security.identity if security.enforce_policy else None)
        access._sealed = sealed
        return access

    @classmethod
    def of_site(cls) -> Self:
        """Return the access checks that the site-wide settings (`MPIDL_SECURITY`) require."""
        security = site_security()
        return cls.of(security, sealed=security.require_sealed)

    @property
    def asks(self) -> bool:
        """Return whether a policy is enforced."""
        return self._who is not None

    def require(self, right: str, object: str = "") -> None:
        """Check that the access policy grants a permission to this process. Call it on rank 0.

        Args:
            right: One of `mpidl.security.policy.policy.RIGHTS`.
            object: The dataset or model, if `right` is "read" or "infer".

        Raises:
            SecurityError: The right is not granted.
        """
        if self._who is not None:
            self._load_policy(self._who)(right, object)

    def _load_policy(self, who: str) -> Callable[..., Decision]:
        if self._check is None:
            load_extra("cryptography", "asking the policy")
            from mpidl.security.policy.access import open_access
            from mpidl.security.signing.signer import find_folder

            self._check = open_access(find_folder(who))
        return self._check

    def require_data(self, folder: Path | str) -> None:
        """Check the permission to read an existing dataset or data file."""
        if self._who is None:
            return
        if "://" in str(folder):
            raise SecurityError(
                "is a URL, but a policy can only grant access to folders",
                file=folder,
                remedy="copy the dataset to a folder that the policy names",
            )
        resolved = Path(folder).resolve()
        if resolved in current_operation().stored_copies:
            return
        places = resolved, *resolved.parents
        owners = places if resolved.is_file() else (resolved,)
        if self._readable.isdisjoint(places) and self._granted.isdisjoint(owners):
            self._require_path("read", Path(folder))
            self._granted.add(resolved)

    def allow_own(self, path: Path) -> None:
        """Allow reading all below a path: an unfinished output, or a command's granted input."""
        self._readable.add(path.resolve())

    def require_model(self, path: Path) -> None:
        """Check the permission to use an existing model file. Call it on rank 0."""
        self._require_path("infer", path)

    def _require_path(self, right: str, path: Path) -> None:
        if self._who is not None:
            from mpidl.security.policy.policy import data_object

            self.require(right, data_object(path))

    def check_sealed(self, *paths: Path) -> None:
        """Reject plaintext files if encryption is required."""
        with requiring(self._sealed):
            for path in paths if self._sealed else ():
                if not is_sealed(path):
                    refuse_plain(path)

    @contextmanager
    def file(self, path: Path) -> Iterator[None]:
        """Verify a file, such as a checkpoint, that is read inside a `with` block.

        Raises:
            SecurityError: The file lacks the required encryption or signature, or it changed during
                the block.
        """
        self.check_sealed(path)
        with requiring(self._sealed):
            if self._trusted is None:
                yield
                return
            from mpidl.security.signing.files import verifying_signature

            with verifying_signature(path, self._trusted):
                yield

    def signed_statement(self, folder: Path) -> Statement | None:
        """Return a folder's signed list of file digests; None if no signature is required.

        Raises:
            SecurityError: No trusted signer has signed the folder.
        """
        if self._trusted is None:
            return None
        from mpidl.security.signing.files import read_signature

        return read_signature(folder, self._trusted).statement


class Operation:
    """The security context of a command, a training run or a call of `mpidl.fit`.

    Use it as a context manager, which may be nested and entered repeatedly. Output files written
    inside the `with` block are encrypted if any file was decrypted since the outermost operation
    was created. Outside any block, the whole process counts as one operation. All threads share the
    current operation.

    Args:
        security: The security settings. By default the enclosing operation's settings, or else the
            site-wide settings.
        seal_for: Encrypt output files for these recipients, instead of the recipients of the input
            files.
        plaintext: Write plaintext even if inputs were encrypted. The policy must grant `export`.
        managed: Whether the caller checks permissions and writes audit records itself.
    """

    def __init__(
        self,
        security: SecurityConfig | None = None,
        *,
        seal_for: Sequence[str] = (),
        plaintext: bool = False,
        managed: bool = False,
    ) -> None:
        outer = _active[-1] if _active else None
        self._security: SecurityConfig | None = security or (outer._security if outer else None)
        self._mark: int = outer._mark if outer else mark_inputs()
        self._notes: set[str] = outer._notes if outer else set()
        # The datasets into which this operation has copied the samples of granted files
        self.stored_copies: set[Path] = outer.stored_copies if outer else set()
        self.seal_for: tuple[str, ...] = tuple(seal_for or (security.seal_for if security else ()))
        self.plaintext: bool = plaintext or bool(security and security.plaintext)
        self.managed: bool = managed or bool(outer and outer.managed)
        if outer and not (self.seal_for or self.plaintext):
            self.seal_for, self.plaintext = outer.seal_for, outer.plaintext
        self._cache: dict[tuple[str, SecurityConfig], Any] = outer._cache if outer else {}

    def __enter__(self) -> Self:
        _active.append(self)
        return self

    def __exit__(self, *error: object) -> None:
        _active.pop()

    @property
    def security(self) -> SecurityConfig:
        """Return the effective security settings, which include the site-wide settings."""
        return self._security or site_security()

    @property
    def encrypted_inputs(self) -> list[EncryptedInput]:
        """Return the files decrypted during this operation, one for each distinct set of
        recipients.
        """
        return inputs_since(self._mark)

    def redact_error(self, error: BaseException | None) -> str:
        """Return the message of an error for a plaintext file, without encrypted contents."""
        return redact_error(error, self._mark)

    def note(self, text: str) -> None:
        """Log a note, unless this operation has already logged the same text."""
        if text not in self._notes:
            self._notes.add(text)
            logger.notice(text)

    # --- reading ---
    @property
    def access(self) -> Access:
        """Return the policy and signature checks under these settings."""
        key = "access", self.security
        if key not in self._cache:
            self._cache[key] = Access.of(key[1], sealed=key[1].require_sealed)
        access: Access = self._cache[key]
        return access

    def require(self, right: str) -> None:
        """Check a permission such as "train" on rank 0, unless the caller does so itself."""
        if not self.managed and self.security.enforce_policy:
            self.access.require(right)

    def authorize_data(self, *paths: Path) -> None:
        """Check the permission to read datasets or data files, and audit the access.

        All code that opens data calls this. In a command or a run, the first rank checks for all.
        In a program, each rank may open other data, so each one checks, and needs the keys.
        Only rank 0 writes audit records.
        """
        security = self.security
        if not (security.enforce_policy or security.audit.folder):
            return
        for path in paths:
            if launcher.rank() == 0:
                self.access.require_data(path)
                self.record("data.opened", path)
            elif security.enforce_policy and not self.managed:
                self.access.require_data(path)

    def authorize_model(self, path: Path, files: Sequence[Path] | None = None) -> None:
        """Check the permission to use a model and audit the use, unless the caller does both."""
        if not self.managed and self.security.enforce_policy:
            self.access.require_model(path)
        self._audit(lambda command: command.add_model([path] if files is None else files))

    # --- writing ---
    def load_signer(self) -> Signer | None:
        """Return the signer of checkpoints, or None if they are not signed."""
        key = "signer", self.security
        if key not in self._cache:
            self._cache[key] = key[1].load_signer() if key[1].sign_checkpoints else None
        signer: Signer | None = self._cache[key]
        return signer

    def sign(self, path: Path) -> None:
        """Sign a newly written file or dataset if `security.sign_checkpoints` is set."""
        if (signer := self.load_signer()) is not None:
            from mpidl.security.signing.files import sign

            sign(path, signer)

    def record(self, action: str, path: Path) -> None:
        """Add a file or a dataset to the audit log, unless the caller writes its own records."""
        self._audit(lambda command: command.add_data(path, action))

    def _audit(self, add: Callable[[AuditedCommand], None]) -> None:
        security = self.security
        if self.managed or not security.audit.folder:
            return
        journal = _open_journal(security)
        add(AuditedCommand(journal))
        journal.sign_head()


_active: list[Operation] = []
_journals: dict[SecurityConfig, Journal] = {}  # closed when the process exits
_PROCESS = Operation()
_PROCESS._mark = 0


def _open_journal(security: SecurityConfig) -> Journal:
    if security not in _journals:
        _journals[security] = Journal.open(security, None)
    return _journals[security]


def current_operation() -> Operation:
    """Return the innermost active `Operation`, or else the process-wide default operation."""
    return _active[-1] if _active else _PROCESS


def authorize_dataset(folder: Path, context: Context | None) -> None:
    """Call `Operation.authorize_data`, and also audit the access of a subset of the job's ranks."""
    operation = current_operation()
    operation.authorize_data(folder)
    security = operation.security
    if operation.managed or not security.audit.folder:
        return
    if context is not None and context.is_root and launcher.rank() != 0:
        operation.record("data.opened", folder)


@atexit.register
def close_journals() -> None:
    """Close the audit logs that `Operation.record` has opened."""
    while _journals:
        _journals.popitem()[1].close()
