"""Loads signing keys and signs payloads."""

from __future__ import annotations

import getpass
import hashlib
import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from mpidl.base.environment import JOB_CERTIFICATE, KEYS
from mpidl.errors import ConfigError, SecurityError
from mpidl.security.identity.identity import key_folder
from mpidl.security.identity.keystore import check_pair, load_certificates, load_key
from mpidl.security.signing.envelope import Envelope, encode_for_signing

PrivateKey = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey
PublicKey = ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey
# (key, certificates) files of an identity, preferring the pair that model-signing can verify
PAIRS = (("signing.pem", "signing-certificate.pem"), ("key.pem", "certificate.pem"))
_HASHES = {"secp256r1": hashes.SHA256(), "secp384r1": hashes.SHA384(), "secp521r1": hashes.SHA512()}


@dataclass(frozen=True)
class Signer:
    """A private signing key and its certificates.

    Attributes:
        key: An ECDSA key (P-256, P-384 or P-521), which model-signing can verify, or Ed25519.
        chain: The certificate chain, leaf first, without the root. Empty if verifiers trust the
            public key directly.
    """

    key: PrivateKey = field(repr=False)
    chain: tuple[x509.Certificate, ...] = ()
    name: str = ""

    def sign(self, payload: bytes, payload_type: str) -> Envelope:
        """Return a signed envelope. The signature also covers the media type `payload_type`."""
        message = encode_for_signing(payload, payload_type)
        if isinstance(self.key, ed25519.Ed25519PrivateKey):
            signature = self.key.sign(message)
        else:
            signature = self.key.sign(message, ec.ECDSA(_HASHES[self.key.curve.name]))
        chain = tuple(certificate.public_bytes(Encoding.DER) for certificate in self.chain)
        hint = "" if chain else key_hint(self.key.public_key())
        return Envelope(payload, payload_type, signature, hint, chain)


def user() -> str:
    """Return the operating system user name, or the user id if there is no name."""
    with suppress(KeyError, OSError):
        return getpass.getuser()
    return str(os.getuid())


def key_hint(key: PublicKey) -> str:
    """Return a public key's id in a Sigstore bundle: the hexadecimal SHA-256 of its PEM text."""
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(pem).hexdigest()


def is_supported(key: object) -> bool:
    """Return whether a public or private key has a supported signature algorithm."""
    if isinstance(key, (ec.EllipticCurvePrivateKey, ec.EllipticCurvePublicKey)):
        return key.curve.name in _HASHES
    return isinstance(key, (ed25519.Ed25519PrivateKey, ed25519.Ed25519PublicKey))


def is_signature(key: PublicKey, signature: bytes, message: bytes) -> bool:
    """Return whether `signature` is a valid signature of `message` under `key`."""
    try:
        if isinstance(key, ed25519.Ed25519PublicKey):
            key.verify(signature, message)
        else:
            key.verify(signature, message, ec.ECDSA(_HASHES[key.curve.name]))
    except InvalidSignature:
        return False
    return True


def find_folder(identity: str) -> Path:
    """Return the key folder of the identity that this process acts as.

    Args:
        identity: An identity name or a folder. If empty, `MPIDL_JOB_CERTIFICATE` is used, or else
            the user name.
    """
    named = identity or JOB_CERTIFICATE.value or user()
    folder = key_folder(named)
    return Path(named) if Path(named).is_dir() and not folder.is_dir() else folder


def load_signer(identity: str) -> Signer:
    """Load the signing key of an identity.

    Args:
        identity: An identity name, a folder, or the PEM file of a private key. If empty,
            `MPIDL_JOB_CERTIFICATE` is used, or else the user name.

    Raises:
        ConfigError: There is no such identity or file.
        SecurityError: The key is readable by others, cannot be decrypted, or cannot sign.
    """
    folder = find_folder(identity)
    for key, certificates in PAIRS:
        if (folder / key).is_file():
            return _load(folder / key, folder / certificates, folder.name)
    path = Path(identity or JOB_CERTIFICATE.value or user())
    if path.is_file():
        return _load(path, path.with_name(f"{path.stem}-certificate.pem"), path.stem)
    raise ConfigError(
        "there is no identity of that name, and no such key file",
        file=path,
        remedy=f"set security.identity to a PEM file, or to a folder in {KEYS.value} with "
        f"{PAIRS[0][0]}",
    )


def _load(path: Path, certificates: Path, name: str) -> Signer:
    key = load_key(path)
    if not is_supported(key):
        raise SecurityError(
            "this kind of key cannot be used for signing",
            file=path,
            remedy="use an EC key (P-256, P-384, P-521) or Ed25519",
        )
    assert isinstance(key, PrivateKey)
    chain = load_certificates(certificates) if certificates.is_file() else ()
    if chain:
        check_pair(key, chain[0], path)
    if len(chain) > 1 and chain[-1].issuer == chain[-1].subject:
        chain = chain[:-1]  # verifiers have the root, or do not trust it
    return Signer(key, chain, name)
