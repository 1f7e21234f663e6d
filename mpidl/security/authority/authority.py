"""The site's certificate authority (CA): its root key, revocation, and root renewal.

The private folder of the CA is `.authority` in the administrator's key folder, ideally on an
offline machine. MPIDL_SITE holds the public part: root.pem, revoked.crl and certificates/.

Browsers do not support Ed25519, so server TLS has a second root with ECDSA P-256,
`browser-root.pem`, which users import into their browsers. The site's root cross-signs its key and
servers send that certificate too, so clients that trust only root.pem also accept them.

When the root is renewed, the new root signs the previous root's certificate (`former-root.jws`) and
the previous key is deleted. Certificates under the previous root stay valid until the new root
revokes that root in its certificate revocation list (CRL), which is the only CRL from then on.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import (
    SECP256R1,
    EllipticCurvePrivateKey,
    generate_private_key,
)
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, ConfigError, SecurityError, nearest
from mpidl.security.identity import jws, keystore, revocation
from mpidl.security.identity.certificates import CertificateTemplate, Issuer, dump_chain, make_root
from mpidl.security.identity.identity import FILE, TYPE
from mpidl.security.identity.keystore import Chain, load_certificates, load_pair, site_folder
from mpidl.security.identity.names import RULES, WORD, Name
from mpidl.security.identity.validation import check_root, holder

LIST_DAYS = 30  # default validity of a certificate revocation list
MAX_LIST_DAYS = 366
MAX_RECORD = 16 << 20


class RevocationRecord(msgspec.Struct, forbid_unknown_fields=True):
    """The CA's private revocation database, from which it signs each CRL.

    Attributes:
        number: Sequence number of the last CRL.
        revoked: Hexadecimal serial number -> Unix time of revocation.
    """

    number: Annotated[int, msgspec.Meta(ge=0)] = 0
    revoked: dict[Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")], float] = {}


@dataclass(frozen=True)
class Authority:
    """A certificate authority whose root key is unlocked.

    Attributes:
        folder: The private folder of the CA.
        site: The public folder of the site.
        key: The private key of the root.
        passphrase: The passphrase that encrypts the CA's keys.
    """

    folder: Path
    site: Path
    root: x509.Certificate
    key: Ed25519PrivateKey = field(repr=False)
    passphrase: bytes = field(repr=False)

    @property
    def issuer(self) -> Issuer:
        return Issuer((self.root,), self.key)

    @property
    def name(self) -> Name:
        return holder(self.root)

    def publish(self, name: Name, role: str, chain: tuple[x509.Certificate, ...]) -> None:
        """Archive a certificate chain (leaf first) and copy it to the site's public folder.

        Args:
            role: The type of certificate, such as "tls-certificate": a key of `requests.ROLES`.
        """
        kept, published = self.folder / "issued" / name.name, published_folder(self.site, name.name)
        keystore.make_folder(kept)
        keystore.make_folder(published, 0o755)
        content = dump_chain(chain)
        keystore.write_private(kept / f"{role}.{chain[0].serial_number:040x}.pem", content)
        keystore.write_public(published / f"{role}.pem", content)

    def issued(self, name: str) -> tuple[x509.Certificate, ...]:
        """Return all certificates ever issued to `name`. Raises ConfigError if there are none."""
        archive = self.folder / "issued"
        files = sorted((archive / name).glob("*.pem")) if WORD.fullmatch(name) else []
        if not files:
            names = [path.name for path in archive.glob("*")]
            raise ConfigError(
                f"no certificate was issued to {name[:80]!r}",
                file=self.folder,
                remedy=nearest(name, sorted(names)) if names else "see 'mpidl keys show'",
            )
        return tuple(load_certificates(path)[0] for path in files)

    def revoked(self) -> set[int]:
        """Return the serial numbers of all revoked certificates and tokens."""
        return {int(serial, 16) for serial in _read_record(self.folder).revoked}

    def revoke(self, serials: set[int], days: float = LIST_DAYS) -> int:
        """Sign and publish a new CRL, and return its sequence number.

        Args:
            serials: Serial numbers of certificates and tokens to revoke. If empty, the CRL is only
                renewed.
            days: Validity of the CRL in days, at most 366.
        """
        check_list_days(days)
        with keystore.locked_folder(self.folder):
            record = _read_record(self.folder)
            record.number += 1
            now = datetime.now(UTC).timestamp()
            record.revoked |= {
                f"{serial:040x}": record.revoked.get(f"{serial:040x}", now) for serial in serials
            }
            since = {
                int(serial, 16): datetime.fromtimestamp(when, UTC)
                for serial, when in record.revoked.items()
            }
            signed = revocation.make_list(
                self.root, self.key, record.number, since, timedelta(days=days)
            )
            # Write the database first, so that a crash cannot cause a CRL number to be reused
            keystore.write_private(self.folder / "record.json", msgspec.json.encode(record))
            keystore.write_public(self.site / "revoked.crl", signed)
        return record.number


def authority_folder() -> Path:
    return keystore.keys_folder() / ".authority"


def published_folder(site: Path, name: str) -> Path:
    """Return the folder with the published certificates of a person, service or node."""
    return site / "certificates" / name


def check_list_days(days: float) -> None:
    """Raise ConfigError unless a CRL's validity is positive and at most 366 days."""
    if not 0 < days <= MAX_LIST_DAYS:
        raise ConfigError(
            f"a certificate revocation list cannot be valid for {days} days",
            option="--list-days",
            remedy=f"choose at most {MAX_LIST_DAYS} days; a week or a month is usual",
        )


def check_new() -> None:
    """Raise ConfigError if the site already has a root certificate."""
    for path in (authority_folder() / "root.pem", site_folder() / "root.pem"):
        if path.exists():
            raise ConfigError(
                "there is a root already: replacing the site's root certificate would invalidate "
                "everything it has signed",
                file=path,
                remedy="to create a second site, set MPIDL_KEYS and MPIDL_SITE to other folders",
            )


def create(name: Name, passphrase: bytes, lifetime: timedelta, list_days: float) -> Authority:
    """Create the root certificate of a site and its first, empty CRL.

    Args:
        passphrase: Passphrase that encrypts the root key.
        lifetime: Validity of the root, at most 20 years.
        list_days: Validity of the CRL in days, at most 366.

    Raises:
        ConfigError: A root already exists, or a validity period is out of range.
    """
    check_new()
    check_list_days(list_days)
    folder, site = authority_folder(), site_folder()
    key = Ed25519PrivateKey.generate()
    root = make_root(name, key, lifetime)
    keystore.make_folder(folder)
    keystore.make_folder(site, 0o755)
    keystore.write_private(folder / "root-key.pem", keystore.dump_key(key, passphrase))
    for path in (folder, site):
        keystore.write_public(path / "root.pem", dump_chain((root,)))
    keystore.write_private(folder / "record.json", msgspec.json.encode(RevocationRecord()))
    authority = Authority(folder, site, root, key, passphrase)
    authority.revoke(set(), list_days)
    return authority


def open_authority(passphrase: bytes | None = None) -> Authority:
    """Unlock the CA on this machine, prompting for the passphrase if none is given.

    Raises:
        ConfigError: This machine has no CA.
        SecurityError: The CA's files are invalid, or the passphrase is wrong.
    """
    folder = authority_folder()
    if not (folder / "root-key.pem").exists():
        raise ConfigError(
            "there is no authority on this machine: the certificate authority's key is missing",
            file=folder,
            remedy="run this on the authority's machine, or create one with 'mpidl keys init'",
        )
    check_root(load_certificates(folder / "root.pem")[0])
    path = folder / "root-key.pem"
    if passphrase is None:
        passphrase = keystore.ask_passphrase(str(path))
    key, chain = load_pair(path, folder / "root.pem", Ed25519PrivateKey, passphrase)
    return Authority(folder, site_folder(), chain[0], key, passphrase)


def _read_record(folder: Path) -> RevocationRecord:
    path = folder / "record.json"
    try:
        return decode_json(keystore.read_private(path, MAX_RECORD), RevocationRecord)
    except UNDECODABLE as error:
        raise SecurityError(
            "the revocation database is damaged",
            file=path,
            remedy="restore it from a backup, so that nothing revoked becomes valid again",
        ) from error


CERTIFICATE, KEY = "browser-root.pem", "browser-root-key.pem"


def issue_for_browsers(authority: Authority, wanted: CertificateTemplate) -> Chain:
    """Issue a server certificate that web browsers accept; return it with its issuer's certificate.

    The issuer is a separate ECDSA root, because browsers do not support Ed25519. That root is
    created if it is missing or would expire before the new certificate.
    """
    issuer = _browser_issuer(authority, datetime.now(UTC) + wanted.lifetime)
    root, purposes = issuer.chain[0], RULES["servers"].purposes
    left = root.not_valid_after_utc - datetime.now(UTC)
    above = CertificateTemplate(
        _browser_root_name(authority), issuer.key.public_key(), purposes, left
    )
    return issuer.issue(wanted), authority.issuer.issue(above)


def _browser_issuer(authority: Authority, until: datetime) -> Issuer:
    """Return the issuer of browser certificates; renew its root if it expires before `until`."""
    folder = authority.folder
    if (folder / KEY).exists():
        places = folder / KEY, folder / CERTIFICATE
        key, chain = load_pair(*places, EllipticCurvePrivateKey, authority.passphrase)
        if chain[0].not_valid_after_utc >= until:
            return Issuer(chain, key)
    key = generate_private_key(SECP256R1())
    root = make_root(_browser_root_name(authority), key, RULES["servers"].usual)
    keystore.write_private(folder / KEY, keystore.dump_key(key, authority.passphrase))
    for place in (folder, authority.site):
        keystore.write_public(place / CERTIFICATE, dump_chain((root,)))
    return Issuer((root,), key)


def _browser_root_name(authority: Authority) -> Name:
    """Return the name of the root certificate that users import into their web browsers."""
    site = authority.name.site
    return Name(site, "servers", site)


def change_passphrase(authority: Authority, passphrase: bytes) -> None:
    """Change the passphrase of the root key that issues certificates for browsers, if it exists."""
    path = authority.folder / KEY
    if path.exists():
        key = keystore.load_key(path, authority.passphrase)
        keystore.write_private(path, keystore.dump_key(key, passphrase))


def succeed(
    opened: Authority,
    passphrase: bytes,
    lifetime: timedelta | None = None,
    list_days: float = LIST_DAYS,
) -> Authority:
    """Replace the site's root certificate. The old root stays trusted until `end_former` is called.

    Args:
        opened: The CA with the old root.
        passphrase: Passphrase that encrypts the new key.
        lifetime: Validity of the new root, at most 20 years; by default 10 years.
        list_days: Validity of the CRL in days, at most 366.

    Raises:
        ConfigError: The root from an earlier renewal has not been revoked yet.
    """
    if (opened.site / FILE).exists():
        raise ConfigError(
            "cannot renew the root certificate again while an earlier root is still valid",
            file=opened.site / FILE,
            remedy="revoke that root first: 'mpidl keys renew-root --end-former'",
        )
    check_list_days(list_days)
    key = Ed25519PrivateKey.generate()
    root = make_root(opened.name, key, lifetime or RULES["site"].usual)
    der = opened.root.public_bytes(Encoding.DER)
    keystore.write_public(opened.folder / "former-root.pem", dump_chain((opened.root,)))
    keystore.write_private(opened.folder / "root-key.pem", keystore.dump_key(key, passphrase))
    keystore.write_public(opened.folder / "root.pem", dump_chain((root,)))
    change_passphrase(opened, passphrase)
    renewed = replace(opened, root=root, key=key, passphrase=passphrase)
    keystore.write_public(opened.site / FILE, jws.sign(TYPE, der, key).encode())
    keystore.write_public(opened.site / "root.pem", dump_chain((root,)))
    renewed.revoke(set(), list_days)
    return renewed


def end_former(opened: Authority, list_days: float = LIST_DAYS) -> int:
    """Revoke the previous root, and so all its certificates; return the new CRL's number.

    Raises:
        SecurityError: There is no previous root.
    """
    path = opened.folder / "former-root.pem"
    if not path.exists():
        raise SecurityError(
            "there is no former root certificate", file=path, remedy="see 'mpidl keys show'"
        )
    number = opened.revoke({load_certificates(path)[0].serial_number}, list_days)
    for old in (opened.site / FILE, path):
        old.unlink(missing_ok=True)
    return number
