"""Checks before reading: the site's policy, signatures, and required encryption."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Self

from mpidl.errors import SecurityError
from mpidl.extras import load_extra
from mpidl.storage.sealed import is_sealed, refuse_plain, requiring
from mpidl.storage.settings import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.security.policy.policy import Decision
    from mpidl.security.signing.statement import Statement
    from mpidl.security.signing.trusted import TrustedSigners


class Access:
    """The trusted signers, and the rights that the policy grants this process.

    Args:
        trusted: The trusted signers; None if signatures are not required.
        who: The name or folder of the identity whose rights are checked; None: no policy.
    """

    def __init__(self, trusted: TrustedSigners | None = None, who: str | None = None) -> None:
        self._trusted = trusted
        self._who = who
        self._check: Callable[..., Decision] | None = None
        self._readable: set[Path] = set()  # granted, with all that is below them
        self._sealed = False  # runs require encryption through `SecurityConfig.apply` instead

    @classmethod
    def of(cls, security: SecurityConfig, *, sealed: bool = False) -> Self:
        """Return the checks that the settings ask for; with `sealed`, plaintext is rejected.

        Raises:
            SecurityError: A file in security.trusted cannot be used.
        """
        trusted = security.load_trusted() if security.require_signatures else None
        access = cls(trusted, security.identity if security.enforce_policy else None)
        access._sealed = sealed
        return access

    @classmethod
    def of_site(cls) -> Self:
        """Return the checks that the site's settings ask for."""
        security = site_security()
        return cls.of(security, sealed=security.require_sealed)

    @property
    def asks(self) -> bool:
        """Return whether a policy is enforced."""
        return self._who is not None

    def require(self, right: str, object: str = "") -> None:
        """Check that the policy grants a right to this process. For rank 0.

        Args:
            right: One of `mpidl.security.policy.policy.RIGHTS`.
            object: The dataset or model, for "read" and "infer".

        Raises:
            SecurityError: The right is not granted.
        """
        if self._who is None:
            return
        if self._check is None:
            load_extra("cryptography", "asking the policy")
            from mpidl.security.policy.access import open_access
            from mpidl.security.signing.signer import find_folder

            self._check = open_access(find_folder(self._who))
        self._check(right, object)

    def require_data(self, folder: Path | str) -> None:
        """Check the right to read a dataset or a raw file, which must exist. For rank 0."""
        if self._who is None:
            return
        if "://" in str(folder):
            raise SecurityError(
                "is a URL, but a policy can only grant access to folders",
                file=folder,
                remedy="copy the dataset to a folder that the policy names",
            )
        resolved = Path(folder).resolve()
        if self._readable.isdisjoint((resolved, *resolved.parents)):
            self._require_path("read", Path(folder))
            self._readable.add(resolved)

    def allow_own(self, path: Path) -> None:
        """Allow reading what this process is writing, such as an unfinished dataset."""
        self._readable.add(path.resolve())

    def require_model(self, path: Path) -> None:
        """Check the right to use a model, which must exist. For rank 0."""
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
        """Verify a file, such as a checkpoint, for use in a block.

        Raises:
            SecurityError: It is not encrypted or signed as required, or changed during the block.
        """
        self.check_sealed(path)
        with requiring(self._sealed):
            if self._trusted is None:
                yield
                return
            from mpidl.security.signing.files import admitted

            with admitted(path, self._trusted):
                yield

    def signed_statement(self, folder: Path) -> Statement | None:
        """Return what a trusted signer states about a folder; None if signatures are not required.

        Raises:
            SecurityError: No trusted signer has signed the folder.
        """
        if self._trusted is None:
            return None
        from mpidl.security.signing.files import read_signature

        return read_signature(folder, self._trusted).statement
