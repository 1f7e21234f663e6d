"""New keys, and the request for their certificates: public keys, signed with one of the new keys.

A private key never leaves the machine that made it; an authority sees requests only.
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

from mpidl.security.identity import jws, keystore
from mpidl.security.identity.certificates import MOST_HOSTS, Key
from mpidl.security.identity.keystore import PrivateKey

TYPE = "mpidl-request+jwt"
MOST_REQUEST = 8 << 10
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
    """What a holder asks an authority for.

    Attributes:
        name: The holder's name.
        key: Public Ed25519 key in hexadecimal; it signs the request.
        tls: Public P-256 key, or empty.
        signing: Public P-256 key, or empty.
        sealing: Public X25519 key, or empty.
        submit: Public Ed25519 key that is to issue certificates of jobs, or empty.
        hosts: Names and addresses of a server.
        tokens: Whether it is to sign tokens.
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
        msgspec.Meta(max_length=MOST_HOSTS),
    ] = ()
    tokens: bool = False

    def public(self) -> dict[str, Key]:
        """The public keys: role of the certificate -> key.

        Raises:
            ValueError: One is no key.
        """
        given = {role: (kind, getattr(self, name)) for role, (name, kind) in ROLES.items()}
        return {role: public_key(kind, text) for role, (kind, text) in given.items() if text}


class NewKeys(dict[str, PrivateKey]):
    """New private keys of one holder: name (see `ROLES`) -> key.

    Each has one use: "key" signs and logs in; "tls" and "signing" are for programs that know no
    Ed25519; "sealing" opens what is sealed for the holder; "submit" issues certificates of jobs.
    """

    @classmethod
    def generate(cls, kind: str, *, submits: bool = False) -> NewKeys:
        """Make new keys, as many as that kind of holder needs."""
        made = cls(key=Ed25519PrivateKey.generate())
        if kind != "job":
            made["tls"] = generate_private_key(SECP256R1())
        if kind != "node":
            made["signing"] = generate_private_key(SECP256R1())
            made["sealing"] = X25519PrivateKey.generate()
        if submits:
            made["submit"] = Ed25519PrivateKey.generate()
        return made

    def save(self, folder: Path, passphrase: bytes | None) -> None:
        """Write them to their folder, which must hold none (`check_empty`).

        Raises:
            OSError: The file system refuses.
        """
        keystore.make_folder(folder)
        for name, key in self.items():
            keystore.write_private(folder / f"{name}.pem", keystore.dump_key(key, passphrase))

    def request(
        self, kind: str, name: str, *, hosts: tuple[str, ...] = (), tokens: bool = False
    ) -> str:
        """The signed request for their certificates.

        Args:
            kind: "person", "service" or "node".
            hosts: Names and addresses of a server.
            tokens: Whether the holder is to sign tokens.
        """
        asked = {"kind": kind, "name": name, "hosts": hosts, "tokens": tokens}
        asked |= {one: public_hex(key.public_key()) for one, key in self.items()}
        content = msgspec.json.encode(msgspec.convert(asked, CertificateRequest))
        key = self["key"]
        assert isinstance(key, Ed25519PrivateKey)
        return jws.sign(TYPE, content, key)

    def __repr__(self) -> str:
        return f"NewKeys of {', '.join(self)}"


@dataclass(frozen=True)
class Enrolment:
    """New keys, and what is asked for them.

    Attributes:
        passphrase: Encrypts the keys; None: they are not encrypted.
        lifetime: How long the certificates are valid; None: as usual for each kind.
        replaces: Whether they take the place of valid ones.
    """

    keys: NewKeys
    request: CertificateRequest
    passphrase: bytes | None = field(repr=False)
    lifetime: timedelta | None = None
    replaces: bool = False


def read_request(content: bytes, where: str) -> CertificateRequest:
    """A request, if it is signed with the key that it asks for.

    Raises:
        SecurityError: It is malformed, or signed with another key.
    """
    message = jws.parse(content.strip(), TYPE, Path(where))
    try:
        request = msgspec.json.decode(message.payload, type=CertificateRequest)
        key = request.public()["certificate"]
    except (ValueError, RecursionError) as error:
        raise jws.malformed(message.where) from error
    assert isinstance(key, Ed25519PublicKey)
    message.verify(key)
    return request


def public_hex(key: Key) -> str:
    """A public key in hexadecimal."""
    if isinstance(key, EllipticCurvePublicKey):
        return key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint).hex()
    return key.public_bytes_raw().hex()


def public_key(kind: type[Key], text: str) -> Key:
    """A public key from hexadecimal.

    Raises:
        ValueError: It is none of that kind.
    """
    content = bytes.fromhex(text)
    if issubclass(kind, EllipticCurvePublicKey):
        return EllipticCurvePublicKey.from_encoded_point(SECP256R1(), content)
    return kind.from_public_bytes(content)
