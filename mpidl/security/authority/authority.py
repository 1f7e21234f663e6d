"""From one root of a site to the next: for a while certificates of both are valid.

The new root signs the certificate of the former one, `former-root.jws` in the site's folder. What
the former root has certified stays valid until the new one revokes it, by its number, in the list
that is the only one from now on. The former key signs nothing any more, and is deleted at once.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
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

from mpidl.errors import UNDECODABLE, ConfigError, SecurityError, nearest
from mpidl.security.identity import jws, keystore, revocation
from mpidl.security.identity.certificates import CertificateTemplate, Issuer, dump_chain, make_root
from mpidl.security.identity.identity import FILE, TYPE
from mpidl.security.identity.keystore import Chain, load_certificates, load_pair, site_folder
from mpidl.security.identity.names import RULES, WORD, Name
from mpidl.security.identity.validation import check_root, holder

LIST_DAYS = 30  # for which a list of revoked certificates holds, if nothing else is said
MOST_LIST_DAYS = 366
MOST_RECORD = 16 << 20


class RevocationRecord(msgspec.Struct, forbid_unknown_fields=True):
    """What the authority remembers; only who has its key can sign what follows from it.

    Attributes:
        number: The number of the last list of revoked certificates.
        revoked: Serial numbers in hexadecimal -> seconds since 1970.
    """

    number: Annotated[int, msgspec.Meta(ge=0)] = 0
    revoked: dict[Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")], float] = {}


@dataclass(frozen=True)
class Authority:
    """An opened authority.

    Attributes:
        folder: The folder with the private keys of the authority.
        site: The public folder of the site.
        key: The private key of the root.
        passphrase: What the authority's keys are encrypted with.
    """

    folder: Path
    site: Path
    root: x509.Certificate
    key: Ed25519PrivateKey = field(repr=False)
    passphrase: bytes = field(repr=False)

    @property
    def issuer(self) -> Issuer:
        """Issues certificates below the root."""
        return Issuer((self.root,), self.key)

    @property
    def name(self) -> Name:
        """Name of the site."""
        return holder(self.root)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Let one process at a time issue or revoke."""
        handle = os.open(self.folder, os.O_RDONLY)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            yield
        finally:
            os.close(handle)

    def publish(self, name: Name, role: str, chain: tuple[x509.Certificate, ...]) -> None:
        """Keep a copy of a certificate, and put another where all find it.

        Args:
            role: One of `mpidl.security.authority.requests.ROLES`.
            chain: The certificate, then those of its issuers.

        Raises:
            OSError: The file system refuses.
        """
        kept, published = self.folder / "issued" / name.name, published_folder(self.site, name.name)
        keystore.make_folder(kept)
        keystore.make_folder(published, 0o755)
        content = dump_chain(chain)
        keystore.write_private(kept / f"{role}.{chain[0].serial_number:040x}.pem", content)
        keystore.write_public(published / f"{role}.pem", content)

    def issued(self, name: str) -> tuple[x509.Certificate, ...]:
        """All certificates ever issued to a name.

        Raises:
            ConfigError: There are none.
            SecurityError: Copies of them were changed.
            DataError: They cannot be read.
        """
        files = (
            sorted((self.folder / "issued" / name).glob("*.pem")) if WORD.fullmatch(name) else []
        )
        if not files:
            names = [path.name for path in (self.folder / "issued").glob("*")]
            raise ConfigError(
                f"no certificate was issued to {name[:80]!r}",
                file=self.folder,
                remedy=nearest(name, sorted(names)) if names else "see 'mpidl keys show'",
            )
        return tuple(load_certificates(path)[0] for path in files)

    def revoked(self) -> set[int]:
        """The numbers of what it has revoked."""
        return {int(serial, 16) for serial in _read_record(self.folder).revoked}

    def revoke(self, serials: set[int], days: float = LIST_DAYS) -> int:
        """Sign a new list of revoked certificates.

        Args:
            serials: Numbers of certificates and tokens to be revoked; none: the list is only
                renewed.
            days: How many days the list is valid, 366 at most.

        Returns:
            The number of the list.

        Raises:
            ConfigError: It would hold for no time, or too long.
        """
        check_list_days(days)
        with self.locked():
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
            # first the record: a number is never used twice
            keystore.write_private(self.folder / "record.json", msgspec.json.encode(record))
            keystore.write_public(self.site / "revoked.crl", signed)
        return record.number


def authority_folder() -> Path:
    """The folder of the authority."""
    return keystore.keys_folder() / ".authority"


def published_folder(site: Path, name: str) -> Path:
    """Where the public certificates of a name lie."""
    return site / "certificates" / name


def check_list_days(days: float) -> None:
    """Refuse a list of revoked certificates that would hold for no time, or too long.

    Raises:
        ConfigError: It would.
    """
    if not 0 < days <= MOST_LIST_DAYS:
        raise ConfigError(
            f"a list of revoked certificates cannot hold for {days} days",
            option="--list-days",
            remedy=f"choose at most {MOST_LIST_DAYS} days; a week or a month is usual",
        )


def check_new() -> None:
    """Refuse a second root."""
    for path in (authority_folder() / "root.pem", site_folder() / "root.pem"):
        if path.exists():
            raise ConfigError(
                "there is a root already, and what it has signed would be lost",
                file=path,
                remedy="set MPIDL_KEYS and MPIDL_SITE to other folders for another site",
            )


def create(name: Name, passphrase: bytes, lifetime: timedelta, list_days: float) -> Authority:
    """Make the root of a site, and its first list, which is empty.

    Args:
        passphrase: Encrypts the root's key.
        lifetime: How long the root is valid, 20 years at most.
        list_days: How many days the first list of revoked certificates is valid, 366 at most.

    Raises:
        ConfigError: There is one already, or the lifetime is impossible.
        OSError: The file system refuses.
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
    """The authority of this machine.

    Args:
        passphrase: Decrypts its keys; None: it is asked for.

    Raises:
        ConfigError: There is none here.
        SecurityError: Its files are not right, or the passphrase is wrong.
        DataError: A file cannot be read.
    """
    folder = authority_folder()
    if not (folder / "root-key.pem").exists():
        raise ConfigError(
            "there is no authority on this machine",
            file=folder,
            remedy="start it where the authority is, or make one with 'mpidl keys init'",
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
        return msgspec.json.decode(keystore.read_private(path, MOST_RECORD), type=RevocationRecord)
    except UNDECODABLE as error:
        raise SecurityError(
            "is damaged: it holds what was revoked",
            file=path,
            remedy="restore it from a backup, so that nothing revoked becomes valid again",
        ) from error


CERTIFICATE, KEY = "browser-root.pem", "browser-root-key.pem"


def issue_for_browsers(authority: Authority, wanted: CertificateTemplate) -> Chain:
    """The certificate of a server that browsers accept, and that of its issuer.

    Args:
        authority: The site's authority. It gets a root for browsers where it has none yet, or where
            that one would end before the new certificate.
        wanted: What the server's certificate is to say.

    Raises:
        ConfigError: There can be no such certificate.
        SecurityError: The files of the root for browsers are damaged.
        OSError: The file system refuses.
    """
    issuer = _open(authority, datetime.now(UTC) + wanted.lifetime)
    root, purposes = issuer.chain[0], RULES["servers"].purposes
    left = root.not_valid_after_utc - datetime.now(UTC)
    above = CertificateTemplate(_name(authority), issuer.key.public_key(), purposes, left)
    return issuer.issue(wanted), authority.issuer.issue(above)


def _open(authority: Authority, until: datetime) -> Issuer:
    """The root for browsers with its key, made anew where it is not valid until a time."""
    folder = authority.folder
    if (folder / KEY).exists():
        places = folder / KEY, folder / CERTIFICATE
        key, chain = load_pair(*places, EllipticCurvePrivateKey, authority.passphrase)
        if chain[0].not_valid_after_utc >= until:
            return Issuer(chain, key)
    key = generate_private_key(SECP256R1())
    root = make_root(_name(authority), key, RULES["servers"].usual)
    keystore.write_private(folder / KEY, keystore.dump_key(key, authority.passphrase))
    for place in (folder, authority.site):
        keystore.write_public(place / CERTIFICATE, dump_chain((root,)))
    return Issuer((root,), key)


def _name(authority: Authority) -> Name:
    """What browsers show in their lists of authorities: the site."""
    site = authority.name.site
    return Name(site, "servers", site)


def change_passphrase(authority: Authority, passphrase: bytes) -> None:
    """Encrypt the key of the root for browsers, if there is one, with another passphrase.

    Raises:
        SecurityError: Its file is damaged.
        OSError: The file system refuses.
    """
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
    """Give a site a new root; certificates of the former one stay valid until `end_former`.

    Args:
        opened: The authority with the former root.
        passphrase: Encrypts the new key.
        lifetime: How long the new root is valid, 20 years at most; None: 10 years.
        list_days: How many days the list of revoked certificates is valid, 366 at most.

    Raises:
        ConfigError: The root before the former one is still valid.
        OSError: The file system refuses.
    """
    if (opened.site / FILE).exists():
        raise ConfigError(
            "the certificates of an earlier root are still valid",
            file=opened.site / FILE,
            remedy="end that first: 'mpidl keys renew-root --end-former'",
        )
    check_list_days(list_days)
    key = Ed25519PrivateKey.generate()
    root = make_root(opened.name, key, lifetime or RULES["site"].usual)
    der = opened.root.public_bytes(Encoding.DER)
    keystore.write_public(opened.folder / "former-root.pem", dump_chain((opened.root,)))
    keystore.write_private(opened.folder / "root-key.pem", keystore.dump_key(key, passphrase))
    keystore.write_public(opened.folder / "root.pem", dump_chain((root,)))
    change_passphrase(opened, passphrase)
    made = replace(opened, root=root, key=key, passphrase=passphrase)
    keystore.write_public(opened.site / FILE, jws.sign(TYPE, der, key).encode())
    keystore.write_public(opened.site / "root.pem", dump_chain((root,)))
    made.revoke(set(), list_days)
    return made


def end_former(opened: Authority, list_days: float = LIST_DAYS) -> int:
    """End the former root, and with it all that it has certified.

    Returns:
        The number of the list of revoked certificates.

    Raises:
        SecurityError: There is none.
        OSError: The file system refuses.
    """
    path = opened.folder / "former-root.pem"
    if not path.exists():
        raise SecurityError("there is no former root", file=path, remedy="see 'mpidl keys show'")
    number = opened.revoke({load_certificates(path)[0].serial_number}, list_days)
    for old in (opened.site / FILE, path):
        old.unlink(missing_ok=True)
    return number
