"""Signs, loads and applies the site's policy (policy.toml and policy.toml.sig).

The policy is signed with the root key; an unsigned, modified or rolled-back policy is rejected. A
check inside a user's process cannot stop someone who can read the plaintext, so data that the
policy denies must also be encrypted or be available only through a server.
"""

from __future__ import annotations

import hashlib
import hmac
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, ConfigError, SecurityError
from mpidl.security.authority.authority import Authority
from mpidl.security.identity import jws
from mpidl.security.identity.identity import FILE as FORMER_FILE
from mpidl.security.identity.identity import SiteTrust, load_identity
from mpidl.security.identity.keystore import read_public, site_folder, write_public
from mpidl.security.identity.names import Kind, Purpose
from mpidl.security.policy.policy import MAX_BYTES, Decision, Policy, parse_policy

TYPE = "mpidl-policy+jwt"
RESIGN = "find out who changed it; then sign it with 'mpidl policy sign'"


class PolicyStatement(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The data that is signed for a policy file: its hexadecimal SHA-256, site and version."""

    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    site: Annotated[str, msgspec.Meta(max_length=64)]
    version: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)]


def policy_file() -> Path:
    return site_folder() / "policy.toml"


def signature_file(path: Path) -> Path:
    return path.with_name(f"{path.name}.sig")


def sign_policy(path: Path, authority: Authority) -> Policy:
    """Validate a policy file and write its signature.

    Raises:
        ConfigError: The policy is malformed.
        SecurityError: The policy belongs to another site, or is writable by others.
    """
    content = read_public(path, MAX_BYTES)
    policy = parse_policy(content, str(path))
    _check_site(policy, authority.name.site, path)
    digest = hashlib.sha256(content).hexdigest()
    statement = PolicyStatement(digest, policy.rules.site, policy.rules.version)
    text = jws.sign(TYPE, msgspec.json.encode(statement), authority.key)
    write_public(signature_file(path), text.encode())
    return policy


def load_policy(trust: SiteTrust, path: Path | None = None) -> Policy:
    """Read and verify a policy, by default policy.toml in the site's folder.

    Raises:
        ConfigError: The policy is malformed.
        SecurityError: The policy is unsigned, modified or rolled back.
    """
    path = path or policy_file()
    content = read_public(path, MAX_BYTES)
    signature = signature_file(path)
    if not signature.exists():
        raise SecurityError(
            "is not signed", file=path, remedy="read it, then sign it: 'mpidl policy sign'"
        )
    message = jws.parse(read_public(signature, jws.MAX_BYTES), TYPE, signature)
    key = trust.root.public_key()
    assert isinstance(key, Ed25519PublicKey)  # ensured by `SiteTrust.load`
    try:
        statement = decode_json(message.verify(key), PolicyStatement)
    except UNDECODABLE as error:
        raise jws.malformed(signature) from error
    if not hmac.compare_digest(statement.sha256, hashlib.sha256(content).hexdigest()):
        raise SecurityError("was changed after it was signed", file=path, remedy=RESIGN)
    policy = parse_policy(content, str(path))
    _check_site(policy, trust.site, path)
    trust.seen.check("policy", policy.rules.version, str(path))
    return policy


def _check_site(policy: Policy, site: str, path: Path) -> None:
    if policy.rules.site != site:
        raise SecurityError(
            f"belongs to the site {policy.rules.site}, not to {site}",
            file=path,
            remedy="correct its 'site', or use the policy of this site",
        )


# Kind of identity -> the certificate purpose with which it authenticates
PURPOSE: dict[Kind, Purpose] = {
    "person": "login",
    "service": "login",
    "node": "server",
    "job": "job-rank",
}
PAUSE = 1.0  # seconds between checks of the site's files


def open_access(folder: Path, passphrase: bytes | None = None) -> Callable[..., Decision]:
    """Return a function `check(right, object)` that enforces the policy for the keys in `folder`.

    Args:
        passphrase: Passphrase of the key. If None and the key is encrypted, it is prompted for.

    Raises:
        SecurityError: The identity or the policy's signature is invalid.
        ConfigError: The identity is not a person, service, node or job, or the policy is malformed.
    """
    identity = load_identity(folder, passphrase)
    if identity.kind not in PURPOSE:
        raise ConfigError(
            f"a {identity.kind} certificate does not identify a subject to whom the policy can "
            "grant permissions",
            file=folder,
            remedy="name the folder of a person, a service, a node or a job",
        )
    trust = SiteTrust.load()
    subject = trust.verify(identity.chain, PURPOSE[identity.kind])
    return partial(load_policy(trust).require, subject)


class SiteFiles:
    """The site's trust anchors and policy, reloaded by a server whenever their files change.

    It fails closed: after an invalid change, every call raises until the files are fixed.

    Args:
        clock: A monotonic clock in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._checked_at = -PAUSE
        self._state: object = None
        self._loaded: tuple[SiteTrust, Policy] | None = None

    def load(self) -> tuple[SiteTrust, Policy]:
        """Return the trust anchors and the policy, checking the files at most once a second.

        Raises:
            MpidlError: A file is unreadable, malformed, not signed by the site, or rolled back.
        """
        with self._lock:
            if self._loaded is not None and self._clock() - self._checked_at < PAUSE:
                return self._loaded
            state = _state()
            if self._loaded is None or state != self._state:
                self._loaded = None
                trust = SiteTrust.load()
                self._loaded = trust, load_policy(trust)
                self._state = state
            self._checked_at = self._clock()
            return self._loaded


def _state() -> object:
    """Return a value that changes whenever one of the site's files changes."""
    anchors = [site_folder() / name for name in ("root.pem", "revoked.crl", FORMER_FILE)]
    return file_states([*anchors, policy_file(), signature_file(policy_file())])


def file_states(paths: Sequence[Path]) -> list[tuple[int, ...]]:
    """Return the inode, size, modification time and mode of each file, or its error number."""
    states: list[tuple[int, ...]] = []
    for path in paths:
        try:
            status = path.stat()
            states.append((status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode))
        except OSError as error:
            states.append((error.errno or 0, 0, 0, 0))
    return states
