"""Where identity meets policy: may this process do that? Also, trust that follows the site's files.

Who holds plain data and keys is not stopped by a check in a process of their own: what a policy
refuses must also be sealed, or behind a server.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from mpidl.errors import ConfigError
from mpidl.security.identity import former
from mpidl.security.identity.identity import SiteTrust, load_identity
from mpidl.security.identity.keystore import site_folder
from mpidl.security.identity.names import Kind, Purpose
from mpidl.security.policy.policy import Decision, Policy
from mpidl.security.policy.signed_policy import load_policy, policy_file, signature_file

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
        site_folder() / former.FILE,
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
