"""Loads an identity (`SiteIdentity`) and the site's trust anchors (`SiteTrust`).

Files in the folder of identities, `~/.config/mpidl/keys` or MPIDL_KEYS:

    NAME/certificate.pem           certificate chain of NAME, leaf first, without the root
    NAME/key.pem                   Ed25519: signs, logs in
    NAME/tls-certificate.pem       certificates of the key for TLS
    NAME/tls.pem                   ECDSA P-256: for TLS libraries without Ed25519 (gRPC)
    NAME/browser-certificate.pem   servers only: a chain for the TLS key that browsers accept
    NAME/signing-certificate.pem   certificates of the key for signatures
    NAME/signing.pem               ECDSA P-256: for verifiers without Ed25519 (model-signing)
    NAME/sealing-certificate.pem   certificates of the sealing key
    NAME/sealing.pem               X25519: decrypts files that are encrypted for NAME
    NAME/submit-certificate.pem    submitters only: issues job certificates
    NAME/submit.pem                its key
    NAME/retired/SERIAL.pem        old sealing keys, for files still encrypted for them
    .seen.json                     the highest CRL and policy numbers seen so far
    .authority/                    administrators only, see `mpidl.security.authority.authority`

Files in the site's folder, `~/.config/mpidl/site` or MPIDL_SITE:

    root.pem                       the site's root certificate
    revoked.crl                    its certificate revocation list (CRL)
    browser-root.pem               the root that people import into their browsers
    former-root.jws                the previous root, see `mpidl.security.authority.authority`
    policy.toml, policy.toml.sig   its policy
    certificates/NAME/             public copies of the certificates of NAME
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from mpidl.errors import SecurityError
from mpidl.security.identity import jws, keystore, revocation
from mpidl.security.identity.certificates import MALFORMED, MAX_BYTES, fingerprint, load_chain
from mpidl.security.identity.keystore import Chain, load_certificates, load_pair
from mpidl.security.identity.names import WORD, Kind, Purpose
from mpidl.security.identity.revocation import Revocations
from mpidl.security.identity.subject import Subject
from mpidl.security.identity.validation import check_path, check_root, holder, is_issued

FILE = "former-root.jws"
TYPE = "mpidl+former-root"


def load_former(
    folder: Path, root: x509.Certificate, revocations: Revocations
) -> x509.Certificate | None:
    """Return the site's previous root certificate, or None if there is none or it is revoked.

    Args:
        revocations: The CRL of the current root.

    Raises:
        SecurityError: The current root has not signed the file, or it belongs to another site.
    """
    path = folder / FILE
    if not path.exists():
        return None
    message = jws.parse(keystore.read_public(path, jws.MAX_BYTES), TYPE, path)
    key = root.public_key()
    assert isinstance(key, Ed25519PublicKey)  # ensured by `check_root`
    try:
        former = x509.load_der_x509_certificate(message.verify(key))
    except MALFORMED as error:
        raise jws.malformed(path) from error
    if check_root(former) != check_root(root):
        raise jws.malformed(path)
    return None if former.serial_number in revocations.serials else former


@dataclass(frozen=True)
class SiteIdentity:
    """The certificates and the signing key of a person, service, node or job.

    Attributes:
        chain: The certificate chain, leaf first, without the root.
        key: The private key of the leaf certificate.
        submitter: For a job, the person or service that submitted it; otherwise empty.
    """

    name: str
    kind: Kind
    chain: Chain
    key: Ed25519PrivateKey = field(repr=False)
    submitter: str = ""


@dataclass(frozen=True)
class SiteTrust:
    """The site's root certificate and certificate revocation list (CRL).

    Attributes:
        former: The previous root, while its certificates are still valid.
    """

    root: x509.Certificate
    revocations: revocation.Revocations
    former: x509.Certificate | None = None

    @classmethod
    def load(cls, folder: Path | None = None) -> SiteTrust:
        """Read the root and the CRL from the site's folder (by default MPIDL_SITE).

        Raises:
            SecurityError: A file is invalid or writable by others, or the CRL was rolled back.
        """
        folder = folder or keystore.site_folder()
        path = folder / "root.pem"
        if not path.exists():
            raise SecurityError(
                "the site's root certificate is missing, so no certificate can be verified",
                file=folder,
                remedy="fetch the site's folder from its authority, or set MPIDL_SITE",
            )
        chain = load_chain(keystore.read_public(path, MAX_BYTES), str(path))
        check_root(chain[0])
        crl = folder / "revoked.crl"
        content = keystore.read_public(crl, revocation.MAX_BYTES)
        revocations = revocation.load_list(content, chain[0], str(crl))
        trust = cls(chain[0], revocations, load_former(folder, chain[0], revocations))
        trust.seen.check("roots after it", 0, str(path))
        if trust.former is not None:
            trust.seen_of(trust.former).check("roots after it", 1, str(path))
        trust.seen.check("revoked", trust.revocations.number, str(crl))
        return trust

    @property
    def roots(self) -> tuple[x509.Certificate, ...]:
        """Return the root certificates that are currently trusted."""
        return (self.root,) if self.former is None else (self.root, self.former)

    def root_of(self, chain: Sequence[x509.Certificate]) -> x509.Certificate:
        """Return the site's previous root certificate if it issued `chain`, else the current."""
        if self.former is not None and chain and is_issued(chain[-1], self.former):
            return self.former
        return self.root

    @property
    def site(self) -> str:
        return holder(self.root).site

    @property
    def seen(self) -> revocation.Seen:
        """Return the rollback protection for the revocation list and policy of the current root."""
        return self.seen_of(self.root)

    @staticmethod
    def seen_of(root: x509.Certificate) -> revocation.Seen:
        """Return the highest version numbers of the CRL and the policy seen so far under `root`."""
        return revocation.Seen(keystore.keys_folder() / ".seen.json", fingerprint(root))

    def verify(
        self,
        chain: Sequence[x509.Certificate],
        purpose: Purpose,
        at: datetime | None = None,
        *,
        now: datetime | None = None,
    ) -> Subject:
        """Validate a certificate chain and return its subject.

        The caller must check that the peer has the private key of `chain[0]`.

        Args:
            chain: The chain, leaf first, without the root.
            purpose: The use for which the chain is presented.
            at: Timezone-aware time at which the certificates must be valid; by default now. A
                revoked certificate is rejected regardless of this time, because nothing proves that
                a signature was made before the revocation.
            now: The current time, used to check that the revocation list has not expired.

        Raises:
            SecurityError: The chain is invalid.
        """
        present = now or datetime.now(UTC)
        name = check_path(chain, self.root_of(chain), purpose, at or present)
        self.revocations.check(tuple(chain), present)
        serial, expires = f"{chain[0].serial_number:040x}", chain[0].not_valid_after_utc
        return Subject(name.site, name.kind, name.name, serial, expires, name.submitter)


def key_folder(name: str) -> Path:
    return keystore.keys_folder() / name


def named_folder(named: str) -> Path:
    """Return an identity's key folder. `named` is a path if it has a slash, and else a name."""
    folder = Path(named).expanduser()
    return folder if len(folder.parts) > 1 else key_folder(named)


def load_identity(folder: Path, passphrase: bytes | None = None) -> SiteIdentity:
    """Read an identity from its folder. Use `SiteTrust.verify` to validate its certificates.

    Args:
        passphrase: Passphrase of the key. If None and the key is encrypted, it is prompted for.

    Raises:
        SecurityError: The key is readable by others or does not match the certificate, or the
            passphrase is wrong.
    """
    certificates = folder / "certificate.pem"
    name = holder(load_certificates(certificates)[0])
    if passphrase is None:
        passphrase = keystore.passphrase_of(folder / "key.pem", str(name))
    key, chain = load_pair(folder / "key.pem", certificates, Ed25519PrivateKey, passphrase)
    return SiteIdentity(name.name, name.kind, chain, key, name.submitter)


def load_published(name: str, role: str = "sealing-certificate") -> tuple[x509.Certificate, ...]:
    """Return the published certificate chain of a member of the site, without validating it.

    Args:
        role: The type of certificate: "certificate" for authentication, or "sealing-certificate" to
            encrypt files for `name`.

    Raises:
        SecurityError: The chain is missing, names someone else, or is writable by others.
    """
    path = keystore.site_folder() / "certificates" / name / f"{role}.pem"
    if not WORD.fullmatch(name) or not path.exists():
        raise SecurityError(
            f"there is no {role} of {name[:80]!r} among the site's published certificates",
            file=keystore.site_folder(),
            remedy="correct the name, or fetch the site's certificates from its authority",
        )
    chain = load_certificates(path)
    if holder(chain[0]).name != name:
        raise SecurityError(
            f"belongs to {holder(chain[0])}, not to {name}",
            file=path,
            remedy="find out who put it there; fetch the site's certificates again",
        )
    return chain
