"""Private keys and the certificates that were made for them, read from their files together."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from cryptography import x509

from mpidl.errors import SecurityError
from mpidl.security.identity import keystore
from mpidl.security.identity.certificates import MOST_BYTES, load_chain

K = TypeVar("K", bound=keystore.PrivateKey)
Chain = tuple[x509.Certificate, ...]

MATCH = "put the certificate there that was made for that key, or have new ones made"


def load_certificates(path: Path) -> Chain:
    """A chain of certificates from its file, not validated.

    Raises:
        SecurityError: It is none, or others could change it.
        DataError: It cannot be read.
    """
    return load_chain(keystore.read_public(path, MOST_BYTES), str(path))


def load_pair(
    key: Path, certificates: Path, kind: type[K], passphrase: bytes | None = None
) -> tuple[K, Chain]:
    """A private key and its certificates, which are not validated here (`SiteTrust.verify`).

    Args:
        certificates: The file of the certificates, that of the key first.
        kind: The only class of keys that is accepted.
        passphrase: Decrypts the key; asked for if the key is encrypted and this is None.

    Raises:
        SecurityError: Others could read the key, the passphrase is wrong, or the first certificate
            is not that of the key.
        DataError: A file cannot be read.
    """
    chain = load_certificates(certificates)
    found = keystore.load_key(key, passphrase)
    check_pair(found, chain[0], key)
    if not isinstance(found, kind):
        raise mismatch(key)
    return found, chain


def check_pair(key: keystore.PrivateKey, certificate: x509.Certificate, where: Path) -> None:
    """Refuse a private key that its certificate was not made for.

    Args:
        where: The file of the key, for the message.

    Raises:
        SecurityError: The certificate has another public key.
    """
    if key.public_key() != certificate.public_key():
        raise mismatch(where)


def mismatch(where: Path) -> SecurityError:
    """The error of a private key whose certificate has another public key."""
    return SecurityError("is not the key of its certificate", file=where, remedy=MATCH)
