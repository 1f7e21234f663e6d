"""Clients of a server that say who they are: certificates or tokens, the site's policy, limits.

A client says who it is by a certificate (TLS) or by a token (`Authorization: Bearer ...`). What it
is told where that fails does not depend on the reason; the reason goes to the record.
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

from mpidl.errors import MpidlError, SecurityError
from mpidl.extras import load_extra
from mpidl.log import logger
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
)
from mpidl.serving.access.tls import KEY, tls_context
from mpidl.serving.protocol.errors import Forbidden, TooMany, Unauthenticated, Unavailable
from mpidl.serving.settings import SecuritySettings

PLAIN, BROWSER = "tls-certificate.pem", "browser-certificate.pem"
FILES = (KEY, PLAIN, BROWSER)
PAUSE = 1.0  # seconds between looks at the files


class ServerTls:
    """TLS of a server: with the site's roots and the server's own certificate of now.

    Both may be renewed while the server runs: `refresh` takes them up for new connections.

    Args:
        folder: The folder of the server's identity.
        passphrase: Decrypts the server's keys; None: they are not encrypted.
        clients: What clients show, see `SecuritySettings`.

    Attributes:
        context: TLS of REST.
        fingerprint: SHA-256 of the certificate that the server shows, in hexadecimal.

    Raises:
        MpidlError: The site's files or those of the identity are not right.
    """

    def __init__(
        self, site: SiteFiles, folder: Path, passphrase: bytes | None, clients: str
    ) -> None:
        self._site = site
        self._folder = folder
        self._passphrase = passphrase
        self._clients = clients
        trust, self._state = self._look()
        self._current, self._pem, self.fingerprint = self._load(trust)
        self.context = self._current
        self.context.sni_callback = self._select

    def _look(self) -> tuple[SiteTrust, object]:
        """The site's trust, and what changes when its roots or the server's own files do."""
        trust = self._site.load()[0]
        return trust, (trust.roots, file_states([self._folder / name for name in FILES]))

    def _load(self, trust: SiteTrust) -> tuple[ssl.SSLContext, tuple[bytes, bytes, bytes], str]:
        """The context of REST, what gRPC takes, and the fingerprint."""
        key, chain = load_server_pair(self._folder, trust, self._passphrase)
        pem = keystore.dump_key(key, None), dump_chain(chain), dump_chain(trust.roots)
        made = tls_context(ssl.PROTOCOL_TLS_SERVER, trust)
        made.load_cert_chain(_certificates(self._folder), self._folder / KEY, self._passphrase)
        made.verify_mode = {
            "certificates": ssl.CERT_REQUIRED,
            "tokens": ssl.CERT_NONE,
            "either": ssl.CERT_OPTIONAL,
        }[self._clients]
        made.set_alpn_protocols(["http/1.1"])
        return made, pem, fingerprint(chain[0])

    def refresh(self, announce: Callable[[str], None]) -> None:
        """Take up what was renewed.

        Args:
            announce: Called with another fingerprint before the first client sees it.

        Raises:
            MpidlError: The files are not right; what was valid before stays in use.
        """
        trust, state = self._look()
        if state == self._state:
            return
        current, pem, shown = self._load(trust)
        if shown != self.fingerprint:
            announce(shown)
        self._current, self._pem, self.fingerprint, self._state = current, pem, shown, state

    def _select(self, connection: Any, name: str | None, context: ssl.SSLContext) -> None:
        """Let a handshake over REST use the present context."""
        connection.context = self._current

    @property
    def credentials(self) -> Any:
        """The credentials of the server of gRPC.

        Where clients may show either, gRPC takes tokens: it cannot ask for a certificate without
        insisting on it.
        """
        grpc = load_extra("grpc", "serving over gRPC")

        used = None

        def configure() -> Any:
            """What has changed since the last handshake; None: nothing."""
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
    """The key for TLS of a server, and the certificates to show: those that browsers accept.

    Args:
        folder: The folder of the server's identity.
        trust: The site's roots, to which the certificate of that key must lead.
        passphrase: Decrypts the key; None: it is not encrypted.

    Raises:
        SecurityError: There is no such key, or its certificate is not valid.
        DataError: A file cannot be read.
    """
    if not (folder / KEY).exists():
        remedy = "have a new one issued: 'mpidl keys rotate'"
        raise SecurityError("has no key for TLS", file=folder, remedy=remedy)
    places = folder / KEY, folder / PLAIN
    key, chain = load_pair(*places, EllipticCurvePrivateKey, passphrase)
    trust.verify(chain, "server")
    shown = _certificates(folder)
    if shown != places[1]:
        chain = load_certificates(shown)
        check_pair(key, chain[0], folder / KEY)
    return key, chain


def _certificates(folder: Path) -> Path:
    """The certificates that a server shows; earlier releases issue none for browsers."""
    return folder / (BROWSER if (folder / BROWSER).exists() else PLAIN)


async def follow_renewals(tls: ServerTls, announce: Callable[[str], None]) -> None:
    """Take up renewed roots and certificates, once a second; say what is in the way.

    Args:
        announce: See `ServerTls.refresh`.
    """
    last = told = ""
    while True:
        await asyncio.sleep(PAUSE)
        problem = ""
        try:
            tls.refresh(announce)
        except (MpidlError, OSError) as error:
            problem = str(error)
        if problem and problem == last != told:  # not only while files are being replaced
            logger.notice(
                f"{problem}\n  the server continues with its former certificate and roots"
            )
            told = problem
        last = problem


SCHEME = "bearer "
MOST_TOKEN = 16 << 10  # characters


class SecuredAccess:
    """Certificates and tokens of a site, and its policy.

    Args:
        identity: The server's identity, whose name is the audience of tokens.
        site: Whom the site believes, and its policy.
        settings: What clients show, and limits.
        record: Told what was refused: name of the event and fields.
        clock: Seconds.

    Raises:
        MpidlError: The site's files or its policy are not right.
    """

    is_open = False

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
        """The site's policy now; where its files have changed, clients are looked at again."""
        try:
            trust, policy = self._site.load()
        except MpidlError as error:
            self._record("access.closed", decision="denied", error=str(error)[:500])
            what = "the server cannot tell now who may ask"
            raise Unavailable(what, remedy="tell its administrator") from None
        if trust is not self._trust:
            self._use(trust)
        return policy

    # --- who ---
    def admit(self, peer: Peer) -> Subject:
        """See `Access`."""
        now = self._clock()
        if self._lockout.is_locked(peer.address, now):
            raise TooMany("too many failed attempts to authenticate", remedy="wait")
        try:
            subject = self._identify(peer)
        except SecurityError as error:
            # who shows nothing guesses nothing, such as a page before somebody signs in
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
            raise TooMany(f"more than {rate:g} requests a second", remedy="wait")
        return subject

    def _identify(self, peer: Peer) -> Subject:
        self._load()
        token = _read_token(peer.authorization)
        if token is not None and self.settings.clients != "certificates":
            return self._tokens.verify(token)
        if peer.certificate is not None and self.settings.clients != "tokens":
            return self._identify_certificate(peer.certificate)
        raise SecurityError("shows neither a certificate nor a token that the server takes")

    def _identify_certificate(self, der: bytes) -> Subject:
        """Whom a certificate names; one that was accepted is believed until it may not be valid."""
        key, now = hashlib.sha256(der).hexdigest(), datetime.now(UTC)
        known = self._known.get(key)
        if known is not None and known.expires is not None:
            until = min(known.expires, self._trust.revocations.until)
            if now <= until:
                return known
        subject = _verify(self._trust, der)
        self._known.set(key, subject)
        return subject

    # --- what ---
    def may(self, subject: Subject | None, right: str, name: str = "") -> bool:
        """See `Access`."""
        assert subject is not None
        try:
            return self._load().check(subject, right, name).allowed
        except SecurityError:
            return False  # a name that no policy can speak of

    def require(self, subject: Subject | None, right: str, name: str = "") -> None:
        """See `Access`."""
        if not self.may(subject, right, name):
            self._record(
                "access.denied", decision="denied", subject=str(subject), right=right, object=name
            )
            raise Forbidden(
                f"you may not {right} {name}".rstrip(),
                remedy="ask the administrator of the site to grant it",
            )


def _read_token(header: str | None) -> str | None:
    """The token in a header."""
    if header is None or len(header) > MOST_TOKEN or not header.lower().startswith(SCHEME):
        return None
    return header[len(SCHEME) :].strip()


def _verify(trust: SiteTrust, der: bytes) -> Subject:
    """Whom a certificate names."""
    try:
        certificate = x509.load_der_x509_certificate(der)
    except MALFORMED as error:
        raise SecurityError("a malformed certificate") from error
    return trust.verify((certificate,), "login")


def open_secured(settings: SecuritySettings, record: Record) -> AccessControl:
    """How clients come in that have to say who they are.

    Args:
        settings: With the identity of the server.
        record: See `SecuredAccess`.

    Raises:
        MpidlError: The identity, the site's files or its policy are not right.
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
