"""Names of people, services, nodes and jobs, and the certificate rules for each kind.

A name is a SPIFFE URI (https://spiffe.io, X.509-SVID): `spiffe://SITE/person/ada`,
`spiffe://SITE/job/SUBMITTER/ID` for a job, or `spiffe://SITE` for the root. Purposes are extended
key usages (RFC 5280, 4.2.1.12): standard OIDs if other programs check them, and otherwise OIDs
under a UUID arc, which needs no registration (ITU-T X.667).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID, ObjectIdentifier

from mpidl.errors import ConfigError, nearest

Kind = Literal["person", "service", "node", "job", "submit", "servers", "site"]
Purpose = Literal["login", "server", "sign", "job-rank", "seal", "tokens"]

ARC = "2.25.126522205916278197752290253048797462529"
PURPOSES: dict[Purpose, ObjectIdentifier] = {
    "login": ExtendedKeyUsageOID.CLIENT_AUTH,
    "server": ExtendedKeyUsageOID.SERVER_AUTH,
    "sign": ExtendedKeyUsageOID.CODE_SIGNING,
    "job-rank": ObjectIdentifier(f"{ARC}.1"),
    "seal": ObjectIdentifier(f"{ARC}.2"),
    "tokens": ObjectIdentifier(f"{ARC}.3"),
}


@dataclass(frozen=True)
class CertificateRules:
    """The limits for the certificates of one kind of holder, such as a person or a job.

    Attributes:
        purposes: The uses (extended key usages) that such a certificate may allow.
        longest: Maximum lifetime.
        usual: Default lifetime.
    """

    purposes: frozenset[Purpose]
    longest: timedelta
    usual: timedelta


def _rules(purposes: set[Purpose], longest: timedelta, usual: timedelta) -> CertificateRules:
    return CertificateRules(frozenset(purposes), longest, usual)


YEAR = timedelta(days=366)
# Kind of issuer -> maximum path length (number of intermediate issuers below it)
ISSUERS: dict[Kind, int] = {"site": 1, "submit": 0, "servers": 0}
# A `submit` certificate only issues certificates for a person's jobs, and a `servers` certificate
# only issues the certificates that servers present to browsers
RULES: dict[Kind, CertificateRules] = {
    "site": _rules(set(), 20 * YEAR, 10 * YEAR),
    "person": _rules({"login", "sign", "seal", "tokens"}, 2 * YEAR, YEAR),
    "service": _rules({"login", "server", "sign", "seal", "tokens"}, 2 * YEAR, YEAR),
    "node": _rules({"server"}, 2 * YEAR, YEAR),
    "submit": _rules({"job-rank", "sign", "seal"}, YEAR, YEAR),
    "job": _rules({"job-rank", "sign", "seal"}, timedelta(days=14), timedelta(days=1)),
    "servers": _rules({"server"}, 20 * YEAR, 10 * YEAR),
}

_WORD = r"[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?"
WORD = re.compile(_WORD)
_URI = re.compile(rf"spiffe://({_WORD})(?:/([a-z]+)/({_WORD})(?:/({_WORD}))?)?")


@dataclass(frozen=True)
class Name:
    """The name of a certificate's holder.

    Attributes:
        site: The site (SPIFFE trust domain), such as "cluster.example.org".
        name: The holder's name, or the job id chosen by the submitter. Empty for a site.
        submitter: For a job, the person or service that submitted it; otherwise empty.
    """

    site: str
    kind: Kind
    name: str = ""
    submitter: str = ""

    @property
    def uri(self) -> str:
        """Return the name as a URI."""
        if self.kind == "site":
            return f"spiffe://{self.site}"
        owner = f"{self.submitter}/" if self.kind == "job" else ""
        return f"spiffe://{self.site}/{self.kind}/{owner}{self.name}"

    @property
    def distinguished(self) -> x509.Name:
        """The X.509 distinguished name: organization, units (kind, submitter), common name."""
        parts = [
            (NameOID.ORGANIZATION_NAME, self.site),
            (NameOID.ORGANIZATIONAL_UNIT_NAME, self.kind),
        ]
        parts += [(NameOID.ORGANIZATIONAL_UNIT_NAME, self.submitter)] if self.submitter else []
        parts += [(NameOID.COMMON_NAME, self.name)] if self.name else []
        return x509.Name([x509.NameAttribute(key, value) for key, value in parts])

    def __str__(self) -> str:
        owner = f" of {self.submitter}" if self.submitter else ""
        return f"{self.kind}:{self.name or self.site}{owner}"


def parse_uri(uri: str) -> Name | None:
    """Parse an untrusted SPIFFE URI; return None if it is not a valid name."""
    match = _URI.fullmatch(uri) if len(uri) < 512 else None
    if match is None:
        return None
    site, word, first, second = match.groups()
    if word is None:
        return make_name(site, "site")
    kind = next((known for known in RULES if known == word), None)
    if kind is None:
        return None
    name, submitter = (first, "") if second is None else (second, first)
    return make_name(site, kind, name, submitter)


def make_name(site: str, kind: Kind, name: str = "", submitter: str = "") -> Name | None:
    """Return a `Name`, or None if any part is malformed."""
    words = [word for word in (site, name, submitter) if word]
    good = all(WORD.fullmatch(word) and ".." not in word for word in words)
    complete = bool(site) and bool(name) == (kind != "site") and bool(submitter) == (kind == "job")
    return Name(site, kind, name, submitter) if good and complete else None


def check_name(site: str, kind: Kind, name: str = "", submitter: str = "") -> Name:
    """Return a `Name` from user input. Raises ConfigError if any part is malformed."""
    checked = make_name(site, kind, name, submitter)
    if checked is None:
        words = [word for word in (site, name, submitter) if word]
        raise ConfigError(
            f"{kind} {' '.join(repr(word[:80]) for word in words)}: not a valid name",
            remedy="use 1 to 64 lowercase letters, digits, '.', '-', '_'; begin and end with a "
            "letter or digit, no two dots in a row",
        )
    return checked


def check_kind(kind: str) -> Kind:
    """Validate a kind of certificate holder, such as "person". Raises ConfigError if unknown."""
    for known in RULES:
        if kind == known:
            return known
    raise ConfigError(
        f"there is no kind of certificate holder called {kind[:80]!r}", remedy=nearest(kind, RULES)
    )
