"""Verifies signatures against trusted public keys and root certificates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from mpidl.base.files import reading
from mpidl.errors import SecurityError
from mpidl.security.identity.identity import SiteTrust
from mpidl.security.identity.validation import check_chain, refuse
from mpidl.security.signing.envelope import Envelope, encode_for_signing, invalid_signature
from mpidl.security.signing.signer import PublicKey, is_signature, is_supported, key_hint

SITE = "site"  # entry of security.trusted that stands for the site's root
MAX_BYTES = 1 << 20  # of a file with keys, certificates or revocations
_ASK = "ask whoever signed for their public key or root, and add it to security.trusted"
# Critical extensions that a path check understands; others are refused (RFC 5280, 4.2)
_KNOWN = (x509.BasicConstraints, x509.KeyUsage, x509.ExtendedKeyUsage, x509.SubjectAlternativeName)


@dataclass(frozen=True)
class Signatory:
    """The verified signer of an envelope.

    Attributes:
        name: The name in the signer's certificate, or else the first digits of the key's
            fingerprint.
        fingerprint: Hexadecimal SHA-256 of the certificate or of the key's PEM text.
    """

    name: str
    fingerprint: str


@dataclass(frozen=True)
class TrustedSigners:
    """The trusted public keys and root certificates.

    Attributes:
        keys: Public keys, indexed by `key_hint`.
        roots: Root certificates of external certificate authorities.
        revoked: (issuer, serial number) of the certificates that those authorities have revoked.
        site: The site's root and revocation list, if the site is trusted.
    """

    keys: dict[str, PublicKey] = field(default_factory=dict)
    roots: tuple[x509.Certificate, ...] = ()
    revoked: frozenset[tuple[x509.Name, int]] = frozenset()
    site: SiteTrust | None = None

    @staticmethod
    def load(paths: Sequence[Path | str]) -> TrustedSigners:
        """Read PEM files with public keys, root certificates and revocation lists.

        Args:
            paths: The files. The entry `SITE` trusts every member of the site who may sign.

        Raises:
            SecurityError: A file has no usable content, or no root has signed a revocation list.
        """
        keys: dict[str, PublicKey] = {}
        roots: list[x509.Certificate] = []
        lists: list[tuple[Path, x509.CertificateRevocationList]] = []
        site = SiteTrust.load() if SITE in map(str, paths) else None
        for path in (Path(item) for item in paths if str(item) != SITE):
            with reading(path), open(path, "rb") as file:
                raw = file.read(MAX_BYTES)
            try:
                if b"BEGIN PUBLIC KEY" in raw:
                    key = load_pem_public_key(raw)
                    if not is_supported(key):
                        raise ValueError("unsupported kind of key")
                    assert isinstance(key, PublicKey)
                    keys[key_hint(key)] = key
                elif b"BEGIN X509 CRL" in raw:
                    lists.append((path, x509.load_pem_x509_crl(raw)))
                else:
                    roots += x509.load_pem_x509_certificates(raw)
            except (ValueError, UnsupportedAlgorithm) as error:
                raise SecurityError(
                    "holds no public key, certificate or revocation list that can be used",
                    file=path,
                    remedy="name PEM files: keys of EC (P-256, P-384, P-521) or Ed25519",
                ) from error
        revoked = [entry for path, crl in lists for entry in _revoked(path, crl, roots)]
        return TrustedSigners(keys, tuple(roots), frozenset(revoked), site)

    def verify(
        self, envelope: Envelope, payload_type: str, where: str, *, at: datetime | None = None
    ) -> Signatory:
        """Verify an envelope and return its signer.

        Args:
            payload_type: The media type that the payload must have.
            at: Time at which the certificates must be valid. The default is the start of the
                validity period of the signer's certificate, as in model-signing, because a
                signature has no trusted timestamp.

        Raises:
            SecurityError: The signature is invalid or untrusted, or the payload has another type.
        """
        if envelope.payload_type != payload_type:
            raise invalid_signature("is a signature of something else: wrong payload type", where)
        if envelope.chain:
            key, signatory = self._key_of_chain(envelope.chain, where, at)
        else:
            public_key = self.keys.get(envelope.hint)
            if public_key is None:
                raise SecurityError(
                    "is signed with a key that is not trusted", file=where, remedy=_ASK
                )
            key, signatory = public_key, _named_by_key(envelope.hint)
        message = encode_for_signing(envelope.payload, envelope.payload_type)
        if not is_signature(key, envelope.signature, message):
            raise invalid_signature("its signature is wrong", where)
        return signatory

    def _key_of_chain(
        self, encoded: tuple[bytes, ...], where: str, at: datetime | None
    ) -> tuple[PublicKey, Signatory]:
        try:
            chain = [x509.load_der_x509_certificate(der) for der in encoded]
            key = chain[0].public_key()
            at = at or chain[0].not_valid_before_utc
            if self.site is not None and chain[-1].issuer == self.site.root.subject:
                return self._key_of_member(chain, at)
            if isinstance(key, PublicKey) and (hint := key_hint(key)) in self.keys:
                return self.keys[hint], _named_by_key(hint)
            self._check_foreign(chain, at)
            names = chain[0].subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
            name = str(names[0].value) if names else chain[0].subject.rfc4514_string()
        except SecurityError as error:
            raise error.replace(where=f"{where}: {error.where}", file=where) from error
        except Exception as error:  # cryptography raises many types for untrusted certificates
            raise invalid_signature("its certificates are malformed", where) from error
        if not is_supported(key):
            raise invalid_signature("this kind of key is not supported", where)
        assert isinstance(key, PublicKey)
        return key, Signatory(name, chain[0].fingerprint(hashes.SHA256()).hex())

    def _key_of_member(
        self, chain: list[x509.Certificate], at: datetime
    ) -> tuple[PublicKey, Signatory]:
        """Validate the chain of a member of the site, and return its key and signer."""
        assert self.site is not None
        if chain[-1] in self.site.roots and len(chain) > 1:
            chain = chain[:-1]  # model-signing puts it there
        subject = self.site.verify(chain, "sign", at)
        key = chain[0].public_key()
        assert isinstance(key, PublicKey)  # ensured by `verify`
        return key, Signatory(str(subject), chain[0].fingerprint(hashes.SHA256()).hex())

    def _check_foreign(self, chain: list[x509.Certificate], at: datetime) -> None:
        """Validate a chain, leaf first, against the external roots.

        Every certificate must be on the path, since nothing would authenticate an extra one. A root
        at the end of the chain is therefore accepted only if it is identical to a trusted root.
        """
        if chain[-1] in self.roots and len(chain) > 1:
            chain = chain[:-1]
        root = next(
            (certificate for certificate in self.roots if _issued(chain[-1], certificate)), None
        )
        if root is None:
            raise refuse("does not lead to a root that is trusted", chain[-1], _ASK)
        try:
            check_chain(chain, root, at, _inspect)
        except SecurityError as error:
            raise error.replace(remedy=_ASK) from error
        for certificate in chain:
            if (certificate.issuer, certificate.serial_number) in self.revoked:
                raise refuse("was revoked", certificate, _ASK)
        if not _usage(chain[0]).digital_signature:
            raise refuse("is not valid for signing", chain[0], _ASK)


def _inspect(certificate: x509.Certificate, issuer: x509.Certificate, depth: int) -> None:
    """Check that `issuer`, an external certificate authority, has validly issued `certificate`."""
    if not _issued(certificate, issuer):
        raise refuse("does not lead to a root that is trusted", certificate)
    limits = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value
    if not limits.ca or not _usage(issuer).key_cert_sign:
        raise refuse("is not an authority's certificate", issuer)
    for checked in (certificate, issuer):
        if any(each.critical and not isinstance(each.value, _KNOWN) for each in checked.extensions):
            raise refuse("has critical extensions that are not known to mpidl", checked)


def _usage(certificate: x509.Certificate) -> x509.KeyUsage:
    return certificate.extensions.get_extension_for_class(x509.KeyUsage).value


def _named_by_key(hint: str) -> Signatory:
    return Signatory(f"key {hint[:16]}", hint)


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _revoked(
    path: Path, crl: x509.CertificateRevocationList, roots: list[x509.Certificate]
) -> list[tuple[x509.Name, int]]:
    """Return the entries of a revocation list, which one of `roots` must have signed."""
    issuers = [root for root in roots if root.subject == crl.issuer]
    if not any(crl.is_signature_valid(root.public_key()) for root in issuers):  # type: ignore[arg-type]
        raise SecurityError(
            "no trusted root has signed this revocation list",
            file=path,
            remedy="name the root's certificate before the list, or get the list again",
        )
    return [(crl.issuer, entry.serial_number) for entry in crl]
