"""Which messages between ranks MPIDL_CHANNEL and the site's file require to be encrypted.

`mpidl launch` uses this module before a script runs, so it imports neither MPI nor NumPy.
"""

from __future__ import annotations

from pathlib import Path

from mpidl.base.environment import CHANNEL, JOB_CERTIFICATE, SECURITY
from mpidl.base.files import read_toml
from mpidl.errors import ConfigError, SecurityError

SCOPES = ("off", "nodes", "all")  # in order of strictness
_lacks_certificate = False


def requested_scope() -> str:
    """Return the stricter scope of MPIDL_CHANNEL and of the site's file, for this process.

    Raises:
        ConfigError: The variable is invalid, or the file cannot be read.
    """
    if CHANNEL.value not in SCOPES:
        what = f"expected nodes, all or off, got {CHANNEL.value!r}"
        raise ConfigError(what, where=CHANNEL.name, remedy="correct the variable")
    return max(CHANNEL.value, _read_site_scope(), key=SCOPES.index)


def _read_site_scope() -> str:
    """Return the site's scope. `mpidl.storage.site_security` validates the file when MPI starts."""
    if not SECURITY.value:
        return "off"
    section = read_toml(Path(SECURITY.value), f"{SECURITY.name}: {SECURITY.value}").get("security")
    channel = section.get("channel", {}) if isinstance(section, dict) else {}
    if not isinstance(channel, dict):
        channel = {"name": channel}
    if channel.get("name", "off") == "off":
        return "off"
    return "nodes" if channel.get("scope", "nodes") == "nodes" else "all"


def has_traffic(scope: str, ranks: int, nodes: int) -> bool:
    """Return whether a job has any messages that `scope` encrypts."""
    return {"off": 0, "nodes": nodes, "all": ranks}[scope] > 1


def missing_certificate(*, agreed: bool = False) -> SecurityError:
    """Return the error for a job that must encrypt its messages, but has no certificate."""
    return SecurityError(
        "encrypted messages between ranks need a certificate of the job, but none is configured",
        setting="security.channel.certificate",
        remedy=f"make one with 'mpidl keys issue --job', and set {JOB_CERTIFICATE.name} to its "
        "folder",
        agreed=agreed,
    )


def set_awaiting_certificate(is_waiting: bool) -> None:
    """Record whether the site's encryption still waits for the certificate of a run's settings."""
    global _lacks_certificate
    _lacks_certificate = is_waiting


def check_may_send() -> None:
    """Raise SecurityError if the site requires encryption, which could not be started."""
    if _lacks_certificate:
        raise missing_certificate(agreed=True)
