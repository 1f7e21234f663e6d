"""Keys of sealed files: who can open one, and the keys of this process."""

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

from mpidl import environment
from mpidl.errors import ExpiredError, MpidlError, SecurityError
from mpidl.extras import load_extra
from mpidl.files import read_error, reading
from mpidl.security.sealing.format import (
    MOST_RECIPIENTS,
    ROOM,
    Header,
    Wrapped,
    damaged_file,
    decode_header,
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
    """Return the recipients of an existing file who are still valid.

    A header has names and keys but no certificates. A recipient whose certificate is not available
    here is kept. A name never grants access by itself: another site may use the same name.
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


def update_names(names: Sequence[str], path: Path) -> list[str]:
    """Return the `seal_for` setting stored in an encrypted file, updated by `mpidl rewrap`.

    Recipients that were removed from the file are dropped, and known ones that were added appended.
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


MOST_KNOWN = 256  # key-encryption keys in memory
_INFO = b"mpidl sealed file 1 key-encryption key "


def _suite() -> Any:
    hpke = crypto("hpke")
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)


@dataclass(frozen=True)
class SealingKey:
    """A key-encryption key, wrapped for its recipients; one for all files of a writer.

    Attributes:
        key: 32 bytes.
    """

    key: bytes
    recipients: tuple[Wrapped, ...]

    @staticmethod
    def make(recipients: Sequence[Recipient]) -> SealingKey:
        """A new key for these recipients.

        Raises:
            SecurityError: There are none, too many, or one twice.
        """
        count = len({one.key for one in recipients})
        if not 0 < count <= MOST_RECIPIENTS or count < len(recipients):
            what = f"a file is sealed for 1 to {MOST_RECIPIENTS} different recipients, not for"
            raise SecurityError(f"{what} {len(recipients)}", remedy="name each once")
        key, suite = secrets.token_bytes(32), _suite()
        public = crypto("asymmetric.x25519").X25519PublicKey.from_public_bytes
        wrapped = tuple(
            Wrapped(one.name, one.key, suite.encrypt(key, public(one.key), info=_INFO + one.key))
            for one in recipients
        )
        _remember(wrapped[0].sealed, key)
        return SealingKey(key, wrapped)

    def wrap(self, data_key: bytes) -> bytes:
        """A data key under this one."""
        wrapped: bytes = crypto("keywrap").aes_key_wrap(self.key, data_key)
        return wrapped

    def __repr__(self) -> str:
        return f"Envelope for {', '.join(one.name for one in self.recipients)}"


@dataclass(frozen=True, repr=False)
class FileKeys:
    """The keys of one file.

    Attributes:
        data: The data key, from which the others come.
        segments: Encrypts the segments.
        header: The key of the header's HMAC.
    """

    data: bytes
    segments: bytes
    header: bytes

    @staticmethod
    def derive(data: bytes, header: Header) -> FileKeys:
        """The keys of a file from its data key; HKDF with SHA-256, RFC 5869."""
        hashes, hkdf = crypto("hashes"), crypto("kdf.hkdf")

        def derive(purpose: bytes) -> bytes:
            info = header.context + purpose
            made: bytes = hkdf.HKDF(hashes.SHA256(), 32, header.salt, info).derive(data)
            return made

        return FileKeys(data, derive(b"segments"), derive(b"header"))

    def mac(self, encoded: bytes) -> bytes:
        """The HMAC of an encoded header."""
        return hmac.digest(self.header, encoded, "sha256")


class Keyring:
    """The private keys of a folder of identities, or of one identity.

    Any thread may call `unwrap`: a process-wide lock protects the keys that are loaded on demand.

    Args:
        folder: With sealing.pem, or with folders that have one.

    Raises:
        SecurityError: A key can be read by others, or is none.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder.expanduser()
        self._paths = {self._id(path): path for path in self._find()}
        self._keys: dict[bytes, X25519PrivateKey] = {}
        self._has_retired = False
        self._generations = read_generations(self.folder)

    def _find(self) -> Iterator[Path]:
        """The private keys there are."""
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

    def _id(self, path: Path) -> bytes:
        """Which key a file has, by the certificate beside it: no passphrase is asked for."""
        certificate = path.with_name(CERTIFICATE)
        known = certificate.exists()
        public = load_public(certificate) if known else load_private(path).public_key()
        return public.public_bytes_raw()

    def _add_retired(self) -> bool:
        """Know the keys of before too, for what is still sealed for them; True the first time."""
        if self._has_retired:
            return False
        self._has_retired = True
        for current in [*self._paths.values()]:
            for path in sorted((current.parent / RETIRED).glob("*.pem")):
                public = load_private(path).public_key().public_bytes_raw()
                self._paths.setdefault(public, path)
        return True

    def _private(self, key: bytes) -> X25519PrivateKey:
        """The private key of an id that is in this ring."""
        if key not in self._keys:
            found = load_private(self._paths[key])
            if found.public_key().public_bytes_raw() != key:
                from mpidl.security.identity.keystore import mismatch

                raise mismatch(self._paths[key])
            self._keys[key] = found
        return self._keys[key]

    def unwrap(self, header: Header, where: Any) -> FileKeys:
        """The keys of a file, by the first of its recipients that is in this ring.

        Raises:
            SecurityError: None is.
            DataError: The header is not what was sealed.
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
        for one in header.recipients:
            if one.sealed in _known:
                return _known[one.sealed]
        own = [one for one in header.recipients if one.key in self._paths]
        if not own and self._add_retired():
            own = [one for one in header.recipients if one.key in self._paths]
        if not own:
            names = ", ".join(one.name for one in header.recipients)
            raise SecurityError(
                f"is sealed for {names}, and the key of none of them is in {self.folder}",
                file=where,
                remedy="name the folder of your keys by MPIDL_KEYS or security.key_folder, or have "
                "the file re-wrapped: mpidl rewrap --add",
            )
        private = self._private(own[0].key)
        key: bytes = _suite().decrypt(own[0].sealed, private, info=_INFO + own[0].key)
        _remember(own[0].sealed, key)
        return key

    def is_rotation(self, old: bytes, new: bytes) -> bool:
        """Return whether `old` is a retired key, in use here, of the identity that has `new`."""
        with _keys_lock:
            before, now = self._paths.get(old), self._paths.get(new)
        return before is not None and now is not None and before.parent == now.parent / RETIRED

    def check_generation(self, header: Header, where: Any) -> None:
        """Reject a header from before this user's last change of recipients at the same path."""
        if not self._generations:
            return
        # Earlier releases noted the identity alone, which every copy of a file shares
        entries = header.identity.hex(), *_generation_entries(header, where)
        known = max(self._generations.get(entry, 0) for entry in entries)
        if header.generation < known:
            raise SecurityError(
                f"its recipients are those of change {header.generation - 1}, and you have made "
                f"change {known - 1}: an earlier header was put back",
                file=where,
                remedy="find out who did; re-wrap the file with --new-key",
            )

    def remember_generation(self, header: Header, path: Path) -> None:
        """Record that this user has changed the recipients of a file."""
        for entry in _generation_entries(header, path):
            self._generations[entry] = header.generation
            append_generation(self.folder, entry, header.generation)

    def __repr__(self) -> str:
        return f"Keyring of {len(self._paths)} key(s) in {self.folder}"


def _generation_entries(header: Header, path: Path | str) -> set[str]:
    """Return the digests of a file's identity with its path, as given and with links resolved."""
    paths = Path(path).absolute(), Path(path).resolve()
    return {hashlib.sha256(header.identity + bytes(name)).hexdigest() for name in paths}


_chosen: list[Path] = []
_known: dict[bytes, bytes] = {}  # wrapped key-encryption keys -> those of this process
_keys_lock = RLock()  # for `_known` and the private keys of every `Keyring`


def _remember(wrapped: bytes, key: bytes) -> None:
    """Keep a key-encryption key: it opens many files, and what this process has sealed."""
    with _keys_lock:
        while len(_known) >= MOST_KNOWN:
            del _known[next(iter(_known))]
        _known[wrapped] = key


def use(folder: Path | str) -> None:
    """Open sealed files with the keys of this folder from now on, see `security.key_folder`."""
    _chosen[:] = [Path(folder)]


def keyring() -> Keyring:
    """The keys of this process: of `use`, or of MPIDL_KEYS."""
    return _ring(_chosen[0] if _chosen else Path(environment.KEYS.value))


@cache
def _ring(folder: Path) -> Keyring:
    return Keyring(folder)


def forget() -> None:
    """Drop the keys in memory; they are read anew when they are needed."""
    _chosen.clear()
    _known.clear()
    _ring.cache_clear()


def find_recipient(name: str) -> Recipient:
    """The recipient of a sealing certificate.

    Args:
        name: The name of an identity in `KEYS` or in the site, or the path of a certificate (with a
            / or ending in .pem).

    Raises:
        SecurityError: There is none, or it is not valid now.
        DataError: It cannot be read.
    """
    folder = _chosen[0] if _chosen else Path(environment.KEYS.value)
    found, public = load_recipient(name, folder.expanduser())
    return Recipient(_plain(found), public.public_bytes_raw())


def _plain(name: str) -> str:
    """A name with nothing but the letters that a header allows."""
    kept = "".join(c if c.isascii() and (c.isalnum() or c in "_.@+-") else "-" for c in name)
    return kept[:64] or "-"


def rewrapped(
    held: Sequence[Wrapped], add: Sequence[Recipient], remove: Sequence[str]
) -> SealingKey:
    """A new key for the recipients of a header, but for some names, and for more.

    Raises:
        SecurityError: Nobody would be left.
    """
    kept = [Recipient(one.name, one.key) for one in held if one.name not in remove]
    known = {one.key for one in kept}
    return SealingKey.make([*kept, *(one for one in add if one.key not in known)])


def envelope_for(names: Sequence[str]) -> SealingKey:
    """A new key for recipients, see `find_recipient`."""
    return SealingKey.make([find_recipient(name) for name in names])
