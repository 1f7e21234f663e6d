"""Lets data sets, checkpoints and weights in: signed and sealed ones, and what the policy grants.

Each where the settings ask for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from mpidl.comm.context import Context
from mpidl.data.schema.manifest import NAME, Manifest, parse_manifest
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.errors import ConfigError, SecurityError
from mpidl.files import reading
from mpidl.storage import Access, SecurityConfig, unseal_bytes


class Admission(Access):
    """The checks of `Access`, and the verification of signed datasets."""

    def data_set(self, folder: Path | str) -> str:
        """Refuse a data set whose manifest, or the checksums in it, nobody trusted has signed.

        The files themselves are compared with these checksums by the `Reader`, with `data.verify`.

        Returns:
            SHA-256 of the manifest as it was signed; empty: nothing needs to be signed.

        Raises:
            SecurityError: It is not signed.
            DataError: The manifest cannot be read.
        """
        statement = self.signed_statement(Path(folder))
        if statement is None:
            return ""
        signed = statement.digests
        where = str(Path(folder) / NAME)
        if statement.predicate.serialization.hash_type != "sha256" or NAME not in signed:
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
