"""The unit of work whose inputs decide how its results are protected."""

from __future__ import annotations

import atexit
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from mpidl.comm import launcher
from mpidl.log import logger
from mpidl.storage.access import Access
from mpidl.storage.journal import AuditedCommand, Journal
from mpidl.storage.sealed import EncryptedInput, inputs_since, mark_inputs
from mpidl.storage.settings import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.security.signing.signer import Signer


class Operation:
    """A command, a training run or a call of `mpidl.fit`; a context manager that can be reentered.

    Results written in the block are encrypted if a file was decrypted since the outermost operation
    was created. Outside any block, the whole process counts as one operation. The current operation
    is the same for all threads.

    Args:
        security: The settings of a run; by default the enclosing operation's or the site's.
        seal_for: Recipients of the results, in place of the inputs' recipients.
        plaintext: Write plaintext even if inputs were encrypted. The policy must grant `export`.
        managed: The caller checks its own rights and writes its own audit records.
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
        """Return the settings in force, which include the site's."""
        return self._security or site_security()

    @property
    def encrypted_inputs(self) -> list[EncryptedInput]:
        """One file for each set of recipients among the files that this process has decrypted."""
        return inputs_since(self._mark)

    def note(self, text: str) -> None:
        """Print a note, once."""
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
        """Check a right such as "train", unless the caller manages its rights. For rank 0."""
        if not self.managed and self.security.enforce_policy:
            self.access.require(right)

    def admit_data(self, *paths: Path) -> None:
        """Check the right to read datasets or raw files, and record the reading.

        Called wherever data is opened. Only rank 0 checks: other nodes may have no keys.
        """
        security = self.security
        if (security.enforce_policy or security.audit.folder) and launcher.rank() == 0:
            for path in paths:
                self.access.require_data(path)
                self.record("data.opened", path)

    def admit_model(self, path: Path) -> None:
        """Check the right to use a model and record the use, unless the caller manages both."""
        if not self.managed and self.security.enforce_policy:
            self.access.require_model(path)
        self.record("model.loaded", path)

    # --- writing ---
    def load_signer(self) -> Signer | None:
        """Return the signer of checkpoints, or None if they are not signed."""
        key = "signer", self.security
        if key not in self._cache:
            self._cache[key] = key[1].load_signer() if key[1].sign_checkpoints else None
        signer: Signer | None = self._cache[key]
        return signer

    def sign(self, path: Path) -> None:
        """Sign a file or a dataset that was just written, if the settings sign checkpoints."""
        if (signer := self.load_signer()) is not None:
            from mpidl.security.signing.files import sign

            sign(path, signer)

    def record(self, action: str, path: Path) -> None:
        """Add a file or a dataset to the audit log, unless the caller writes its own records."""
        security = self.security
        if self.managed or not security.audit.folder:
            return
        if security not in _journals:
            _journals[security] = Journal.open(security, None)
        AuditedCommand(_journals[security]).add_data(path, action)
        _journals[security].sign_head()


_active: list[Operation] = []
_journals: dict[SecurityConfig, Journal] = {}  # of programs, which have no end but the process's
_PROCESS = Operation()
_PROCESS._mark = 0


def current_operation() -> Operation:
    """Return the innermost active operation, or the one that stands for the whole process."""
    return _active[-1] if _active else _PROCESS


@atexit.register
def close_journals() -> None:
    """End the audit logs that `Operation.record` has opened."""
    while _journals:
        _journals.popitem()[1].close()
