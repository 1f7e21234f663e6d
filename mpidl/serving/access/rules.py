"""What the server asks of every request: who it is from, and whether they may ask that.

Without settings everybody may; `mpidl.serving.access.secured` has the rest, and what it needs.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, Protocol, TypeVar

from mpidl.extras import load_extra
from mpidl.serving.settings import SecuritySettings

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject
    from mpidl.serving.access.secured import ServerTls

MOST = 1 << 14  # of those that are remembered
V = TypeVar("V")


class RecentEntries(Generic[V]):
    """A dictionary of at most `MOST` entries, without the least recently used ones."""

    def __init__(self, most: int = MOST) -> None:
        self._most = most
        self._entries: OrderedDict[str, V] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: str) -> V | None:
        """The value of a key, which is used now."""
        if key in self._entries:
            self._entries.move_to_end(key)
        return self._entries.get(key)

    def set(self, key: str, value: V) -> None:
        """Set the value of a key, which is used now."""
        self._entries[key] = value
        self._entries.move_to_end(key)
        if len(self._entries) > self._most:
            self._entries.popitem(last=False)

    def items(self) -> list[tuple[str, V]]:
        """All keys and values, the least recently used first; none counts as used now."""
        return list(self._entries.items())

    def clear(self) -> None:
        """Forget all."""
        self._entries.clear()


@dataclass
class _Bucket:
    """What is left of a rate: requests, and when that was true."""

    left: float
    at: float


class RateLimit:
    """A token bucket for each name.

    Args:
        rate: Requests a second; 0: any number.
        burst: Requests at once after a pause.
    """

    def __init__(self, rate: float, burst: int) -> None:
        self._rate = rate
        self._burst = max(1.0, float(burst))
        self._buckets: RecentEntries[_Bucket] = RecentEntries()

    def take(self, name: str, now: float) -> bool:
        """Whether one more request is within the limit; it then counts."""
        if not self._rate:
            return True
        bucket = self._buckets.get(name) or _Bucket(self._burst, now)
        left = min(self._burst, bucket.left + max(0.0, now - bucket.at) * self._rate)
        allowed = left >= 1
        self._buckets.set(name, _Bucket(left - allowed, now))
        return allowed


@dataclass
class _Failures:
    """Failures since `since`; `until`: locked."""

    since: float
    count: int = 0
    until: float = 0.0


class Lockout:
    """Refuses addresses that have failed to say who they are too often.

    Args:
        failures: Within `seconds`, after which an address is locked; 0: never.
        seconds: Time for which failures are counted, and an address is locked.
    """

    def __init__(self, failures: int, seconds: float) -> None:
        self._most = failures
        self._seconds = seconds
        self._addresses: RecentEntries[_Failures] = RecentEntries()

    def is_locked(self, address: str, now: float) -> bool:
        """Whether an address is refused whatever it says."""
        found = self._addresses.get(address)
        return found is not None and now < found.until

    def fail(self, address: str, now: float) -> bool:
        """Count a failure; returns whether the address is locked from now on."""
        found = self._addresses.get(address)
        if found is None or now - found.since > self._seconds:
            found = _Failures(now)
        found.count += 1
        locks = bool(self._most) and found.count >= self._most
        if locks:
            found = _Failures(now, until=now + self._seconds)
        self._addresses.set(address, found)
        return locks


Record = Callable[..., None]


@dataclass(frozen=True)
class Peer:
    """Who asks, as far as the connection tells.

    Attributes:
        certificate: Certificate in DER, whose key the client has; None: it has shown none.
        authorization: The header of that name; None: there is none.
    """

    address: str
    certificate: bytes | None = None
    authorization: str | None = None


class AccessRules(Protocol):
    """What the server asks of every request.

    Attributes:
        is_open: Whether everybody may do everything.
    """

    is_open: bool

    def admit(self, peer: Peer) -> Subject | None:
        """Whom a request is from.

        Raises:
            ServingError: It does not say so, or asks too often.
        """

    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        """Whether a subject has a right (to a model)."""

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        """As `may`, but raises `Forbidden`."""


class OpenAccess:
    """Everybody may do everything: for a server that this machine alone can reach."""

    is_open = True

    def admit(self, peer: Peer) -> None:
        """See `AccessRules`."""
        return

    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        """See `AccessRules`."""
        return True

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        """See `AccessRules`."""


def sees(access: AccessRules, subject: Subject | None, name: str) -> bool:
    """Whether a subject may know of a model."""
    return access.may(subject, "infer", name) or access.may(subject, "load", name)


@dataclass(frozen=True)
class AccessControl:
    """How clients come in.

    Attributes:
        tls: Certificates and keys of both protocols; None: connections are not encrypted.
        token_file: File with a token that clients may show, or "".
    """

    access: AccessRules
    tls: ServerTls | None = None
    token_file: str = ""


def control_access(settings: SecuritySettings, record: Record) -> AccessControl:
    """How clients of a server come in.

    Args:
        settings: The section [security]; without an identity everybody may ask.
        record: Told what is refused: name of the event, and fields.

    Raises:
        MpidlError: The identity, the site's files or its policy are not right.
    """
    if not settings.identity:
        return AccessControl(OpenAccess())
    load_extra("cryptography", "serving with certificates")
    from mpidl.serving.access.secured import open_secured

    return open_secured(settings, record)
