"""Short-lived bearer tokens for server clients: JSON Web Tokens (RFC 7519) signed with Ed25519.

A token names a subject, one audience, the roles it is limited to, and an expiry time. It embeds the
signer's certificate chain, which must have the purpose "tokens". A token's id has the form of a
certificate serial number, so the site's revocation list can revoke tokens too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.errors import UNDECODABLE, ConfigError, SecurityError
from mpidl.security.identity import jws
from mpidl.security.identity.certificates import SKEW
from mpidl.security.identity.identity import SiteIdentity, SiteTrust
from mpidl.security.identity.subject import Subject

TYPE = "mpidl+jwt"
LONGEST = timedelta(hours=24)
MAX_ROLES = 16
MAX_KNOWN = 1024  # accepted tokens that are kept
WHERE = "token"
RENEW = "ask for a new token ('mpidl keys token')"

Word = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9](?:[a-z0-9._-]{0,62}[a-z0-9])?\Z")]
Seconds = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]


class Claims(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The claims of a token; all are required.

    Attributes:
        iss: The signer, such as "service:portal".
        sub: The name of the token's holder.
        aud: The name of the server that accepts the token.
        roles: The roles that the token is limited to.
        iat: Time of issue, in Unix seconds.
        exp: Time of expiry, in Unix seconds.
        jti: The token's id, 40 hexadecimal digits.
    """

    iss: Annotated[str, msgspec.Meta(max_length=128)]
    sub: Word
    aud: Word
    roles: Annotated[tuple[Word, ...], msgspec.Meta(min_length=1, max_length=MAX_ROLES)]
    iat: Seconds
    exp: Seconds
    jti: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{40}\Z")]


def make_token(
    signer: SiteIdentity,
    subject: str,
    audience: str,
    roles: Sequence[str],
    lifetime: timedelta,
    at: datetime | None = None,
) -> str:
    """Create and sign a token.

    Args:
        signer: The signing identity. Its certificate must allow the purpose "tokens", or servers
            reject the token.
        audience: The name of the server that accepts the token.
        lifetime: Validity from `at`, between 1 second and 24 hours.
        at: Timezone-aware time of issue; by default now.

    Raises:
        ConfigError: A name, a role or the lifetime is invalid.
    """
    start = int((at or datetime.now(UTC)).timestamp())
    if not timedelta(seconds=1) <= lifetime <= LONGEST:
        raise ConfigError(
            f"a token cannot be valid for {lifetime}", remedy=f"choose at most {LONGEST}"
        )
    claims = {
        "iss": f"{signer.kind}:{signer.name}",
        "sub": subject,
        "aud": audience,
        "roles": list(roles),
        "iat": start,
        "exp": start + int(lifetime.total_seconds()),
        "jti": f"{x509.random_serial_number():040x}",
    }
    try:
        content = msgspec.json.encode(decode_tree(claims, Claims))
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"invalid token claims: {error}",
            remedy="use lowercase letters, digits, '.', '-', '_' in names, and 1 to 16 roles",
        ) from error
    return jws.sign(TYPE, content, signer.key, signer.chain)


def read_audience(text: str, file: Path) -> str:
    """Return the audience of a client's own token, without verifying the token."""
    try:
        return decode_json(jws.parse(text, TYPE, file).payload, Claims).aud
    except UNDECODABLE as error:
        raise jws.malformed(file) from error


@dataclass(frozen=True)
class Known:
    """A verified token in the cache. `until` is when the first of its signer's certificates
    expires.
    """

    subject: Subject
    claims: Claims
    until: datetime


@dataclass(frozen=True)
class TokenVerifier:
    """Verifies tokens. Create a new verifier whenever the `SiteTrust` changes.

    Clients send their token with every request, so valid tokens are cached and only their times are
    checked again.

    Attributes:
        audience: The name of this server.
        known: The cache, keyed by the encoded token.
    """

    trust: SiteTrust
    audience: str
    known: dict[str | bytes, Known] = field(default_factory=dict, repr=False, compare=False)

    def verify(self, text: str | bytes, at: datetime | None = None) -> Subject:
        """Verify an untrusted token at time `at` (default: now) and return its subject.

        Raises:
            SecurityError: The token is invalid. A server must not reveal the reason to the client.
        """
        now = at or datetime.now(UTC)
        entry = self.known.get(text)
        if entry is None or now > entry.until or now > self.trust.revocations.until:
            entry = self._verify(text, now)
            if len(self.known) >= MAX_KNOWN:
                self.known.clear()
            self.known[text] = entry
        _check_time(entry.claims, now)
        return entry.subject

    def _verify(self, text: str | bytes, now: datetime) -> Known:
        message = jws.parse(text, TYPE, WHERE)
        chain = message.chain()
        signer = self.trust.verify(chain, "tokens", now=now)
        key = chain[0].public_key()
        assert isinstance(key, Ed25519PublicKey)  # ensured by `SiteTrust.verify`
        try:
            claims = decode_json(message.verify(key), Claims)
        except UNDECODABLE as error:
            raise jws.malformed(WHERE) from error
        self._check(claims, signer)
        _check_time(claims, now)
        expires = datetime.fromtimestamp(claims.exp, UTC)
        issuer = f"{signer.kind}:{signer.name}"
        subject = Subject(
            signer.site, "token", claims.sub, claims.jti, expires, issuer=issuer, roles=claims.roles
        )
        whole = (*chain, self.trust.root_of(chain))
        ends = [certificate.not_valid_after_utc for certificate in whole]
        return Known(subject, claims, min(ends))

    def _check(self, claims: Claims, signer: Subject) -> None:
        if claims.iss != f"{signer.kind}:{signer.name}":
            raise _refuse("names another signer than its certificate")
        if claims.aud != self.audience:
            raise _refuse(f"is for {claims.aud}, not for {self.audience}")
        if claims.exp <= claims.iat or claims.exp - claims.iat > LONGEST.total_seconds():
            raise _refuse("is valid for longer than a token may be")
        if int(claims.jti, 16) in self.trust.revocations.serials:
            raise _refuse("was revoked")


def _check_time(claims: Claims, now: datetime) -> None:
    skew, seconds = SKEW.total_seconds(), now.timestamp()
    if seconds < claims.iat - skew:
        raise _refuse("is not valid yet")
    if seconds > claims.exp + skew:
        raise _refuse("has expired")


def _refuse(reason: str) -> SecurityError:
    return SecurityError(reason, where=WHERE, remedy=RENEW)
