"""Key management for encrypted files: recipients, key wrapping, and this process's keyring."""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from threading import RLock
from typing import TYPE_CHECKING, Any

from mpidl.base import environment
from mpidl.base.extras import load_extra
from mpidl.base.files import read_error, reading
from mpidl.errors import ExpiredError, MpidlError, SecurityError
from mpidl.security.sealing.format import (
    MAX_RECIPIENTS,
    ROOM,
    Header,
    Wrapped,
    damaged_file,
    decode_header,
    encode_header,
)
from mpidl.security.sealing.key_files import (
    ACTIVITY,
    CERTIFICATE,
    PRIVATE,
    RETIRED,
    append_generation,
    crypto,
    has_certificate,
    is_certificate_path,
    load_private,
    load_public,
    load_recipient,
    read_generations,
)
from mpidl.storage.sealed import Recipient

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

Skip = Callable[[str, str], None]  # called with the name of a recipient and the reason


def resolve_names(names: Iterable[str], skip: Skip) -> list[Recipient]:
    """Return the recipients with these names, without expired and revoked ones.

    Raises:
        SecurityError: A name is unknown, or its certificate is not trusted.
    """
    recipients = []
    for name in names:
        try:
            recipients.append(find_recipient(name))
        except ExpiredError as error:
            skip(name, f"the certificate {error.what}")
    return recipients


def revalidate(recipients: Iterable[Recipient], skip: Skip) -> list[Recipient]:
    """Return the recipients of an encrypted file for whom new files may still be encrypted.

    A file header lists each recipient's name and public key, but no certificate. There are two
    cases:

    - This machine has no certificate for the name. Nothing can be checked, so the recipient is
      kept.
    - This machine has a certificate. It must be valid, and must contain either the key from the
      header or the key that replaced it in a key rotation. A matching name is not enough, because
      another site may use the same name.
    """
    valid, ring = [], keyring()
    for recipient in recipients:
        if not has_certificate(recipient.name, ring.folder):
            valid.append(recipient)
            continue
        for current in resolve_names([recipient.name], skip):
            if current.key == recipient.key or ring.is_rotation(recipient.key, current.key):
                valid.append(current)
            else:
                skip(recipient.name, "that name now has another key")
    return valid


def find_expired_job(skipped: Iterable[str]) -> tuple[Recipient, str] | None:
    """Return this job and the advice to renew it, if it was skipped only because it has expired."""
    from mpidl.security.identity.keystore import load_certificates
    from mpidl.security.identity.lifetime import explain_renewal, has_only_expired
    from mpidl.security.identity.validation import holder
    from mpidl.security.signing.signer import find_folder

    path = find_folder("") / CERTIFICATE
    if not (environment.JOB_CERTIFICATE.value and path.exists()):
        return None
    chain = load_certificates(path)
    name = holder(chain[0]).name
    if name not in skipped or not has_only_expired(chain, "seal"):
        return None
    return Recipient(name, _key_of(path)), explain_renewal(path.parent)


def update_names(names: Sequence[str], path: Path) -> list[str]:
    """Return the recipient list `names`, updated to match the header of an encrypted file.

    `names` is the `seal_for` setting stored inside the file, but `mpidl rewrap` may have changed
    the recipients since. Removed recipients are dropped from the list, and added recipients are
    appended if their certificates are available.
    """
    with reading(path), open(path, "rb") as file:
        remaining = {
            item.key: item.name for item in decode_header(file.read(ROOM), path).recipients
        }
    kept = []
    for name in names:
        if is_certificate_path(name):
            is_recipient = remaining.pop(_key_of(Path(name)), None) is not None
        else:
            is_recipient = name in remaining.values()
            remaining = {key: other for key, other in remaining.items() if other != name}
        kept += [name] if is_recipient else []
    added = [Recipient(name, key) for key, name in remaining.items()]
    known = [item for item in added if has_certificate(item.name, keyring().folder)]
    return kept + [item.name for item in revalidate(known, lambda name, reason: None)]


def _key_of(certificate: Path) -> bytes:
    try:
        return load_public(certificate).public_bytes_raw()
    except MpidlError:
        return b""


MAX_KNOWN = 256  # key-encryption keys in memory
_INFO = b"mpidl sealed file 1 key-encryption key "


def _suite() -> Any:
    hpke = crypto("hpke")
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


@dataclass(frozen=True)
class SealingKey:
    """A 32-byte key-encryption key, wrapped for each recipient. A writer reuses it across files."""

    key: bytes
    recipients: tuple[Wrapped, ...]

    @staticmethod
    def make(recipients: Sequence[Recipient]) -> SealingKey:
        """Generate a new key and wrap it for these recipients.

        Raises:
            SecurityError: The recipients are empty, too many, or contain a duplicate.
        """
        count = len({recipient.key for recipient in recipients})
        if not 0 < count <= MAX_RECIPIENTS or count < len(recipients):
            what = f"a file must have 1 to {MAX_RECIPIENTS} different recipients, got"
            raise SecurityError(f"{what} {len(recipients)}", remedy="name each recipient once")
        key, suite = secrets.token_bytes(32), _suite()
        public = crypto("asymmetric.x25519").X25519PublicKey.from_public_bytes
        wrapped = tuple(
            Wrapped(
                recipient.name,
                recipient.key,
                suite.encrypt(key, public(recipient.key), info=_INFO + recipient.key),
            )
            for recipient in recipients
        )
        _remember(wrapped[0].sealed, key)
        return SealingKey(key, wrapped)

    def wrap(self, data_key: bytes) -> bytes:
        """Wrap a data key with this key (RFC 3394)."""
        wrapped: bytes = crypto("keywrap").aes_key_wrap(self.key, data_key)
        return wrapped

    def __repr__(self) -> str:
        return f"Envelope for {', '.join(recipient.name for recipient in self.recipients)}"


@dataclass(frozen=True, repr=False)
class FileKeys:
    """The keys of one encrypted file.

    Attributes:
        data: The data key, from which the other two keys are derived.
        segments: The AES key for the segments.
        header: The HMAC key for the header.
    """

    data: bytes
    segments: bytes
    header: bytes

    @staticmethod
    def derive(data: bytes, header: Header) -> FileKeys:
        """Derive a file's keys from its data key with HKDF-SHA-256 (RFC 5869)."""
        hashes, hkdf = crypto("hashes"), crypto("kdf.hkdf")

        def derive(purpose: bytes) -> bytes:
            info = header.context + purpose
            derived: bytes = hkdf.HKDF(hashes.SHA256(), 32, header.salt, info).derive(data)
            return derived

        return FileKeys(data, derive(b"segments"), derive(b"header"))

    def authenticated(self, header: Header) -> bytes:
        """Return a header as it is stored: encoded, and followed by its HMAC."""
        encoded = encode_header(header)
        return encoded + self.mac(encoded)

    def mac(self, encoded: bytes) -> bytes:
        """Return the HMAC of an encoded header."""
        return hmac.digest(self.header, encoded, "sha256")


class Keyring:
    """The private decryption keys of one or more identities.

    Any thread may call `unwrap`: a process-wide lock protects the keys that are loaded on demand.

    Args:
        folder: A folder that contains sealing.pem, or whose subfolders do.

    Raises:
        SecurityError: A key is invalid or readable by others.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder.expanduser()
        self._paths = {self._public_key_of(path): path for path in self._find()}
        self._keys: dict[bytes, X25519PrivateKey] = {}
        self._has_retired = False
        self._generations = read_generations(self.folder)

    def _find(self) -> Iterator[Path]:
        """Yield the paths of the private keys."""
        if (self.folder / PRIVATE).exists():
            yield self.folder / PRIVATE
            return
        try:
            names = sorted(entry.name for entry in os.scandir(self.folder))
        except FileNotFoundError:
            return
        except OSError as error:
            raise read_error(error, self.folder) from error
        for name in names:
            if (self.folder / name / PRIVATE).exists():
                yield self.folder / name / PRIVATE

    def _public_key_of(self, path: Path) -> bytes:
        """Return the public key of a key file, from its certificate if possible (needs no
        passphrase).
        """
        certificate = path.with_name(CERTIFICATE)
        known = certificate.exists()
        public = load_public(certificate) if known else load_private(path).public_key()
        return public.public_bytes_raw()

    def _add_retired(self) -> bool:
        """Add the retired keys to the ring; return False if they were already added."""
        if self._has_retired:
            return False
        self._has_retired = True
        for current in [*self._paths.values()]:
            for path in sorted((current.parent / RETIRED).glob("*.pem")):
                public = load_private(path).public_key().public_bytes_raw()
                self._paths.setdefault(public, path)
        return True

    def _private(self, key: bytes) -> X25519PrivateKey:
        """Load and cache the private key for a public key in this ring."""
        if key not in self._keys:
            private = load_private(self._paths[key])
            if private.public_key().public_bytes_raw() != key:
                from mpidl.security.identity.keystore import mismatch

                raise mismatch(self._paths[key])
            self._keys[key] = private
        return self._keys[key]

    def _is_locked(self, key: bytes) -> bool:
        """Return whether a key of this ring still needs its passphrase, or cannot be read."""
        from mpidl.security.identity.keystore import is_encrypted

        try:
            return key not in self._keys and is_encrypted(self._paths[key])
        except MpidlError:
            return True

    def unwrap(self, header: Header, where: Any) -> FileKeys:
        """Decrypt a file's keys with the private key of a recipient, if possible an unlocked one.

        Raises:
            SecurityError: The ring has no key for any recipient.
            DataError: The header is damaged.
        """
        invalid = load_extra("cryptography.exceptions", ACTIVITY).InvalidTag
        keywrap = crypto("keywrap")
        try:
            with _keys_lock:
                key = self._key_encryption_key(header, where)
            data = keywrap.aes_key_unwrap(key, header.data_key)
        except (invalid, keywrap.InvalidUnwrap, ValueError) as error:
            raise damaged_file(where, "its header is damaged") from error
        return FileKeys.derive(data, header)

    def _key_encryption_key(self, header: Header, where: Any) -> bytes:
        for recipient in header.recipients:
            if recipient.sealed in _known:
                return _known[recipient.sealed]
        usable = [recipient for recipient in header.recipients if recipient.key in self._paths]
        if not usable and self._add_retired():
            usable = [recipient for recipient in header.recipients if recipient.key in self._paths]
        if not usable:
            names = ", ".join(recipient.name for recipient in header.recipients)
            raise SecurityError(
                f"is sealed for {names}, but {self.folder} has none of their keys",
                file=where,
                remedy="set MPIDL_KEYS or security.key_folder to your key folder, or ask a "
                "recipient to add you: mpidl rewrap --add",
            )
        if len(usable) > 1:  # a job cannot prompt for its submitter's passphrase
            usable.sort(key=lambda recipient: self._is_locked(recipient.key))
        private = self._private(usable[0].key)
        key: bytes = _suite().decrypt(usable[0].sealed, private, info=_INFO + usable[0].key)
        _remember(usable[0].sealed, key)
        return key

    def is_rotation(self, old: bytes, new: bytes) -> bool:
        """Return whether the public key `new` replaced `old` in a key rotation of one identity."""
        with _keys_lock:
            before, now = self._paths.get(old), self._paths.get(new)
        return before is not None and now is not None and before.parent == now.parent / RETIRED

    def check_generation(self, header: Header, where: Any) -> None:
        """Reject a header that is older than this user's last change of the file's recipients."""
        if not self._generations:
            return
        # A stored entry may name the identity alone, which every copy of a file shares
        entries = header.identity.hex(), *_generation_entries(header, where)
        known = max(self._generations.get(entry, 0) for entry in entries)
        if header.generation < known:
            raise SecurityError(
                f"an earlier header was put back: it reflects {header.generation - 1} change(s) of "
                f"the recipients, but you have made {known - 1}",
                file=where,
                remedy="find out who put the earlier header back; re-wrap the file with --new-key",
            )

    def remember_generation(self, header: Header, path: Path) -> None:
        """Record that this user has changed the recipients of a file."""
        for entry in _generation_entries(header, path):
            self._generations[entry] = header.generation
            append_generation(self.folder, entry, header.generation)

    def __repr__(self) -> str:
        return f"Keyring of {len(self._paths)} key(s) in {self.folder}"


def _generation_entries(header: Header, path: Path | str) -> set[str]:
    """Return hashes of (file id, path), for both the absolute and the resolved path."""
    paths = Path(path).absolute(), Path(path).resolve()
    return {hashlib.sha256(header.identity + bytes(name)).hexdigest() for name in paths}


_chosen: list[Path] = []
_known: dict[bytes, bytes] = {}  # wrapped key-encryption keys -> unwrapped keys
_keys_lock = RLock()  # for `_known` and the private keys of every `Keyring`


def _remember(wrapped: bytes, key: bytes) -> None:
    """Cache a decrypted key-encryption key, so that later files need no private-key operation."""
    with _keys_lock:
        while len(_known) >= MAX_KNOWN:
            del _known[next(iter(_known))]
        _known[wrapped] = key


def use(folder: Path | str) -> None:
    """Use the keys in `folder` for decryption from now on (`security.key_folder`)."""
    _chosen[:] = [Path(folder)]


def keyring() -> Keyring:
    """Return this process's keyring, from the folder given to `use` or else from MPIDL_KEYS."""
    return _ring(_chosen[0] if _chosen else Path(environment.KEYS.value))


@cache
def _ring(folder: Path) -> Keyring:
    return Keyring(folder)


def forget() -> None:
    """Drop all cached keys; they are read again when needed."""
    _chosen.clear()
    _known.clear()
    _ring.cache_clear()


def find_recipient(name: str) -> Recipient:
    """Return the recipient for an identity name or a certificate path; see `load_recipient`."""
    folder = _chosen[0] if _chosen else Path(environment.KEYS.value)
    holder, public = load_recipient(name, folder.expanduser())
    return Recipient(_header_name(holder), public.public_bytes_raw())


def _header_name(name: str) -> str:
    """Replace special characters in a recipient's name and truncate it, for a file header."""
    kept = "".join(c if c.isascii() and (c.isalnum() or c in "_.@+-") else "-" for c in name)
    return kept[:64] or "-"


def rewrapped(
    current: Sequence[Wrapped], add: Sequence[Recipient], remove: Sequence[str]
) -> SealingKey:
    """Return a new key-encryption key for the current recipients, minus `remove`, plus `add`.

    Raises:
        SecurityError: No recipient would be left.
    """
    kept = [
        Recipient(recipient.name, recipient.key)
        for recipient in current
        if recipient.name not in remove
    ]
    known = {recipient.key for recipient in kept}
    return SealingKey.make([*kept, *(recipient for recipient in add if recipient.key not in known)])


def envelope_for(names: Sequence[str]) -> SealingKey:
    """Return a new key-encryption key for the named recipients; see `find_recipient`."""
    return SealingKey.make([find_recipient(name) for name in names])
