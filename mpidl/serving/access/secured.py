"""Server-side TLS, authentication by certificate or bearer token, and policy enforcement.

A client that fails authentication always gets the same error; the reason goes to the audit log. The
server's certificate and the site's roots may be renewed while the server runs.
"""

from __future__ import annotations

import asyncio
import hashlib
import ssl
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from mpidl.base.extras import load_extra
from mpidl.base.log import logger
from mpidl.errors import MpidlError, SecurityError
from mpidl.security.identity import keystore
from mpidl.security.identity.certificates import MALFORMED, dump_chain, fingerprint
from mpidl.security.identity.identity import SiteIdentity, SiteTrust, load_identity, named_folder
from mpidl.security.identity.keystore import Chain, check_pair, load_certificates, load_pair
from mpidl.security.identity.subject import Subject
from mpidl.security.policy.access import SiteFiles, file_states
from mpidl.security.policy.policy import Policy
from mpidl.security.policy.tokens import TokenVerifier
from mpidl.serving.access.rules import (
    AccessControl,
    Lockout,
    Peer,
    RateLimit,
    RecentEntries,
    Record,
    parse_bearer,
)
from mpidl.serving.access.tls import KEY, tls_context
from mpidl.serving.protocol.errors import Forbidden, TooMany, Unauthenticated, Unavailable
from mpidl.serving.settings import SecuritySettings

PLAIN, BROWSER = "tls-certificate.pem", "browser-certificate.pem"
FILES = (KEY, PLAIN, BROWSER)
PAUSE = 1.0  # seconds between checks of the files


class ServerTls:
    """The TLS configuration of a server. `refresh` applies renewed files to new connections.

    gRPC's handshake threads read the key, chain and roots from one immutable tuple, which is
    replaced as a whole.

    Args:
        folder: The folder of the server's identity.
        passphrase: Passphrase of the server's keys, or None if they are not encrypted.
        clients: The accepted client credentials: "certificates", "tokens" or "either".

    Attributes:
        context: The SSL context for REST.
        fingerprint: Hexadecimal SHA-256 of the server's current certificate.

    Raises:
        MpidlError: The files of the site or of the identity are invalid.
    """

    def __init__(
        self, site: SiteFiles, folder: Path, passphrase: bytes | None, clients: str
    ) -> None:
        self._site = site
        self._folder = folder
        self._passphrase = passphrase
        self._clients = clients
        trust, self._state = self._snapshot()
        self._current, self._pem, self.fingerprint = self._load(trust)
        self.context = self._current
        self.context.sni_callback = self._select

    def _snapshot(self) -> tuple[SiteTrust, object]:
        """Return the site's trust anchors, and a snapshot that detects changed TLS files."""
        trust = self._site.load()[0]
        return trust, (trust.roots, file_states([self._folder / name for name in FILES]))

    def _load(self, trust: SiteTrust) -> tuple[ssl.SSLContext, tuple[bytes, bytes, bytes], str]:
        """Return the SSL context for REST, the PEM data for gRPC, and the fingerprint."""
        key, chain = load_server_pair(self._folder, trust, self._passphrase)
        pem = keystore.dump_key(key, None), dump_chain(chain), dump_chain(trust.roots)
        context = tls_context(ssl.PROTOCOL_TLS_SERVER, trust)
        context.load_cert_chain(_certificates(self._folder), self._folder / KEY, self._passphrase)
        context.verify_mode = {
            "certificates": ssl.CERT_REQUIRED,
            "tokens": ssl.CERT_NONE,
            "either": ssl.CERT_OPTIONAL,
        }[self._clients]
        context.set_alpn_protocols(["http/1.1"])
        return context, pem, fingerprint(chain[0])

    def refresh(self, announce: Callable[[str], None]) -> None:
        """Reload the certificates and roots if their files have changed.

        Args:
            announce: Called with a new fingerprint before any client sees the new certificate.

        Raises:
            MpidlError: The files are invalid; the previous configuration stays in use.
        """
        trust, state = self._snapshot()
        if state == self._state:
            return
        current, pem, shown = self._load(trust)
        if shown != self.fingerprint:
            announce(shown)
        self._current, self._pem, self.fingerprint, self._state = current, pem, shown, state

    def _select(self, connection: Any, name: str | None, context: ssl.SSLContext) -> None:
        """Switch a REST handshake to the current context; used as the SNI callback."""
        connection.context = self._current

    @property
    def credentials(self) -> Any:
        """Return the gRPC server credentials.

        With `clients = "either"`, gRPC clients must use tokens, because gRPC cannot make a client
        certificate optional.
        """
        grpc = load_extra("grpc", "serving over gRPC")

        used = None

        def configure() -> Any:
            """Return the new certificate configuration, or None if it has not changed."""
            nonlocal used
            if used is self._pem:
                return None
            used = key, chain, roots = self._pem
            return grpc.ssl_server_certificate_configuration([(key, chain)], roots)

        insists = self._clients == "certificates"
        return grpc.dynamic_ssl_server_credentials(configure(), configure, insists)


def load_server_pair(
    folder: Path, trust: SiteTrust, passphrase: bytes | None
) -> tuple[EllipticCurvePrivateKey, Chain]:
    """Return a server's TLS key and certificate chain.

    If the server has a chain that browsers accept, that chain is returned.

    Raises:
        SecurityError: The key is missing, or its certificate is not valid under `trust`.
    """
    if not (folder / KEY).exists():
        remedy = "have a new one issued: 'mpidl keys rotate'"
        raise SecurityError("the server's identity has no key for TLS", file=folder, remedy=remedy)
    places = folder / KEY, folder / PLAIN
    key, chain = load_pair(*places, EllipticCurvePrivateKey, passphrase)
    trust.verify(chain, "server")
    shown = _certificates(folder)
    if shown != places[1]:
        chain = load_certificates(shown)
        check_pair(key, chain[0], folder / KEY)
    return key, chain


def _certificates(folder: Path) -> Path:
    """Return the certificate chain file for browsers if it exists, else the plain TLS chain."""
    return folder / (BROWSER if (folder / BROWSER).exists() else PLAIN)


async def follow_renewals(tls: ServerTls, announce: Callable[[str], None]) -> None:
    """Reload renewed TLS certificates once a second, and log errors that persist."""
    last = told = ""
    while True:
        await asyncio.sleep(PAUSE)
        problem = ""
        try:
            tls.refresh(announce)
        except (MpidlError, OSError) as error:
            problem = str(error)
        if problem and problem == last != told:  # ignore errors during a file replacement
            logger.notice(
                f"{problem}\n  the server continues with its former certificate and roots"
            )
            told = problem
        last = problem


class SecuredAccess:
    """`AccessRules` that use the site's certificates, tokens and policy.

    Args:
        identity: The server's identity, whose name is the audience of tokens.
        settings: The accepted client credentials and the rate limits.
        record: Audit callback for denied requests, called with an event name and fields.
        clock: A monotonic clock in seconds.

    Raises:
        MpidlError: The site's files or the policy are invalid.
    """

    is_open = False
    has_identity = True

    def __init__(
        self,
        identity: SiteIdentity,
        site: SiteFiles,
        settings: SecuritySettings,
        record: Record,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.identity = identity
        self.settings = settings
        self._record = record
        self._clock = clock
        self._rates = RateLimit(settings.requests_per_second, settings.burst)
        self._lockout = Lockout(settings.failures, settings.lock_seconds)
        self._known: RecentEntries[Subject] = RecentEntries()
        self._site = site
        self._use(site.load()[0])

    def _use(self, trust: SiteTrust) -> None:
        self._trust = trust
        self._tokens = TokenVerifier(trust, self.identity.name)
        self._known.clear()

    def _load(self) -> Policy:
        """Return the current policy, dropping cached credentials if the site's files changed."""
        try:
            trust, policy = self._site.load()
        except MpidlError as error:
            self._record("access.closed", decision="denied", error=str(error)[:500])
            what = "the server cannot verify access at the moment"
            raise Unavailable(what, remedy="contact its administrator") from None
        if trust is not self._trust:
            self._use(trust)
        return policy

    # --- authentication ---
    def authenticate_peer(self, peer: Peer) -> Subject:
        now = self._clock()
        try:
            subject = self._identify(peer)
        except SecurityError as error:
            # The users of a node share its address, so a lockout spares valid credentials.
            if self._lockout.is_locked(peer.address, now):
                what = "too many failed attempts to authenticate"
                raise TooMany(
                    what,
                    remedy="present a valid certificate or token",
                    retry_after=self.settings.lock_seconds,
                ) from None
            # A request without credentials, such as the web page's before sign-in, is not a guess
            shown = peer.certificate is not None or peer.authorization is not None
            locked = shown and self._lockout.fail(peer.address, now)
            self._record(
                "access.refused", decision="denied", address=peer.address, error=error.what[:500]
            )
            if locked:
                self._record("access.locked", decision="denied", address=peer.address)
            raise Unauthenticated(
                "authentication failed",
                remedy="present a valid certificate or token of the site",
            ) from None
        if not self._rates.take(str(subject), now):
            rate = self.settings.requests_per_second
            raise TooMany(
                f"rate limit exceeded: more than {rate:g} requests a second",
                remedy="wait",
                retry_after=1 / rate,
            )
        return subject

    def _identify(self, peer: Peer) -> Subject:
        self._load()
        token = parse_bearer(peer.authorization)
        if token is not None and self.settings.clients != "certificates":
            return self._tokens.verify(token)
        if peer.certificate is not None and self.settings.clients != "tokens":
            return self._identify_certificate(peer.certificate)
        raise SecurityError("the client presented neither an accepted certificate nor a token")

    def _identify_certificate(self, der: bytes) -> Subject:
        """Return a certificate's subject, cached until the certificate or the CRL expires."""
        key, now = hashlib.sha256(der).hexdigest(), datetime.now(UTC)
        known = self._known.get(key)
        if known is not None and known.expires is not None:
            until = min(known.expires, self._trust.revocations.until)
            if now <= until:
                return known
        subject = _verify(self._trust, der)
        self._known.set(key, subject)
        return subject

    # --- authorization ---
    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        assert subject is not None
        try:
            return self._load().check(subject, right, name).allowed
        except SecurityError:
            return False  # not a valid model name

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        if not self.may(subject, right, name):
            self._record(
                "access.denied", decision="denied", subject=str(subject), right=right, object=name
            )
            raise Forbidden(
                f"you may not {right} {name}".rstrip(),
                remedy="ask the administrator of the site to grant it",
            )


def _verify(trust: SiteTrust, der: bytes) -> Subject:
    """Validate a DER client certificate and return its subject."""
    try:
        certificate = x509.load_der_x509_certificate(der)
    except MALFORMED as error:
        raise SecurityError("the client presented a malformed certificate") from error
    return trust.verify((certificate,), "login")


def open_secured(settings: SecuritySettings, record: Record) -> AccessControl:
    """Set up TLS and authentication for a server that has a certificate.

    Args:
        record: Audit callback for denied requests, called with an event name and fields.

    Raises:
        MpidlError: The identity, the site's files or the policy are invalid.
    """
    folder = named_folder(settings.identity)
    passphrase = keystore.passphrase_of(folder / "key.pem", str(folder))
    identity, site = load_identity(folder, passphrase), SiteFiles()
    access = SecuredAccess(identity, site, settings, record)
    tls = ServerTls(site, folder, passphrase, settings.clients)
    if not (folder / BROWSER).exists():
        logger.notice(
            "browsers do not accept this server's certificate: have one issued for them with "
            f"'mpidl keys rotate {identity.name}'"
        )
    token_file = str(Path(settings.token_file).absolute()) if settings.token_file else ""
    return AccessControl(access, tls, token_file)
