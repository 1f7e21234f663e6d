"""TLS of a running server, whose certificate and whose site's roots may be renewed meanwhile."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from mpidl.errors import MpidlError, SecurityError, notice
from mpidl.extras import load_extra
from mpidl.security.identity import keystore
from mpidl.security.identity.certificates import dump_chain, fingerprint
from mpidl.security.identity.identity import SiteTrust
from mpidl.security.identity.key_pair import Chain, check_pair, load_certificates, load_pair
from mpidl.security.policy.access import SiteFiles, file_states
from mpidl.serving.access.tls import KEY, tls_context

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
            notice(f"{problem}\n  the server continues with its former certificate and roots")
            told = problem
        last = problem
