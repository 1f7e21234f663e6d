"""Where identity meets policy: may this process do that? Also, trust that follows the site's files.

Who holds plain data and keys is not stopped by a check in a process of their own: what a policy
refuses must also be sealed, or behind a server.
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

from mpidl.errors import UNDECODABLE, ConfigError, SecurityError
from mpidl.security.authority.authority import Authority
from mpidl.security.identity import jws
from mpidl.security.identity.identity import FILE as FORMER_FILE
from mpidl.security.identity.identity import SiteTrust, load_identity
from mpidl.security.identity.keystore import read_public, site_folder, write_public
from mpidl.security.identity.names import Kind, Purpose
from mpidl.security.policy.policy import MOST_BYTES, Decision, Policy, parse_policy

TYPE = "mpidl-policy+jwt"
RESIGN = "find out who changed it; then sign it with 'mpidl policy sign'"


class PolicyStatement(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """What is signed of a policy.

    Attributes:
        sha256: The digest of the policy's file, in hexadecimal.
    """

    sha256: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    site: Annotated[str, msgspec.Meta(max_length=64)]
    version: Annotated[int, msgspec.Meta(ge=1, le=1 << 53)]


def policy_file() -> Path:
    """The site's policy."""
    return site_folder() / "policy.toml"


def signature_file(path: Path) -> Path:
    """Where the signature of a policy is."""
    return path.with_name(f"{path.name}.sig")


def sign_policy(path: Path, authority: Authority) -> Policy:
    """Sign a policy.

    Raises:
        ConfigError: It is malformed.
        SecurityError: It is of another site, or others could change it.
        DataError: It cannot be read.
        OSError: Its signature cannot be written.
    """
    content = read_public(path, MOST_BYTES)
    policy = parse_policy(content, str(path))
    _check_site(policy, authority.name.site, path)
    text = jws.sign(TYPE, msgspec.json.encode(_statement(content, policy)), authority.key)
    write_public(signature_file(path), text.encode())
    return policy


def load_policy(trust: SiteTrust, path: Path | None = None) -> Policy:
    """The site's policy.

    Args:
        path: The file of the policy; None: policy.toml in the site's folder.

    Raises:
        ConfigError: It is malformed.
        SecurityError: It is not the one that the site has signed last.
        DataError: A file cannot be read.
    """
    path = path or policy_file()
    content = read_public(path, MOST_BYTES)
    signature = signature_file(path)
    if not signature.exists():
        raise SecurityError(
            "is not signed", file=path, remedy="read it, then sign it: 'mpidl policy sign'"
        )
    message = jws.parse(read_public(signature, jws.MOST_BYTES), TYPE, signature)
    key = trust.root.public_key()
    assert isinstance(key, Ed25519PublicKey)  # `SiteTrust.load` has seen to it
    try:
        statement = msgspec.json.decode(message.verify(key), type=PolicyStatement)
    except UNDECODABLE as error:
        raise jws.malformed(signature) from error
    if not hmac.compare_digest(statement.sha256, hashlib.sha256(content).hexdigest()):
        raise SecurityError("was changed after it was signed", file=path, remedy=RESIGN)
    policy = parse_policy(content, str(path))
    _check_site(policy, trust.site, path)
    trust.seen.check("policy", policy.rules.version, str(path))
    return policy


def _statement(content: bytes, policy: Policy) -> PolicyStatement:
    digest = hashlib.sha256(content).hexdigest()
    return PolicyStatement(digest, policy.rules.site, policy.rules.version)


def _check_site(policy: Policy, site: str, path: Path) -> None:
    if policy.rules.site != site:
        raise SecurityError(
            f"is of the site {policy.rules.site}, not of {site}",
            file=path,
            remedy="correct its 'site', or use the policy of this site",
        )


# What a process shows that it is, by the kind of its identity
PURPOSE: dict[Kind, Purpose] = {
    "person": "login",
    "service": "login",
    "node": "server",
    "job": "job-rank",
}
PAUSE = 1.0  # seconds between looks at the site's files


def open_access(folder: Path, passphrase: bytes | None = None) -> Callable[..., Decision]:
    """`Policy.require` for the holder of an identity: takes a right, and the object that it is for.

    Args:
        passphrase: Decrypts its key; asked for if the key is encrypted and this is None.

    Raises:
        SecurityError: The identity is not valid, or the policy is not the site's.
        ConfigError: It may stand for nobody; or the policy is malformed.
        DataError: A file cannot be read.
    """
    identity = load_identity(folder, passphrase)
    if identity.kind not in PURPOSE:
        raise ConfigError(
            f"a {identity.kind} certificate does not identify a subject",
            file=folder,
            remedy="name the folder of a person, a service, a node or a job",
        )
    trust = SiteTrust.load()
    subject = trust.verify(identity.chain, PURPOSE[identity.kind])
    return partial(load_policy(trust).require, subject)


class SiteFiles:
    """The site's trust and policy as they are now: a server reads them again when they change.

    A change that is not valid raises at each look until it is mended: nothing is answered from
    what was valid before.

    Args:
        clock: Returns seconds that never go back.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._looked = -PAUSE
        self._state: object = None
        self._found: tuple[SiteTrust, Policy] | None = None

    def load(self) -> tuple[SiteTrust, Policy]:
        """Trust and policy; looks at the files once a second at most.

        Raises:
            SecurityError: They are not the site's, or older than others that were seen.
            ConfigError: The policy is malformed.
            DataError: They cannot be read.
        """
        with self._lock:
            if self._found is not None and self._clock() - self._looked < PAUSE:
                return self._found
            state = _state()
            if self._found is None or state != self._state:
                self._found = None
                trust = SiteTrust.load()
                self._found = trust, load_policy(trust)
                self._state = state
            self._looked = self._clock()
            return self._found


def _state() -> object:
    """What changes when a file of the site does."""
    policy = policy_file()
    files = [
        site_folder() / "root.pem",
        site_folder() / "revoked.crl",
        site_folder() / FORMER_FILE,
        policy,
        signature_file(policy),
    ]
    return file_states(files)


def file_states(paths: Sequence[Path]) -> list[tuple[int, ...]]:
    """What tells one state of files from another, also where some are missing."""
    states: list[tuple[int, ...]] = []
    for path in paths:
        try:
            found = path.stat()
            states.append((found.st_ino, found.st_size, found.st_mtime_ns, found.st_mode))
        except OSError as error:
            states.append((error.errno or 0, 0, 0, 0))
    return states
