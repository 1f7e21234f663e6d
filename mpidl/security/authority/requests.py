"""Key generation and certificate requests.

A request holds the new public keys and is signed with one of the new private keys. Private keys
never leave the machine that generated them.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePublicKey,
    generate_private_key,
)
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.security.identity import jws, keystore
from mpidl.security.identity.certificates import MAX_HOSTS, Key
from mpidl.security.identity.keystore import PrivateKey

TYPE = "mpidl-request+jwt"
MAX_REQUEST = 8 << 10
# Role of a certificate -> name of its key in requests and files, and the kind of key
ROLES: dict[str, tuple[str, type[Key]]] = {
    "certificate": ("key", Ed25519PublicKey),
    "tls-certificate": ("tls", EllipticCurvePublicKey),
    "signing-certificate": ("signing", EllipticCurvePublicKey),
    "sealing-certificate": ("sealing", X25519PublicKey),
    "submit-certificate": ("submit", Ed25519PublicKey),
}
KEY_FILES = [f"{name}.pem" for name, _ in ROLES.values()]

PublicPoint = Annotated[str, msgspec.Meta(pattern=r"\A(?:0[23][0-9a-f]{64})?\Z")]
PublicKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
PublicKeyOrNone = Annotated[str, msgspec.Meta(pattern=r"\A(?:[0-9a-f]{64})?\Z")]


class CertificateRequest(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A request to the certificate authority. Keys are hexadecimal; all but `key` may be empty.

    Attributes:
        key: Public Ed25519 key, whose private key signs the request.
        tls: Public P-256 key for TLS.
        signing: Public P-256 key for signing files.
        sealing: Public X25519 key for file encryption.
        submit: Public Ed25519 key for issuing job certificates.
        hosts: Host names and IP addresses of a server.
        tokens: Whether the holder may sign tokens.
    """

    kind: Literal["person", "service", "node"]
    name: Annotated[str, msgspec.Meta(max_length=64)]
    key: PublicKey
    tls: PublicPoint = ""
    signing: PublicPoint = ""
    sealing: PublicKeyOrNone = ""
    submit: PublicKeyOrNone = ""
    hosts: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=253)], ...],
        msgspec.Meta(max_length=MAX_HOSTS),
    ] = ()
    tokens: bool = False

    def public(self) -> dict[str, Key]:
        """Return the public keys by type of certificate. Raises ValueError for an invalid key."""
        given = {role: (kind, getattr(self, name)) for role, (name, kind) in ROLES.items()}
        return {role: public_key(kind, text) for role, (kind, text) in given.items() if text}


class NewKeys(dict[str, PrivateKey]):
    """The newly generated private keys of a person, service, node or job, by key name.

    The key named "key" signs and authenticates. "tls" and "signing" are for programs that do not
    support Ed25519. "sealing" decrypts files, and "submit" issues job certificates.
    """

    @classmethod
    def generate(cls, kind: str, *, submits: bool = False) -> NewKeys:
        """Generate the keys for a `kind` of identity: "person", "service", "node" or "job"."""
        keys = cls(key=Ed25519PrivateKey.generate())
        if kind != "job":
            keys["tls"] = generate_private_key(SECP256R1())
        if kind != "node":
            keys["signing"] = generate_private_key(SECP256R1())
            keys["sealing"] = X25519PrivateKey.generate()
        if submits:
            keys["submit"] = Ed25519PrivateKey.generate()
        return keys

    def save(self, folder: Path, passphrase: bytes | None) -> None:
        """Write the keys to a folder that has none yet (see `check_empty`)."""
        keystore.make_folder(folder)
        for name, key in self.items():
            keystore.write_private(folder / f"{name}.pem", keystore.dump_key(key, passphrase))

    def request(
        self, kind: str, name: str, *, hosts: tuple[str, ...] = (), tokens: bool = False
    ) -> str:
        """Return the signed certificate request for these keys; see `CertificateRequest`."""
        asked = {"kind": kind, "name": name, "hosts": hosts, "tokens": tokens}
        asked |= {key_name: public_hex(key.public_key()) for key_name, key in self.items()}
        content = msgspec.json.encode(decode_tree(asked, CertificateRequest))
        key = self["key"]
        assert isinstance(key, Ed25519PrivateKey)
        return jws.sign(TYPE, content, key)

    def __repr__(self) -> str:
        return f"NewKeys of {', '.join(self)}"


@dataclass(frozen=True)
class Enrolment:
    """New keys together with their certificate request.

    Attributes:
        passphrase: Passphrase that encrypts the keys; None stores them unencrypted.
        lifetime: Validity of the certificates; None selects the default for each kind.
        replaces: Whether the new certificates replace valid ones.
    """

    keys: NewKeys
    request: CertificateRequest
    passphrase: bytes | None = field(repr=False)
    lifetime: timedelta | None = None
    replaces: bool = False


def read_request(content: bytes, where: str) -> CertificateRequest:
    """Parse a certificate request. Raises SecurityError unless the requested key has signed it."""
    message = jws.parse(content.strip(), TYPE, Path(where))
    try:
        request = decode_json(message.payload, CertificateRequest)
        key = request.public()["certificate"]
    except (ValueError, RecursionError) as error:
        raise jws.malformed(message.where) from error
    assert isinstance(key, Ed25519PublicKey)
    message.verify(key)
    return request


def public_hex(key: Key) -> str:
    """Encode a public key in hexadecimal."""
    if isinstance(key, EllipticCurvePublicKey):
        return key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint).hex()
    return key.public_bytes_raw().hex()


def public_key(kind: type[Key], text: str) -> Key:
    """Decode a hexadecimal public key. Raises ValueError if it is not of type `kind`."""
    content = bytes.fromhex(text)
    if issubclass(kind, EllipticCurvePublicKey):
        return EllipticCurvePublicKey.from_encoded_point(SECP256R1(), content)
    return kind.from_public_bytes(content)
