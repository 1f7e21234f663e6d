"""Lets data sets, checkpoints and weights in: signed and sealed ones, and what the policy grants.

Each where the settings ask for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.comm.context import Context
from mpidl.data.schema.manifest import NAME, Manifest, parse_manifest
from mpidl.data.staging.sources import is_remote
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, SecurityError
from mpidl.extras import load_extra
from mpidl.files import reading
from mpidl.security.sealing.reader import is_sealed, refuse_plain, requiring, unseal_bytes
from mpidl.security.section import SecurityConfig, site_security

if TYPE_CHECKING:
    from mpidl.security.policy.policy import Decision
    from mpidl.security.signing.trusted import TrustedSigners


class Admission:
    """Whom signatures are accepted from, and what the policy grants.

    Args:
        trusted: None: nothing needs to be signed.
        who: Asks the policy: the name or folder of an identity; None: no policy is asked.
    """

    def __init__(self, trusted: TrustedSigners | None = None, who: str | None = None) -> None:
        self._trusted = trusted
        self._who = who
        self._may: Callable[..., Decision] | None = None
        self._sealed = False  # whether files have to be; runs ask by `SecurityConfig.apply`

    @staticmethod
    def of(security: SecurityConfig) -> Admission:
        """As the settings say.

        Raises:
            SecurityError: A file in security.trusted cannot be used.
        """
        who = security.identity if security.enforce_policy else None
        if not security.require_signatures:
            return Admission(who=who)
        return Admission(security.load_trusted(), who)

    @staticmethod
    def of_site() -> Admission:
        """As the site's settings say, for commands without a configuration."""
        security = site_security()
        gate = Admission.of(security)
        gate._sealed = security.require_sealed
        return gate

    @property
    def asks(self) -> bool:
        """Whether a policy is asked at all."""
        return self._who is not None

    def require(self, right: str, object: str = "") -> None:
        """Refuse what the site's policy does not grant to this process. For rank 0.

        Args:
            right: One of `mpidl.security.policy.policy.RIGHTS`.
            object: The data set, for "read".

        Raises:
            SecurityError: It does not; the message says what lacks.
        """
        if self._who is None:
            return
        if self._may is None:
            load_extra("cryptography", "asking the policy")
            from mpidl.security.policy.access import open_access
            from mpidl.security.signing.signer import find_folder

            self._may = open_access(find_folder(self._who))
        self._may(right, object)

    def require_data(self, folder: Path | str) -> None:
        """Refuse a data set that this process may not read. For rank 0.

        Raises:
            SecurityError: It may not.
            DataError: There is no such folder.
        """
        if self._who is not None and is_remote(str(folder)):
            raise SecurityError(
                "is a URL, and policies name folders",
                file=folder,
                remedy="copy the data set to a folder that the policy names",
            )
        if self._who is not None:
            from mpidl.security.policy.objects import data_object

            self.require("read", data_object(Path(folder)))

    def require_model(self, path: Path) -> None:
        """Refuse a model that this process may not use. For rank 0.

        Raises:
            SecurityError: It may not.
            DataError: There is no such file.
        """
        if self._who is not None:
            from mpidl.security.policy.objects import data_object

            self.require("infer", data_object(path))

    def check_sealed(self, *paths: Path) -> None:
        """Refuse plain files where they have to be sealed.

        Raises:
            SecurityError: One is not.
        """
        with requiring(self._sealed):
            for path in paths if self._sealed else ():
                if not is_sealed(path):
                    refuse_plain(path)

    @contextmanager
    def file(self, path: Path) -> Iterator[None]:
        """A block that may use a file, such as a checkpoint.

        Raises:
            SecurityError: It is not sealed, not signed by anybody trusted, or has changed in the
                block.
        """
        self.check_sealed(path)
        with requiring(self._sealed):
            if self._trusted is None:
                yield
                return
            from mpidl.security.signing.files import admitted

            with admitted(path, self._trusted):
                yield

    def data_set(self, folder: Path | str) -> str:
        """Refuse a data set whose manifest, or the checksums in it, nobody trusted has signed.

        The files themselves are compared with these checksums by the `Reader`, with `data.verify`.

        Returns:
            SHA-256 of the manifest as it was signed; empty: nothing needs to be signed.

        Raises:
            SecurityError: It is not signed.
            DataError: The manifest cannot be read.
        """
        if self._trusted is None:
            return ""
        from mpidl.security.signing.files import read_signature

        found = read_signature(Path(folder), self._trusted)
        signed = found.statement.digests
        where = str(Path(folder) / NAME)
        if found.statement.predicate.serialization.hash_type != "sha256" or NAME not in signed:
            raise _not_covered(f"the signature holds no SHA-256 of {NAME}", where)
        manifest, digest, stored = _read(folder)
        # Where it was sealed first, the signature is of the sealed files; then the checksums of
        # their contents are those in the manifest, which it covers
        as_sealed = digest != signed[NAME]
        if as_sealed and stored != signed[NAME]:
            raise _not_covered("has changed since it was signed", where)
        for shard in manifest.shards:
            if shard.sha256 is None:
                raise SecurityError(
                    f"holds no SHA-256 of {shard.file}",
                    file=where,
                    remedy="make the index with 'mpidl index --checksum', then sign it",
                )
            known = shard.file in signed if as_sealed else signed.get(shard.file) == shard.sha256
            if shard.mtime_ns is None and not known:
                raise _not_covered(f"the signature does not cover {shard.file}", where)
        return digest

    def check_verifies(self, verify: bool) -> None:
        """Refuse to leave out the comparison with checksums that signatures rely on.

        Raises:
            ConfigError: It is left out.
        """
        if self._trusted is not None and not verify:
            raise ConfigError(
                "data.verify is false, but only signed data may be used",
                setting="data.verify",
                remedy="set data.verify = true, or security.require_signatures = false",
            )


def admit_data(
    gate: Admission,
    folders: Sequence[str],
    context: Context,
    *,
    verify: bool,
    copies: Sequence[str] = (),
) -> list[str]:
    """`Admission.data_set` of several, on rank 0 for all ranks. Collective.

    Args:
        gate: What the settings of the run ask for.
        folders: Folders of the data sets, as the policy names them.
        verify: `data.verify`.
        copies: Folders that are read in place of them.

    Returns:
        SHA-256 of each manifest, for `check_opened`.
    """

    def check() -> list[str]:
        gate.check_verifies(verify)
        for folder in folders:
            gate.require_data(folder)
        return [gate.data_set(folder) for folder in copies or folders]

    return context.on_root(check, "verifying signatures", list[str])


def check_opened(reader: Reader | Mixture, digests: Sequence[str], context: Context) -> None:
    """Refuse data sets whose manifest was replaced between its verification and here. Collective.

    Raises:
        SecurityError: One was; on every rank.
    """
    with context.fail_together("verifying signatures"):
        for one, digest in zip(readers_of(reader), digests, strict=True):
            if not digest:
                continue
            manifest, now, _ = _read(one.folder)
            if now != digest or manifest != one.manifest:
                raise _not_covered("was replaced meanwhile", str(one.folder / NAME))


def open_signed(
    folder: Path | str,
    context: Context,
    security: SecurityConfig | None = None,
    *,
    copy: str | None = None,
    **options: Any,
) -> Reader:
    """Open a data set, which is signed and sealed where that is asked for. Collective.

    Args:
        folder: The folder of the data set, as the policy names it.
        security: None: the site's.
        copy: The folder that is read in place of it.
        options: Arguments of the `Reader`.

    Raises:
        SecurityError: It is not sealed, or not signed by anybody trusted; on every rank.
        DataError: It cannot be used; on every rank.
    """
    with context.fail_together("reading security.trusted"):
        gate = Admission.of_site() if security is None else Admission.of(security)
    copy = copy or str(folder)
    verify = options.get("verify", True)
    signed = admit_data(gate, [str(folder)], context, verify=verify, copies=[copy])
    reader = Reader(copy, context=context, **options)
    check_opened(reader, signed, context)
    files = [reader.folder / NAME, *map(reader.path, range(len(reader.manifest.shards)))]
    context.on_root(lambda: gate.check_sealed(*files), "looking for plain files")
    return reader


def readers_of(reader: Reader | Mixture) -> tuple[Reader, ...]:
    """The single data sets."""
    return reader.readers if isinstance(reader, Mixture) else (reader,)


def manifest_digest(folder: Path | str) -> str:
    """SHA-256 of a manifest, in hexadecimal: it stands for the whole data set."""
    return _read(folder)[1]


def _read(folder: Path | str) -> tuple[Manifest, str, str]:
    """A manifest, and SHA-256 of its content and of its file, all of the bytes of one reading.

    The first stands for the data set: a signature stays valid when it is sealed later.
    """
    path = Path(folder) / NAME
    with reading(path):
        stored = path.read_bytes()
        raw = unseal_bytes(stored, path)
    content, file = (hashlib.sha256(each).hexdigest() for each in (raw, stored))
    return parse_manifest(raw, path), content, file


def _not_covered(what: str, where: str) -> SecurityError:
    return SecurityError(what, file=where, remedy="sign the data set again (mpidl sign)")
