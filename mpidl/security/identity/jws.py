"""Signed messages: compact JSON Web Signatures (RFC 7515) with Ed25519 (RFC 8037), using PyJWT.

This module narrows what PyJWT accepts. The algorithm is fixed, each use has its own signed `typ`,
unknown header fields are rejected, and a message has a size limit and one valid encoding. The
caller supplies the key; certificates in `x5c` are trusted only after `SiteTrust.verify`.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding

from mpidl.base.extras import load_extra
from mpidl.base.files.decoding import decode_tree
from mpidl.errors import SecurityError
from mpidl.security.identity.certificates import MALFORMED, MAX_CERTIFICATES

MAX_BYTES = 16 << 10
REMEDY = "ask its sender for a new one"
ACTIVITY = "signing or verifying a token, policy or certificate request"
_Encoded = Annotated[str, msgspec.Meta(max_length=8192)]


class SignatureHeader(msgspec.Struct, forbid_unknown_fields=True):
    """The protected header. `x5c` is the signer's certificate chain, leaf first, as base64 DER."""

    alg: Literal["EdDSA"]
    typ: Annotated[str, msgspec.Meta(max_length=64)]
    x5c: Annotated[list[_Encoded], msgspec.Meta(max_length=MAX_CERTIFICATES)] = []


@dataclass(frozen=True)
class Message:
    """A parsed message whose signature is not yet verified. `where` names it in errors."""

    header: SignatureHeader
    payload: bytes
    encoded: bytes
    where: str | Path

    def verify(self, key: Ed25519PublicKey) -> bytes:
        """Return the payload, or raise SecurityError if the signature does not match `key`."""
        jwt = load_extra("jwt", ACTIVITY)
        try:
            jwt.api_jws.decode(self.encoded, key, algorithms=["EdDSA"])
        except jwt.PyJWTError as error:
            raise malformed(self.where) from error
        return self.payload

    def chain(self) -> tuple[x509.Certificate, ...]:
        """Return the header's certificates, unvalidated. Raises SecurityError if malformed."""
        try:
            encoded = [base64.b64decode(text, validate=True) for text in self.header.x5c]
            return tuple(map(x509.load_der_x509_certificate, encoded))
        except MALFORMED as error:
            raise malformed(self.where) from error


def malformed(where: str | Path) -> SecurityError:
    """Return the error for an invalid signed message. It is the same whichever check failed."""
    file = where if isinstance(where, Path) else ""
    return SecurityError(
        "is malformed, or its signature is wrong", where=str(where), file=file, remedy=REMEDY
    )


def sign(
    kind: str, payload: bytes, key: Ed25519PrivateKey, chain: Sequence[x509.Certificate] = ()
) -> str:
    """Sign `payload` as a message of type `kind`, and embed the signer's `chain` if it is given."""
    x5c = [base64.b64encode(item.public_bytes(Encoding.DER)).decode() for item in chain]
    header = {"typ": kind, "x5c": x5c} if x5c else {"typ": kind}
    return str(load_extra("jwt", ACTIVITY).api_jws.encode(payload, key, "EdDSA", header))


def parse(text: str | bytes, kind: str, where: str | Path) -> Message:
    """Parse an untrusted message without verifying its signature.

    Raises:
        SecurityError: The message is malformed, too large, or not of type `kind`.
    """
    jwt = load_extra("jwt", ACTIVITY)
    raw = text.encode("utf-8", "replace") if isinstance(text, str) else text
    # PyJWT rejects non-canonical base64url but allows padding, which would be a second encoding
    if len(raw) > MAX_BYTES or b"=" in raw:
        raise malformed(where)
    try:
        parts = jwt.api_jws.decode_complete(raw, options={"verify_signature": False})
        header = decode_tree(parts["header"], SignatureHeader)
    except (jwt.PyJWTError, ValueError) as error:
        raise malformed(where) from error
    if header.typ != kind or len(parts["signature"]) != 64:
        raise malformed(where)
    return Message(header, parts["payload"], raw, where)
