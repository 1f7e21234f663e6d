"""The server's access control interface, with rate limiting and lockout.

A server without an identity requires one token (`mpidl.serving.access.token`). Certificates, signed
tokens and the policy are implemented in `mpidl.serving.access.secured`. The limiters take the
current time in seconds as an argument, and bound their memory by forgetting the least recently seen
clients.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from mpidl.serving.protocol.errors import Forbidden

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject
    from mpidl.serving.access.secured import ServerTls

MAX_ENTRIES = 1 << 14  # default capacity of `RecentEntries`
SCHEME = "bearer "
MAX_TOKEN = 16 << 10  # characters
V = TypeVar("V")


class RecentEntries(Generic[V]):
    """An LRU dictionary with at most `most` entries."""

    def __init__(self, most: int = MAX_ENTRIES) -> None:
        self._most = most
        self._entries: OrderedDict[str, V] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: str) -> V | None:
        """Return the value for `key`, or None, and mark the key as recently used."""
        if key in self._entries:
            self._entries.move_to_end(key)
        return self._entries.get(key)

    def set(self, key: str, value: V) -> None:
        self._entries[key] = value
        self._entries.move_to_end(key)
        if len(self._entries) > self._most:
            self._entries.popitem(last=False)

    def items(self) -> list[tuple[str, V]]:
        """Return all entries, least recently used first, without changing their order."""
        return list(self._entries.items())

    def clear(self) -> None:
        self._entries.clear()


@dataclass
class _Bucket:
    """The state of a rate limiter: the client had `left` requests left at time `at`."""

    left: float
    at: float


class RateLimit:
    """A token bucket rate limiter for each client name.

    Args:
        rate: Requests per second; 0 disables the limit.
        burst: Bucket capacity, the number of requests allowed at once after a pause.
    """

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = max(1.0, float(burst))
        self._buckets: RecentEntries[_Bucket] = RecentEntries()

    def take(self, name: str, now: float) -> bool:
        """Return whether another request is within the limit, and count it if so."""
        if not self._rate:
            return True
        bucket = self._buckets.get(name) or _Bucket(self._burst, now)
        left = min(self._burst, bucket.left + max(0.0, now - bucket.at) * self._rate)
        allowed = left >= 1
        self._buckets.set(name, _Bucket(left - allowed, now))
        return allowed


@dataclass
class _Failures:
    """The failed logins of a client address since time `since`; it is locked until `until`."""

    since: float
    count: int = 0
    until: float = 0.0


class Lockout:
    """Locks out client addresses after repeated authentication failures.

    Args:
        failures: Number of failures within `seconds` that triggers a lockout; 0 disables it.
        seconds: Length of both the counting window and the lockout.
    """

    def __init__(self, failures: int, seconds: float) -> None:
        self._most = failures
        self._seconds = seconds
        self._addresses: RecentEntries[_Failures] = RecentEntries()

    def is_locked(self, address: str, now: float) -> bool:
        failures = self._addresses.get(address)
        return failures is not None and now < failures.until

    def fail(self, address: str, now: float) -> bool:
        """Count a failed authentication, and return whether it triggers a lockout."""
        failures = self._addresses.get(address)
        if failures is None or now - failures.since > self._seconds:
            failures = _Failures(now)
        failures.count += 1
        locks = bool(self._most) and failures.count >= self._most
        if locks:
            failures = _Failures(now, until=now + self._seconds)
        self._addresses.set(address, failures)
        return locks


Record = Callable[..., None]


@dataclass(frozen=True)
class Peer:
    """The address and credentials that a client connection presents.

    Attributes:
        certificate: The client's TLS certificate in DER, if it presented one.
        authorization: The value of the Authorization header, if any.
    """

    address: str
    certificate: bytes | None = None
    authorization: str | None = None


def parse_bearer(header: str | None) -> str | None:
    """Extract the bearer token from an Authorization header, or return None."""
    if header is None or len(header) > MAX_TOKEN or not header.lower().startswith(SCHEME):
        return None
    return header[len(SCHEME) :].strip()


class AccessRules(Protocol):
    """Authenticates and authorizes requests.

    Attributes:
        is_open: Whether every client may do everything.
        has_identity: Whether the server proves its name with a TLS certificate.
    """

    is_open: bool
    has_identity: bool

    def authenticate_peer(self, peer: Peer) -> Subject | None:
        """Authenticate a request and return its subject.

        Raises:
            ServingError: Authentication failed, or the client exceeded its rate limit.
        """

    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        """Return whether a subject has a permission; `name` is the model it applies to, if any."""

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        """Raise `Forbidden` unless a subject has a permission, for the model `name` if given."""


class OpenAccess:
    """Allows every request; for `mpidl serve --no-auth`."""

    is_open = True
    has_identity = False

    def authenticate_peer(self, peer: Peer) -> None:
        return

    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        return True

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        """Allow the action."""


def sees(access: AccessRules, subject: Subject | None, name: str) -> bool:
    """Return whether a client may see that a model exists: if it may use or load the model."""
    return access.may(subject, "infer", name) or access.may(subject, "load", name)


def visible_models(access: AccessRules, subject: Subject | None, names: Iterable[str]) -> list[str]:
    """Return the distinct models that a client may see. If all are hidden, record the refusal."""
    served = list(dict.fromkeys(names))
    visible = [name for name in served if sees(access, subject, name)]
    if served and not visible:
        with suppress(Forbidden):  # its message would reveal the name
            access.require(subject, "infer", served[0])
    return visible


@dataclass(frozen=True)
class AccessControl:
    """A server's access rules and TLS configuration.

    Attributes:
        tls: TLS for both REST and gRPC; None if connections are not encrypted.
        token_file: Path of a file with a bearer token that local clients may use, or "".
    """

    access: AccessRules
    tls: ServerTls | None = None
    token_file: str = ""
