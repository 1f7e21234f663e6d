"""Compares the validity of a job's certificates with the time that the job needs."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

from mpidl.errors import SecurityError
from mpidl.security.identity.identity import SiteTrust, key_folder
from mpidl.security.identity.keystore import Chain, load_certificates
from mpidl.security.identity.names import RULES, Purpose
from mpidl.security.identity.revocation import REFRESH
from mpidl.security.identity.validation import holder


def verify_at_issue(chain: Chain, purpose: Purpose) -> None:
    """Raise SecurityError unless a chain was valid when it was issued, and is not revoked."""
    issued = max(certificate.not_valid_before_utc for certificate in chain)
    SiteTrust.load().verify(chain, purpose, min(issued, chain[0].not_valid_after_utc))


def has_only_expired(chain: Chain, purpose: Purpose) -> bool:
    """Return whether a rejected chain belongs to a job, and would be valid after a renewal."""
    try:
        verify_at_issue(chain, purpose)
    except SecurityError:
        return False
    return holder(chain[0]).kind == "job"


def explain_renewal(folder: Path) -> str:
    """Return the advice on how to extend the certificates of the job in `folder`."""
    name = holder(load_certificates(folder / "certificate.pem")[0])
    out = "" if folder == key_folder(name.name) else f" --out {shlex.quote(str(folder))}"
    return (
        f"renew it with 'mpidl keys issue --job {name.name} --by {name.submitter} --replace "
        f"--lifetime {RULES['job'].longest.days}d{out}', which keeps its files readable"
    )


def describe_expiries(folder: Path, seconds: float) -> Iterator[str]:
    """Yield a warning for the job's certificate and the revocation list if they end too early.

    Args:
        folder: The job's key folder.
        seconds: The job's time limit.

    Raises:
        SecurityError: The certificate is missing, revoked, or not from this site.
    """
    chain = load_certificates(folder / "certificate.pem")
    now = datetime.now(UTC)
    ends = [
        ("the job's certificate", chain[0].not_valid_after_utc, explain_renewal(folder)),
        ("the certificate revocation list", SiteTrust.load().revocations.until, REFRESH),
    ]
    for issuer in chain[1:]:
        remedy = "replace it with 'mpidl keys rotate', and renew the job's certificate"
        ends.append(("the submitter's certificate", issuer.not_valid_after_utc, remedy))
    for name, end, remedy in ends:
        if end < now:
            yield f"{name} expired at {end:%F %R} UTC: {remedy}"
        elif end < now + timedelta(seconds=seconds):
            yield (
                f"{name} expires at {end:%F %R} UTC, before the time limit of {seconds / 3600:.3g} "
                f"h has passed, so the job may fail at its start or at a requeue: {remedy}"
            )
    verify_at_issue(chain, "job-rank")
