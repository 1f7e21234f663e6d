"""TLS 1.3 contexts for servers and clients, client credentials, and certificate pinning."""

from __future__ import annotations

import hashlib
import hmac
import http.client
import os
import ssl
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpidl.errors import SecurityError
from mpidl.extras import load_extra

if TYPE_CHECKING:
    from mpidl.security.identity.identity import SiteTrust


@dataclass(frozen=True)
class Login:
    """The credentials that a client presents to servers of its site.

    Attributes:
        identity: An identity name or folder; "" for no client certificate.
        token_file: A file of mode 0600 that holds a token; None for no token.
    """

    identity: str = ""
    token_file: Path | None = None

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP headers, with the current token. Raises SecurityError if others can read it."""
        if self.token_file is None:
            return {}
        load_extra("cryptography", "authenticating with a token")
        from mpidl.security.identity.keystore import read_private

        content = read_private(self.token_file, 16 << 10)
        return {"Authorization": f"Bearer {content.decode('ascii', 'replace').strip()}"}

    @cached_property
    def context(self) -> ssl.SSLContext:
        """The client's SSL context. Raises MpidlError if the root or the identity is unusable."""
        load_extra("cryptography", "connecting to a server over TLS")
        from mpidl.security.identity import keystore
        from mpidl.security.identity.identity import SiteTrust, named_folder

        if not self.identity:
            return client_context(SiteTrust.load(), None, None)
        folder = named_folder(self.identity)
        passphrase = keystore.passphrase_of(folder / "tls.pem", str(folder))
        return client_context(SiteTrust.load(), folder, passphrase)


class PinnedConnection(http.client.HTTPSConnection):
    """An HTTPS connection that accepts only one server certificate.

    Args:
        timeout: Socket timeout in seconds.
        fingerprint: Hexadecimal SHA-256 of the expected certificate.
    """

    def __init__(
        self, host: str, port: int, timeout: float, context: ssl.SSLContext, fingerprint: str
    ) -> None:
        super().__init__(host, port, timeout=timeout, context=context)
        self._fingerprint = fingerprint

    def connect(self) -> None:
        """Connect, and raise SecurityError before sending anything if the certificate differs."""
        super().connect()
        connected: Any = self.sock
        actual = hashlib.sha256(connected.getpeercert(True)).hexdigest()
        if not hmac.compare_digest(actual, self._fingerprint):
            self.close()
            raise SecurityError(
                "the server presented another certificate than the one recorded in its "
                "endpoint.json",
                where=f"https://{self.host}:{self.port}",
                remedy="check which program listens on that port; nothing was sent to it",
            )


# gRPC's Python API cannot require TLS 1.3. Instead, TLS 1.2 is limited to a cipher suite that needs
# an RSA key. Our keys are ECDSA, so only TLS 1.3 handshakes can succeed.
SUITES = "GRPC_SSL_CIPHER_SUITES"
ONLY_RSA = "ECDHE-RSA-AES128-GCM-SHA256"
KEY = "tls.pem"  # in the folder of an identity


def refuse_old_tls() -> None:
    """Restrict gRPC to TLS 1.3 for the whole process. Call this before importing gRPC."""
    os.environ[SUITES] = ONLY_RSA


def client_context(
    trust: SiteTrust, folder: Path | None, passphrase: bytes | None
) -> ssl.SSLContext:
    """Return a REST client's SSL context. It verifies the server's CA, but not its host name.

    Args:
        folder: The folder of the client's identity; None for no client certificate.
        passphrase: Passphrase of the client's key, or None if it is not encrypted.
    """
    context = tls_context(ssl.PROTOCOL_TLS_CLIENT, trust)
    context.check_hostname = False  # jobs run on any node: the name in the certificate is checked
    if folder is not None:
        context.load_cert_chain(folder / "tls-certificate.pem", folder / KEY, passphrase)
    return context


def tls_context(protocol: int, trust: SiteTrust) -> ssl.SSLContext:
    """Return a TLS 1.3 context that trusts the site's roots.

    Args:
        protocol: `ssl.PROTOCOL_TLS_SERVER` or `ssl.PROTOCOL_TLS_CLIENT`.
    """
    from mpidl.security.identity.certificates import dump_chain

    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.load_verify_locations(cadata=dump_chain(trust.roots).decode())
    return context
