"""Checks a dataset's manifest against its signature."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

from mpidl.data.schema.manifest import (
    NAME,
    Manifest,
    decrypt_manifest,
    has_shard_digest,
    parse_manifest,
)
from mpidl.errors import SecurityError


def open_manifest(folder: Path, stored: bytes) -> tuple[Manifest, str]:
    """Return a manifest and the SHA-256 of its plaintext, given the bytes of its file.

    That digest identifies the dataset, so a signature stays valid if it is encrypted later.
    """
    plaintext = decrypt_manifest(stored, folder / NAME)
    return parse_manifest(plaintext, folder / NAME), hashlib.sha256(plaintext).hexdigest()


def check_signed(folder: Path, stored: bytes, signed: Mapping[str, str]) -> tuple[Manifest, str]:
    """Do as `open_manifest`, if the signed digests cover the manifest and all its files."""
    where = str(folder / NAME)
    if len(signed.get(NAME, "")) != 2 * hashlib.sha256().digest_size:
        raise not_covered(f"the signature holds no SHA-256 of {NAME}", where)
    manifest, digest = open_manifest(folder, stored)
    # If the dataset was encrypted before signing, the signature covers the encrypted files.
    # The plaintext checksums are then trusted through the signed manifest.
    as_sealed = digest != signed[NAME]
    if as_sealed and hashlib.sha256(stored).hexdigest() != signed[NAME]:
        raise not_covered("has changed since it was signed", where)
    for shard in manifest.shards:
        if not has_shard_digest(shard):
            raise SecurityError(
                f"the manifest has no SHA-256 of {shard.file}, so that file cannot be verified",
                file=where,
                remedy="make the index with 'mpidl index --checksum', then sign it",
            )
        if as_sealed or shard.sha256 is None:  # the signed manifest has the digest to check
            known = shard.file in signed
        else:
            known = signed.get(shard.file) == shard.sha256
        if shard.mtime_ns is None and not known:
            raise not_covered(f"the signature does not cover {shard.file}", where)
    return manifest, digest


def not_covered(what: str, where: str) -> SecurityError:
    """Return the error for a file that a dataset's signature does not vouch for."""
    return SecurityError(what, file=where, remedy="sign the dataset again (mpidl sign)")
