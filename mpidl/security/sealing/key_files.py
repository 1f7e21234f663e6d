"""Reads the key files used for file encryption.

In the key folder, NAME/sealing.pem is the X25519 private key of a person or service,
NAME/sealing-certificate.pem is the certificate that others encrypt for, and NAME/retired/*.pem are
old keys. The file sealed-generations records the recipient changes that this user has made.
"""

from __future__ import annotations

import os
import re
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.base.extras import load_extra
from mpidl.errors import ExpiredError, SecurityError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
    from cryptography.x509 import Certificate

PRIVATE, CERTIFICATE, RETIRED = "sealing.pem", "sealing-certificate.pem", "retired"
GENERATIONS = "sealed-generations"
MAX_NOTES = 64 << 20  # bytes of the file of generations
ACTIVITY = "file encryption"
_NOTE = re.compile(rb"([0-9a-f]{64}) ([1-9][0-9]{0,15})")


def crypto(module: str) -> Any:
    """Import a submodule of `cryptography.hazmat.primitives`."""
    return load_extra(f"cryptography.hazmat.primitives.{module}", ACTIVITY)


def load_private(path: Path) -> X25519PrivateKey:
    """Read an X25519 private key from a PEM file.

    Raises:
        SecurityError: The file is readable by others or has another type of key, or the passphrase
            is wrong.
    """
    kind = crypto("asymmetric.x25519").X25519PrivateKey
    from mpidl.security.identity import keystore

    key = keystore.load_key(path)
    if not isinstance(key, kind):
        raise SecurityError("is not an X25519 key", file=path, remedy="issue the identity again")
    private: X25519PrivateKey = key
    return private


def load_public(path: Path) -> X25519PublicKey:
    """Read the public key of a sealing certificate, without validating the certificate."""
    crypto("serialization")
    from mpidl.security.identity.keystore import load_certificates

    return public_key(load_certificates(path)[0], path)


def public_key(certificate: Certificate, where: Path) -> X25519PublicKey:
    """Return a certificate's X25519 key. Raises SecurityError for another type of key."""
    key = certificate.public_key()
    if not isinstance(key, crypto("asymmetric.x25519").X25519PublicKey):
        raise SecurityError(
            "is not the certificate of an X25519 key",
            file=where,
            remedy="name a valid sealing-certificate.pem",
        )
    public: X25519PublicKey = key
    return public


def is_certificate_path(name: str) -> bool:
    """Return whether a recipient is given by the path of a certificate, not by name."""
    return "/" in name or name.endswith(".pem")


def has_certificate(name: str, folder: Path) -> bool:
    """Return whether `folder` or the site has a sealing certificate for this name."""
    from mpidl.security.identity.keystore import site_folder

    folders = folder, site_folder() / "certificates"
    is_name = not is_certificate_path(name) and not name.startswith(".")
    return is_name and any((parent / name / CERTIFICATE).exists() for parent in folders)


def load_recipient(name: str, folder: Path) -> tuple[str, X25519PublicKey]:
    """Return the name and public key of a recipient.

    If a site is configured (root.pem in MPIDL_SITE), the certificate must be valid under its root.

    Args:
        name: An identity in `folder` or in the site, or the path of a certificate (containing a
            slash or ending in .pem).

    Raises:
        SecurityError: The certificate is missing or not currently valid.
    """
    crypto("serialization")
    from mpidl.security.identity import identity, keystore
    from mpidl.security.identity.keystore import load_certificates

    is_path = is_certificate_path(name)
    path = Path(name) if is_path else folder / name / CERTIFICATE
    known = is_path or path.exists()
    chain = load_certificates(path) if known else identity.load_published(name)
    if (keystore.site_folder() / "root.pem").exists():
        holder = identity.SiteTrust.load().verify(chain, "seal").name
    else:
        holder = _check_without_site(chain[0], path)
    if not is_path and holder != name:
        raise SecurityError(f"belongs to {holder}, not to {name}", file=path, remedy="replace it")
    return holder, public_key(chain[0], path)


def _check_without_site(certificate: Certificate, path: Path) -> str:
    """Check a certificate's validity period and return its holder's name; used without a CA."""
    now = datetime.now(UTC)
    if not certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc:
        remedy = "name a valid sealing-certificate.pem"
        error = ExpiredError if now > certificate.not_valid_after_utc else SecurityError
        raise error("the certificate is not valid now", file=path, remedy=remedy)
    common = load_extra("cryptography.x509", ACTIVITY).NameOID.COMMON_NAME
    names = [
        str(attribute.value) for attribute in certificate.subject.get_attributes_for_oid(common)
    ]
    return names[0] if names else path.parent.name


def read_generations(folder: Path) -> dict[str, int]:
    """Return, for each encrypted file, the newest header version that this user has written.

    Raises:
        SecurityError: The file that stores these versions is damaged.
    """
    path, generations = folder / GENERATIONS, dict[str, int]()
    if not path.exists():
        return generations
    crypto("serialization")
    from mpidl.security.identity import keystore

    for line in keystore.read_private(path, MAX_NOTES).splitlines():
        match = _NOTE.fullmatch(line)
        if match is None:
            raise SecurityError("is damaged", file=path, remedy="restore it from a backup")
        identity = match[1].decode()
        generations[identity] = max(generations.get(identity, 0), int(match[2]))
    return generations


def append_generation(folder: Path, identity: str, generation: int) -> None:
    """Record a file's new header version. One short append is safe with concurrent writers."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
    handle = os.open(folder / GENERATIONS, flags, 0o600)
    try:
        os.write(handle, f"{identity} {generation}\n".encode())
        os.fsync(handle)
    finally:
        os.close(handle)
