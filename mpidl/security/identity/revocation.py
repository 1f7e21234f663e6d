"""The site's certificate revocation list (CRL; RFC 5280, section 5), with rollback protection.

A CRL is signed, numbered and expires. Verifiers remember the highest number they have seen
(`Seen`), and reject both older and expired lists.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtensionOID

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, ExpiredError, SecurityError
from mpidl.security.identity.certificates import MALFORMED, SKEW, signed_der
from mpidl.security.identity.keystore import locked_folder, make_folder, read_public, write_private

MAX_BYTES = 4 << 20
MAX_STATE = 1 << 16
REFRESH = "have the site's authority sign a new list ('mpidl keys revoke'), and fetch it"


@dataclass(frozen=True)
class Revocations:
    """A CRL whose signature has been verified.

    Attributes:
        number: Sequence number, which increases with each CRL.
        made: Time of signing.
        until: Time by which the next CRL must be published.
        serials: Revoked serial numbers. Serials are random, so the list can also hold job
            certificates, which the root does not issue itself.
    """

    number: int
    made: datetime
    until: datetime
    serials: frozenset[int]

    def check(self, chain: tuple[x509.Certificate, ...], at: datetime) -> None:
        """Raise SecurityError if a certificate is revoked, or if the CRL is not current at `at`."""
        if at > self.until + SKEW:
            raise SecurityError(
                f"the list of revoked certificates is stale: it expired at {self.until:%F %T} UTC",
                where=f"list number {self.number}",
                remedy=REFRESH,
            )
        if at < self.made - SKEW:
            raise SecurityError(
                f"the list of revoked certificates is from the future: {self.made:%F %T} UTC",
                where=f"list number {self.number}",
                remedy="correct the clock of this machine",
            )
        for certificate in chain:
            if certificate.serial_number in self.serials:
                raise ExpiredError(
                    "was revoked",
                    where=f"certificate {certificate.serial_number:040x}",
                    remedy="ask the site's authority for the reason and for a new certificate",
                )


def make_list(
    root: x509.Certificate,
    key: Ed25519PrivateKey,
    number: int,
    revoked: Mapping[int, datetime],
    lifetime: timedelta,
) -> bytes:
    """Sign a CRL with the root's key and return it as PEM.

    Args:
        number: Sequence number, higher than the numbers of all earlier CRLs.
        revoked: Serial number -> time of revocation.
        lifetime: Validity of the CRL from now.
    """
    now = datetime.now(UTC).replace(microsecond=0)
    identifier = root.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    above = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(root.subject)
        .last_update(now)
        .next_update(now + lifetime)
        .add_extension(x509.CRLNumber(number), False)
        .add_extension(above, False)
    )
    for serial, since in sorted(revoked.items()):
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(since)
        builder = builder.add_revoked_certificate(entry.build())
    return builder.sign(key, None).public_bytes(Encoding.PEM)


def load_list(content: bytes, root: x509.Certificate, where: str) -> Revocations:
    """Parse and verify a CRL. Raises SecurityError if it is malformed or not signed by `root`."""
    try:
        crl = x509.load_pem_x509_crl(content)
        whole = crl.public_bytes(Encoding.PEM) == content
        canonical = signed_der(crl.tbs_certlist_bytes, crl.signature)
        signed = crl.public_bytes(Encoding.DER) == canonical and _is_signed_by(crl, root)
        extensions = {each.oid: each.value for each in crl.extensions}
        plain = set(extensions) == {
            ExtensionOID.CRL_NUMBER,
            ExtensionOID.AUTHORITY_KEY_IDENTIFIER,
        }
        number = extensions[ExtensionOID.CRL_NUMBER]
        until = crl.next_update_utc
        # An entry extension could weaken a revocation, so such entries invalidate the list
        serials = frozenset(each.serial_number for each in crl if not len(each.extensions))
    except (*MALFORMED, KeyError) as error:
        raise _invalid_list(where) from error
    if not (whole and signed and plain and until) or len(serials) != len(crl):
        raise _invalid_list(where)
    assert isinstance(number, x509.CRLNumber)
    return Revocations(number.crl_number, crl.last_update_utc, until, serials)


def _is_signed_by(crl: x509.CertificateRevocationList, root: x509.Certificate) -> bool:
    key = root.public_key()
    return (
        crl.issuer == root.subject
        and isinstance(key, Ed25519PublicKey)
        and crl.is_signature_valid(key)
    )


def _invalid_list(where: str) -> SecurityError:
    return SecurityError(
        "is not a certificate revocation list signed by this site, or was changed",
        file=where,
        remedy=REFRESH,
    )


class Seen:
    """Rollback protection: stores the highest version of the CRL and the policy seen so far.

    Args:
        file: The private state file, which must be stored apart from the files it protects.
        root: Fingerprint of the root that the numbers belong to.
    """

    def __init__(self, file: Path, root: str) -> None:
        self.file = file
        self.root = root

    def check(self, what: str, number: int, where: str) -> None:
        """Reject a file whose version is older than the newest version seen; store a newer version.

        Args:
            what: The versioned item: "revoked" (the revocation list), "policy", or "roots after it"
                (the number of known successors of the root certificate).
            number: The number in a file whose signature has been verified.

        Raises:
            SecurityError: The file was rolled back, or the number cannot be stored.
        """
        key = f"{what}:{self.root}"
        highest = self._read().get(key, 0)
        if number < highest:
            raise SecurityError(
                f"was rolled back: it has number {number}, but the later number "
                f"{highest} was seen before",
                file=where,
                remedy="find out who put the old file there, and fetch the newest one",
            )
        if number > highest:
            self._store(key, number)

    def _read(self) -> dict[str, int]:
        if not self.file.exists():
            return {}
        content = read_public(self.file, MAX_STATE)
        try:
            return decode_json(content, dict[str, Annotated[int, msgspec.Meta(ge=0)]])
        except UNDECODABLE as error:
            raise SecurityError(
                "the rollback protection state is damaged",
                file=self.file,
                remedy="find out who changed it; then remove it to start again",
            ) from error

    def _store(self, key: str, number: int) -> None:
        """Store a number under a file lock, because other processes may do so concurrently."""
        try:
            make_folder(self.file.parent)
            with locked_folder(self.file.parent):
                known = self._read()
                known[key] = max(number, known.get(key, 0))
                write_private(self.file, msgspec.json.encode(known))
        except OSError as error:
            raise SecurityError(
                "the rollback protection state cannot be written",
                file=self.file,
                remedy="set MPIDL_KEYS to a writable folder, or run 'mpidl keys show' once on a "
                "machine that can write this file",
            ) from error
