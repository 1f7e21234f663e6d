"""Who one is (`SiteIdentity`: certificates and private keys), and whom one believes (`SiteTrust`).

Files in the folder of identities, `~/.config/mpidl/keys` or MPIDL_KEYS:

    NAME/certificate.pem           certificates of NAME, its own first, without the root
    NAME/key.pem                   Ed25519: signs, logs in
    NAME/tls-certificate.pem       certificates of the key for TLS
    NAME/tls.pem                   ECDSA P-256: for programs whose TLS knows no Ed25519 (gRPC)
    NAME/browser-certificate.pem   of a server: certificates of that key that browsers accept
    NAME/signing-certificate.pem   certificates of the key for signatures
    NAME/signing.pem               ECDSA P-256: for programs that verify no Ed25519 (model-signing)
    NAME/sealing-certificate.pem   certificates of the sealing key
    NAME/sealing.pem               X25519: opens what is sealed for NAME
    NAME/submit-certificate.pem    of who submits jobs: issues the certificates of jobs
    NAME/submit.pem                its key
    NAME/retired/SERIAL.pem        sealing keys of before, for what is still sealed for them
    .seen.json                     the highest numbers of lists and policies seen so far
    .authority/                    of an administrator, see `mpidl.security.authority.authority`

and in that of the site, `~/.config/mpidl/site` or MPIDL_SITE:

    root.pem                       the site's root certificate
    revoked.crl                    its list of revoked certificates
    browser-root.pem               the root that people import into their browsers
    former-root.jws                the root before, see `mpidl.security.authority.authority`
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
from mpidl.security.identity.certificates import MALFORMED, MOST_BYTES, fingerprint, load_chain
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
    """The root before, while what it has certified is still valid.

    Args:
        revocations: The list that the present root has signed.

    Raises:
        SecurityError: The root now has not signed it, or it is of another site.
    """
    path = folder / FILE
    if not path.exists():
        return None
    message = jws.parse(keystore.read_public(path, jws.MOST_BYTES), TYPE, path)
    key = root.public_key()
    assert isinstance(key, Ed25519PublicKey)  # `check_root` has seen to it
    try:
        former = x509.load_der_x509_certificate(message.verify(key))
    except MALFORMED as error:
        raise jws.malformed(path) from error
    if check_root(former) != check_root(root):
        raise jws.malformed(path)
    return None if former.serial_number in revocations.serials else former


@dataclass(frozen=True)
class SiteIdentity:
    """Who one is: certificates, and the key that signs and logs in.

    Attributes:
        name: The name of the person, service, node or job.
        chain: The identity's own certificate, then those of its issuers, without the root.
        key: The private key of the first certificate.
        submitter: The person or service that has submitted the job; empty unless it is a job.
    """

    name: str
    kind: Kind
    chain: Chain
    key: Ed25519PrivateKey = field(repr=False)
    submitter: str = ""


@dataclass(frozen=True)
class SiteTrust:
    """Whom one believes: the site's root, but for what it has revoked.

    Attributes:
        former: The root before, while what it has certified is valid.
    """

    root: x509.Certificate
    revocations: revocation.Revocations
    former: x509.Certificate | None = None

    @classmethod
    def load(cls, folder: Path | None = None) -> SiteTrust:
        """Read the root and its list from their files.

        Args:
            folder: The site's folder; None: that of MPIDL_SITE.

        Raises:
            SecurityError: They are not right, others could change them, or the list is an old one.
            DataError: They cannot be read.
        """
        folder = folder or keystore.site_folder()
        path = folder / "root.pem"
        if not path.exists():
            raise SecurityError(
                "the site's root certificate is missing, so no certificate can be verified",
                file=folder,
                remedy="fetch the site's folder from its authority, or set MPIDL_SITE",
            )
        chain = load_chain(keystore.read_public(path, MOST_BYTES), str(path))
        check_root(chain[0])
        revocations = cls._load_list(folder, chain[0])
        trust = cls(chain[0], revocations, load_former(folder, chain[0], revocations))
        trust.seen.check("roots after it", 0, str(path))
        if trust.former is not None:
            trust.seen_of(trust.former).check("roots after it", 1, str(path))
        trust.seen.check("revoked", trust.revocations.number, str(folder / "revoked.crl"))
        return trust

    @staticmethod
    def _load_list(folder: Path, root: x509.Certificate) -> revocation.Revocations:
        path = folder / "revoked.crl"
        content = keystore.read_public(path, revocation.MOST_BYTES)
        return revocation.load_list(content, root, str(path))

    @property
    def roots(self) -> tuple[x509.Certificate, ...]:
        """Those that certificates may lead to now."""
        return (self.root,) if self.former is None else (self.root, self.former)

    def root_of(self, chain: Sequence[x509.Certificate]) -> x509.Certificate:
        """The root that a chain has to lead to: the former one, if that has signed it."""
        if self.former is not None and chain and is_issued(chain[-1], self.former):
            return self.former
        return self.root

    @property
    def site(self) -> str:
        """Name of the site."""
        return holder(self.root).site

    @property
    def seen(self) -> revocation.Seen:
        """The numbers that this user has seen of this site."""
        return self.seen_of(self.root)

    @staticmethod
    def seen_of(root: x509.Certificate) -> revocation.Seen:
        """The numbers that this user has seen of a site with that root."""
        return revocation.Seen(keystore.keys_folder() / ".seen.json", fingerprint(root))

    def verify(
        self,
        chain: Sequence[x509.Certificate],
        purpose: Purpose,
        at: datetime | None = None,
        *,
        now: datetime | None = None,
    ) -> Subject:
        """Whom a chain of certificates names.

        That the other side has the key of `chain[0]` is the caller's to check.

        Args:
            chain: The holder's certificate first, without the root.
            purpose: What for it is presented.
            at: When the certificates must have been valid, with time zone (default: now). What was
                revoked is refused for all times: nothing proves that a signature is older.
            now: The present, at which the list of revoked certificates must not be stale.

        Raises:
            SecurityError: It is not valid; each reason has its own message.
        """
        present = now or datetime.now(UTC)
        name = check_path(chain, self.root_of(chain), purpose, at or present)
        self.revocations.check(tuple(chain), present)
        serial, expires = f"{chain[0].serial_number:040x}", chain[0].not_valid_after_utc
        return Subject(name.site, name.kind, name.name, serial, expires, name.submitter)


def key_folder(name: str) -> Path:
    """The folder of an identity's keys."""
    return keystore.keys_folder() / name


def named_folder(named: str) -> Path:
    """The folder of an identity that a server or a client is told of.

    Args:
        named: A path of several parts, or a name in the folder of keys.
    """
    folder = Path(named).expanduser()
    return folder if len(folder.parts) > 1 else key_folder(named)


def load_identity(folder: Path, passphrase: bytes | None = None) -> SiteIdentity:
    """Read an identity from its folder; `SiteTrust.verify` validates its certificates.

    Args:
        folder: The folder that holds certificate.pem and key.pem.
        passphrase: Decrypts the key; asked for if the key is encrypted and this is None.

    Raises:
        SecurityError: Others could read the key, the passphrase is wrong, or the key is not that of
            the certificate.
        DataError: A file cannot be read.
    """
    certificates = folder / "certificate.pem"
    name = holder(load_certificates(certificates)[0])
    if passphrase is None:
        passphrase = keystore.passphrase_of(folder / "key.pem", str(name))
    key, chain = load_pair(folder / "key.pem", certificates, Ed25519PrivateKey, passphrase)
    return SiteIdentity(name.name, name.kind, chain, key, name.submitter)


def load_published(name: str, role: str = "sealing-certificate") -> tuple[x509.Certificate, ...]:
    """The public certificates of somebody in the site, not validated.

    Args:
        role: "certificate" or "sealing-certificate" (to seal something for `name`).

    Raises:
        SecurityError: There are none, they are of somebody else, or others could change them.
        DataError: They cannot be read.
    """
    path = keystore.site_folder() / "certificates" / name / f"{role}.pem"
    if not WORD.fullmatch(name) or not path.exists():
        raise SecurityError(
            f"there is no {role} of {name[:80]!r}",
            file=keystore.site_folder(),
            remedy="correct the name, or fetch the site's certificates from its authority",
        )
    chain = load_certificates(path)
    if holder(chain[0]).name != name:
        raise SecurityError(
            f"is of {holder(chain[0])}, not of {name}",
            file=path,
            remedy="find out who put it there; fetch the site's certificates again",
        )
    return chain
