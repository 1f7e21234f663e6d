"""Signed envelopes: DSSE in a Sigstore bundle (v0.3), as read and written by model-signing.

The signature covers the payload's pre-authentication encoding, which includes the payload type
(github.com/secure-systems-lab/dsse, protocol.md). Every field outside the signature is validated or
rejected, so no part of a bundle can change unnoticed.
"""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from mpidl.base.files.decoding import decode_json
from mpidl.errors import SecurityError

MEDIA_TYPE: Final = "application/vnd.dev.sigstore.bundle.v0.3+json"
IN_TOTO = "application/vnd.in-toto+json"
MAX_BYTES = 64 << 20  # enough for a bundle that covers 300,000 files
MAX_CERTIFICATES = 8
AGAIN = "get the signature again from whoever signed, or have it signed again (mpidl sign)"


class _Struct(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Base of the parts of a bundle."""


class _PublicKey(_Struct, frozen=True):
    hint: Annotated[str, Meta(max_length=128)]


class _Certificate(_Struct, frozen=True):
    rawBytes: Annotated[str, Meta(max_length=1 << 15)]


class _Chain(_Struct, frozen=True):
    certificates: Annotated[
        tuple[_Certificate, ...], Meta(min_length=1, max_length=MAX_CERTIFICATES)
    ]


class _Material(_Struct, frozen=True):
    publicKey: _PublicKey | None = None
    x509CertificateChain: _Chain | None = None
    tlogEntries: Annotated[list[Any], Meta(max_length=0)] | None = None


class _Signature(_Struct, frozen=True):
    sig: Annotated[str, Meta(max_length=4096)]
    keyid: Literal[""] | None = None


class _Dsse(_Struct, frozen=True):
    payload: str
    payloadType: Annotated[str, Meta(max_length=200)]
    signatures: Annotated[tuple[_Signature, ...], Meta(min_length=1, max_length=1)]


class _Bundle(_Struct, frozen=True):
    mediaType: Literal["application/vnd.dev.sigstore.bundle.v0.3+json"]
    verificationMaterial: _Material
    dsseEnvelope: _Dsse


@dataclass(frozen=True)
class Envelope:
    """A signed payload and its claimed signer.

    Attributes:
        payload_type: Media type of the payload.
        signature: Signature over the result of `encode_for_signing`.
        hint: Identifies the signer's public key by the hexadecimal SHA-256 of its PEM text; empty
            if `chain` identifies the signer.
        chain: The signer's DER certificates, leaf first; empty if `hint` identifies the signer.
    """

    payload: bytes
    payload_type: str
    signature: bytes
    hint: str = ""
    chain: tuple[bytes, ...] = ()

    def encode(self) -> bytes:
        """Serialize the envelope as a Sigstore bundle: one line of JSON, without a newline."""
        certificates = tuple(_Certificate(_to_base64(der)) for der in self.chain)
        key, chain = (None, _Chain(certificates)) if certificates else (_PublicKey(self.hint), None)
        signature = _Signature(_to_base64(self.signature), "")
        dsse = _Dsse(_to_base64(self.payload), self.payload_type, (signature,))
        return msgspec.json.encode(_Bundle(MEDIA_TYPE, _Material(key, chain, []), dsse))

    @staticmethod
    def decode(raw: bytes, where: str) -> Envelope:
        """Parse an untrusted bundle without verifying its signature.

        Raises:
            SecurityError: The bundle is malformed or has unexpected fields.
        """
        if len(raw) > MAX_BYTES:
            raise invalid_signature(f"has more than {MAX_BYTES >> 20} MiB", where)
        try:
            json.loads(raw, object_pairs_hook=_reject_duplicates)
            bundle = decode_json(raw, _Bundle)
            material, dsse = bundle.verificationMaterial, bundle.dsseEnvelope
            key, chain = material.publicKey, material.x509CertificateChain
            if (key is None) == (chain is None):
                raise ValueError("expected exactly one of publicKey and x509CertificateChain")
            return Envelope(
                _from_base64(dsse.payload),
                dsse.payloadType,
                _from_base64(dsse.signatures[0].sig),
                key.hint if key else "",
                tuple(_from_base64(certificate.rawBytes) for certificate in chain.certificates)
                if chain
                else (),
            )
        except (ValueError, RecursionError) as error:  # msgspec's errors are ValueErrors
            raise invalid_signature("is not a Sigstore v0.3 signature bundle", where) from error


def encode_for_signing(payload: bytes, payload_type: str) -> bytes:
    """Return the DSSE v1 pre-authentication encoding (PAE)."""
    kind = payload_type.encode()
    return b"DSSEv1 %d %s %d %s" % (len(kind), kind, len(payload), payload)


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> None:
    """Reject duplicate JSON keys, because parsers disagree on which value wins."""
    if len({name for name, _ in pairs}) < len(pairs):
        raise ValueError("a JSON key occurs twice")


def _to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")


def _from_base64(text: str) -> bytes:
    """Decode base64. Raises ValueError unless the encoding is canonical."""
    data = base64.b64decode(text, validate=True)
    if _to_base64(data) != text:
        raise ValueError("base64 that is not canonical")
    return data


def invalid_signature(what: str, where: str) -> SecurityError:
    """Return the error for the signature file `where`, which has the problem `what`."""
    return SecurityError(what, file=where, remedy=AGAIN)
