"""Reads and writes key and certificate files, with permission checks and passphrases.

A private key is rejected if anyone but its owner can read or replace it; a certificate, CRL or
policy is rejected if anyone but its owner can replace it. Private keys are PKCS #8 in PEM,
encrypted with AES-256 under a key derived by scrypt (RFC 8018, RFC 7914), as with `openssl pkcs8
-topk8 -scrypt`. `BestAvailableEncryption` of `cryptography` 50 is not used because it applies only
2048 rounds of PBKDF2.
"""

from __future__ import annotations

import base64
import errno
import fcntl
import getpass
import os
import secrets
import shlex
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TypeVar

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from cryptography.hazmat.primitives.padding import PKCS7

from mpidl.base import environment
from mpidl.base.files import publish, read_error
from mpidl.errors import SecurityError
from mpidl.security.identity.certificates import MAX_BYTES, integer, load_chain, tlv

PrivateKey = Ed25519PrivateKey | X25519PrivateKey | EllipticCurvePrivateKey

MAX_KEY_BYTES = 4096
MAX_PASSPHRASE = 1024
LEAST_PASSPHRASE = 12
PATIENCE = 300  # timeout in seconds of the passphrase command, which may prompt a user
# As strong as OWASP asks for, within the 32 MiB that OpenSSL allows
SCRYPT_COST, SCRYPT_BLOCK, SCRYPT_PARALLEL = 1 << 14, 8, 5
ENCRYPTED = b"-----BEGIN ENCRYPTED PRIVATE KEY-----\n"
OTHERS_READ = stat.S_IRWXG | stat.S_IRWXO
OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH


def keys_folder() -> Path:
    """Return the folder of identities (MPIDL_KEYS)."""
    return Path(environment.KEYS.value).expanduser()


def site_folder() -> Path:
    """Return the public folder of the site (MPIDL_SITE)."""
    return Path(environment.SITE.value).expanduser()


def read_private(path: Path, limit: int = MAX_KEY_BYTES) -> bytes:
    """Read a secret file of at most `limit` bytes.

    Raises:
        SecurityError: Others can read or replace the file, or it is a symbolic link, too large, or
            owned by another user.
        DataError: The file cannot be read.
    """
    return _read(path, limit, private=True)


def read_public(path: Path, limit: int) -> bytes:
    """Read a file that others may read but not modify. Its folder may belong to another user."""
    return _read(path, limit, private=False)


def _read(path: Path, limit: int, *, private: bool) -> bytes:
    try:
        folder = path.parent.stat()
        # O_NONBLOCK: do not hang if the file was replaced by a named pipe
        handle = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(handle, "rb") as file:
            _check_access(path, os.fstat(handle), folder, private)
            content = file.read(limit + 1)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise _refuse(path, "is a symbolic link", "put the file itself there") from error
        raise read_error(error, path, "restore it from a backup") from error
    if len(content) > limit:
        raise _refuse(path, f"has more than {limit} bytes", "check that it is the right file")
    return content


def _check_access(path: Path, file: os.stat_result, folder: os.stat_result, private: bool) -> None:
    """Reject a file that others can modify, replace or (if `private`) read."""
    trusted = {0, os.geteuid()} | (set() if private else {folder.st_uid})
    if not stat.S_ISREG(file.st_mode):
        raise _refuse(path, "is not a regular file", "put the file itself there")
    if file.st_uid not in trusted or folder.st_uid not in trusted:
        raise _refuse(
            path, "the file or its folder belongs to another user", "use your own, or chown it"
        )
    if folder.st_mode & OTHERS_WRITE:
        remedy = f"chmod go-w {path.parent}"
        raise _refuse(path, "others can replace it: they can write to its folder", remedy)
    if file.st_mode & (OTHERS_READ if private else OTHERS_WRITE):
        verb, mode = ("read", "600") if private else ("change", "go-w")
        raise _refuse(
            path, f"others can {verb} it", f"chmod {mode} {path}; it may already be compromised"
        )


def _refuse(path: Path, what: str, remedy: str) -> SecurityError:
    return SecurityError(what, file=path, remedy=remedy)


def make_folder(path: Path, mode: int = 0o700) -> None:
    """Create a folder and its missing parents with `mode`, regardless of the umask."""
    if path.exists():
        return
    make_folder(path.parent, mode)
    path.mkdir(exist_ok=True)
    path.chmod(mode)


@contextmanager
def locked_folder(folder: Path) -> Iterator[None]:
    """Hold an exclusive lock on a folder, waiting for any other process that holds it."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(handle, fcntl.LOCK_EX)
        yield
    finally:
        os.close(handle)


def write_private(path: Path, content: bytes) -> None:
    """Write a file atomically with mode 0600. It is never readable by others."""
    _write(path, content, 0o600)


def write_public(path: Path, content: bytes) -> None:
    """Write a file atomically with mode 0644."""
    _write(path, content, 0o644)


def _write(path: Path, content: bytes, mode: int) -> None:
    partial = path.with_name(f".{path.name}.{secrets.token_hex(8)}")
    handle = os.open(partial, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    try:
        with open(handle, "wb") as file:
            file.write(content)
        publish(partial, path, mode=mode)
    except BaseException:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise


def ask_passphrase(what: str, *, new: bool = False) -> bytes:
    """Get a passphrase from the configured file or command, or else prompt for it.

    Args:
        what: The key's holder or file, shown in the prompt.
        new: The passphrase is being set: ask for confirmation and enforce a minimum length.

    Raises:
        SecurityError: No source is available, or a new passphrase is too short.
    """
    file, command = environment.PASSPHRASE_FILE.value, environment.PASSPHRASE_COMMAND.value
    if file:
        passphrase = read_private(Path(file), MAX_PASSPHRASE).rstrip(b"\r\n")
    elif command:
        passphrase = _ask_command(command, what)
    elif sys.stdin is not None and sys.stdin.isatty():
        passphrase = getpass.getpass(f"passphrase of {what}: ").encode()
        if new and getpass.getpass("repeat the passphrase: ").encode() != passphrase:
            raise SecurityError(
                "the two entries differ: the same passphrase must be typed twice",
                where="passphrase",
                remedy="start again",
            )
    else:
        raise SecurityError(
            f"the passphrase of {what} cannot be prompted for: there is no terminal",
            where="passphrase",
            remedy="run the command in a terminal, or set MPIDL_PASSPHRASE_FILE to a file of mode "
            "0600 or MPIDL_PASSPHRASE_COMMAND to a command that prints it",
        )
    if new and len(passphrase) < LEAST_PASSPHRASE:
        raise SecurityError(
            f"the new passphrase has less than {LEAST_PASSPHRASE} characters",
            where="passphrase",
            remedy="choose a longer passphrase, such as five unrelated words",
        )
    return passphrase


@cache
def _ask_command(command: str, what: str) -> bytes:
    """Run the passphrase command, with `what` (the key's name) in MPIDL_KEY. Results are cached."""
    try:
        done = subprocess.run(
            shlex.split(command),
            stdout=subprocess.PIPE,
            env=os.environ | {"MPIDL_KEY": what},
            timeout=PATIENCE,
            check=True,
        )
        passphrase = done.stdout.rstrip(b"\r\n")
        if not 0 < len(passphrase) <= MAX_PASSPHRASE:
            raise ValueError(f"it printed {len(passphrase)} bytes, expected 1 to {MAX_PASSPHRASE}")
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        # the text of the error may hold what was printed
        reason = str(error) if isinstance(error, (OSError, ValueError)) else type(error).__name__
        raise SecurityError(
            f"the command for the passphrase of {what} failed: {reason}",
            where=environment.PASSPHRASE_COMMAND.name,
            remedy="run it by hand: it has to print the passphrase, and nothing else",
        ) from None
    return passphrase


def load_key(path: Path, passphrase: bytes | None = None) -> PrivateKey:
    """Read a private key, prompting for the passphrase if one is needed and none is given.

    Raises:
        SecurityError: The passphrase is wrong, or the file is damaged or readable by others.
    """
    content = read_private(path)
    if not content.startswith(ENCRYPTED):
        passphrase = None
    elif passphrase is None:
        passphrase = ask_passphrase(str(path))
    try:
        key = serialization.load_pem_private_key(content, passphrase)
    except (ValueError, TypeError, UnsupportedAlgorithm, MemoryError):
        key = None
    if not isinstance(key, PrivateKey):
        raise SecurityError(
            "the passphrase is wrong, or the file is damaged",
            file=path,
            remedy="type it again; a forgotten passphrase cannot be recovered: 'mpidl keys issue' "
            "makes new keys",
        )
    return key


def is_encrypted(path: Path) -> bool:
    """Return whether a private key file needs a passphrase."""
    return read_private(path).startswith(ENCRYPTED)


def passphrase_of(path: Path, what: str) -> bytes | None:
    """Get the passphrase for a key file (see `ask_passphrase`), or None if it needs none."""
    return ask_passphrase(what) if is_encrypted(path) else None


def dump_key(key: PrivateKey, passphrase: bytes | None) -> bytes:
    """Encode a private key as PKCS #8 in PEM, encrypted if a passphrase is given."""
    plain = key.private_bytes(
        serialization.Encoding.DER,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    if passphrase is None:
        return _pem("PRIVATE KEY", plain)
    salt, start = secrets.token_bytes(16), secrets.token_bytes(16)
    cost = {"n": SCRYPT_COST, "r": SCRYPT_BLOCK, "p": SCRYPT_PARALLEL}
    secret = Scrypt(salt=salt, length=32, **cost).derive(passphrase)
    padder, cipher = PKCS7(128).padder(), Cipher(algorithms.AES(secret), modes.CBC(start))
    encryptor = cipher.encryptor()
    box = encryptor.update(padder.update(plain) + padder.finalize()) + encryptor.finalize()
    numbers = b"".join(integer(number) for number in cost.values())
    derivation = tlv(0x30, _SCRYPT + tlv(0x30, tlv(4, salt) + numbers))
    scheme = tlv(0x30, _AES256_CBC + tlv(4, start))
    algorithm = tlv(0x30, _PBES2 + tlv(0x30, derivation + scheme))
    return _pem("ENCRYPTED PRIVATE KEY", tlv(0x30, algorithm + tlv(4, box)))


_PBES2 = tlv(6, bytes.fromhex("2a864886f70d01050d"))  # 1.2.840.113549.1.5.13
_SCRYPT = tlv(6, bytes.fromhex("2b06010401da47040b"))  # 1.3.6.1.4.1.11591.4.11
_AES256_CBC = tlv(6, bytes.fromhex("60864801650304012a"))  # 2.16.840.1.101.3.4.1.42


def _pem(label: str, content: bytes) -> bytes:
    text = base64.b64encode(content).decode()
    lines = [text[start : start + 64] for start in range(0, len(text), 64)]
    return "\n".join([f"-----BEGIN {label}-----", *lines, f"-----END {label}-----", ""]).encode()


K = TypeVar("K", bound=PrivateKey)
Chain = tuple[x509.Certificate, ...]

MATCH = "restore the certificate that belongs to this key, or request new keys"


def load_certificates(path: Path) -> Chain:
    """Read a certificate chain from a file, without validating it."""
    return load_chain(read_public(path, MAX_BYTES), str(path))


def load_pair(
    key: Path, certificates: Path, kind: type[K], passphrase: bytes | None = None
) -> tuple[K, Chain]:
    """Read a private key and its certificate chain. `SiteTrust.verify` validates the chain.

    Args:
        kind: The class that the key must have.
        passphrase: Passphrase of the key. If None and the key is encrypted, it is prompted for.

    Raises:
        SecurityError: The key is readable by others or does not match the leaf certificate, or the
            passphrase is wrong.
    """
    chain = load_certificates(certificates)
    private_key = load_key(key, passphrase)
    check_pair(private_key, chain[0], key)
    if not isinstance(private_key, kind):
        raise mismatch(key)
    return private_key, chain


def check_pair(key: PrivateKey, certificate: x509.Certificate, where: Path) -> None:
    """Raise SecurityError if the key from the file `where` does not match `certificate`."""
    if key.public_key() != certificate.public_key():
        raise mismatch(where)


def mismatch(where: Path) -> SecurityError:
    """Return the error for a private key that does not match its certificate."""
    return SecurityError("is not the key of its certificate", file=where, remedy=MATCH)
