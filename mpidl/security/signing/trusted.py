"""Whom signatures are accepted from: public keys, and roots of certificates."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from mpidl.errors import SecurityError
from mpidl.files import reading
from mpidl.security.identity.identity import SiteTrust
from mpidl.security.identity.validation import check_chain, refuse
from mpidl.security.signing.envelope import AGAIN, Envelope, encode_for_signing
from mpidl.security.signing.signer import PublicKey, is_signature, is_supported, key_hint

SITE = "site"  # in place of a file
MOST_BYTES = 1 << 20  # of a file with keys, certificates or revocations
_ASK = "ask whoever signed for their public key or root, and add it to security.trusted"
# Critical extensions that a path check understands; others are refused (RFC 5280, 4.2)
_KNOWN = (x509.BasicConstraints, x509.KeyUsage, x509.ExtendedKeyUsage, x509.SubjectAlternativeName)


@dataclass(frozen=True)
class Signatory:
    """Who has signed.

    Attributes:
        name: The common name in the certificate, or the first digits of the key's hint.
        fingerprint: SHA-256 of the certificate or of the key's PEM text, in hexadecimal.
    """

    name: str
    fingerprint: str


@dataclass(frozen=True)
class TrustedSigners:
    """Keys and roots that are believed.

    Attributes:
        keys: Public keys by their hint (`key_hint`).
        roots: Root certificates of other authorities than the site's.
        revoked: (issuer, serial number) of certificates that their issuers have withdrawn.
        site: The site's own root and its list of revoked certificates.
    """

    keys: dict[str, PublicKey] = field(default_factory=dict)
    roots: tuple[x509.Certificate, ...] = ()
    revoked: frozenset[tuple[x509.Name, int]] = frozenset()
    site: SiteTrust | None = None

    @staticmethod
    def load(paths: Sequence[Path | str]) -> TrustedSigners:
        """From PEM files of public keys, of other roots, and of their revocation lists.

        Args:
            paths: The files; the word `SITE` stands for everybody in the site who may sign.

        Raises:
            SecurityError: One holds neither, or a revocation list is not signed by a root.
            DataError: One cannot be read.
        """
        keys: dict[str, PublicKey] = {}
        roots: list[x509.Certificate] = []
        lists: list[tuple[Path, x509.CertificateRevocationList]] = []
        site = SiteTrust.load() if SITE in map(str, paths) else None
        for path in (Path(one) for one in paths if str(one) != SITE):
            with reading(path), open(path, "rb") as file:
                raw = file.read(MOST_BYTES)
            try:
                if b"BEGIN PUBLIC KEY" in raw:
                    key = load_pem_public_key(raw)
                    if not is_supported(key):
                        raise ValueError("kind of key")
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
        """Refuse an envelope unless somebody who is trusted has signed it as what it is used for.

        Args:
            payload_type: The only one that is accepted.
            at: When the certificates have to be valid; None: at the first moment of the signer's
                own, as in model-signing, since nothing tells the time of a signature.

        Raises:
            SecurityError: Nobody who is trusted has, or it is of another type.
        """
        if envelope.payload_type != payload_type:
            raise SecurityError("is a signature of something else", file=where, remedy=AGAIN)
        if envelope.chain:
            key, signatory = self._key_of_chain(envelope.chain, where, at)
        else:
            found = self.keys.get(envelope.hint)
            if found is None:
                raise SecurityError(
                    "is signed with a key that is not trusted", file=where, remedy=_ASK
                )
            key, signatory = found, _named_by_key(envelope.hint)
        message = encode_for_signing(envelope.payload, envelope.payload_type)
        if not is_signature(key, envelope.signature, message):
            raise SecurityError("its signature is wrong", file=where, remedy=AGAIN)
        return signatory

    def _key_of_chain(
        self, encoded: tuple[bytes, ...], where: str, at: datetime | None
    ) -> tuple[PublicKey, Signatory]:
        try:
            chain = [x509.load_der_x509_certificate(one) for one in encoded]
            key = chain[0].public_key()
            at = at or chain[0].not_valid_before_utc
            if self.site is not None and _names_site(chain, self.site.root):
                return self._key_of_member(chain, at)
            if isinstance(key, PublicKey) and (hint := key_hint(key)) in self.keys:
                return self.keys[hint], _named_by_key(hint)
            self._check_foreign(chain, at)
            names = chain[0].subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
            name = str(names[0].value) if names else chain[0].subject.rfc4514_string()
        except SecurityError as error:
            raise error.replace(where=f"{where}: {error.where}", file=where) from error
        except Exception as error:  # the library has a dozen for certificates of strangers
            raise SecurityError("its certificates are malformed", file=where, remedy=AGAIN) from (
                error
            )
        if not is_supported(key):
            raise SecurityError("this kind of key does not sign here", file=where, remedy=AGAIN)
        assert isinstance(key, PublicKey)
        return key, Signatory(name, chain[0].fingerprint(hashes.SHA256()).hex())

    def _key_of_member(
        self, chain: list[x509.Certificate], at: datetime
    ) -> tuple[PublicKey, Signatory]:
        """As `_key_of_chain`, of somebody in the site."""
        assert self.site is not None
        if chain[-1] in self.site.roots and len(chain) > 1:
            chain = chain[:-1]  # model-signing puts it there
        subject = self.site.verify(chain, "sign", at)
        key = chain[0].public_key()
        assert isinstance(key, PublicKey)  # `verify` knows no other one that signs
        return key, Signatory(str(subject), chain[0].fingerprint(hashes.SHA256()).hex())

    def _check_foreign(self, chain: list[x509.Certificate], at: datetime) -> None:
        """Refuse a chain, leaf first, that does not lead to the root of another authority.

        Every certificate in it has to be part of the way: others would be covered by nothing. So
        a root at its end is accepted if it is one of ours, bit for bit.
        """
        if chain[-1] in self.roots and len(chain) > 1:
            chain = chain[:-1]
        root = next((one for one in self.roots if _issued(chain[-1], one)), None)
        if root is None:
            raise refuse("does not lead to a root that is trusted", chain[-1], _ASK)
        try:
            check_chain(chain, root, at, _inspect)
        except SecurityError as error:
            raise error.replace(remedy=_ASK) from error
        for one in chain:
            if (one.issuer, one.serial_number) in self.revoked:
                raise refuse("was revoked", one, _ASK)
        if not _usage(chain[0]).digital_signature:
            raise refuse("is not one for signing", chain[0], _ASK)


def _inspect(certificate: x509.Certificate, issuer: x509.Certificate, depth: int) -> None:
    """What `check_chain` asks of certificates of other authorities."""
    if not _issued(certificate, issuer):
        raise refuse("does not lead to a root that is trusted", certificate)
    limits = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value
    if not limits.ca or not _usage(issuer).key_cert_sign:
        raise refuse("is not that of an authority", issuer)
    for one in (certificate, issuer):
        if any(each.critical and not isinstance(each.value, _KNOWN) for each in one.extensions):
            raise refuse("has critical extensions that are not known here", one)


def _usage(certificate: x509.Certificate) -> x509.KeyUsage:
    return certificate.extensions.get_extension_for_class(x509.KeyUsage).value


def _named_by_key(hint: str) -> Signatory:
    return Signatory(f"key {hint[:16]}", hint)


def _names_site(chain: list[x509.Certificate], root: x509.Certificate) -> bool:
    """Whether a chain says to lead to the site's root; whether it does is another question."""
    return chain[-1].issuer == root.subject


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _revoked(
    path: Path, crl: x509.CertificateRevocationList, roots: list[x509.Certificate]
) -> list[tuple[x509.Name, int]]:
    """The entries of a list that one of the roots has signed."""
    issuers = [one for one in roots if one.subject == crl.issuer]
    if not any(crl.is_signature_valid(one.public_key()) for one in issuers):  # type: ignore[arg-type]
        raise SecurityError(
            "no trusted root has signed this revocation list",
            file=path,
            remedy="name the root's certificate before it, or get the list again",
        )
    return [(crl.issuer, entry.serial_number) for entry in crl]
