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

from mpidl.base.extras import load_extra
from mpidl.errors import SecurityError
from mpidl.serving.access.token import MAX_BYTES, TOKEN, read_token
from mpidl.serving.protocol.endpoint import is_loopback

if TYPE_CHECKING:
    from mpidl.security.identity.identity import SiteTrust

# OpenSSL's reasons for a plaintext response to a handshake
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")


@dataclass(frozen=True)
class Login:
    """The credentials that a client presents to a server.

    Attributes:
        identity: An identity name or folder; "" for no client certificate.
        token_file: A file that holds a token; None for no token.
    """

    identity: str = ""
    token_file: Path | None = None

    def read_token(self) -> str:
        """Return the current token, or "". Raises SecurityError if others can read a signed one."""
        if self.token_file is None:
            return ""
        if TOKEN.fullmatch(token := read_token(self.token_file)):
            return token
        load_extra("cryptography", "authenticating with a token")
        from mpidl.security.identity.keystore import read_private

        return read_private(self.token_file, MAX_BYTES).decode("ascii", "replace").strip()

    def needs_tls(self, host: str) -> bool:
        """Return whether to use TLS. Only a server's own token may go to loopback without it."""
        if self.identity or self.token_file is None:
            return bool(self.identity)
        return not (is_loopback(host) and TOKEN.fullmatch(self.read_token()))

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


class VerifiedConnection(http.client.HTTPSConnection):
    """An HTTPS connection that verifies the server's certificate before it sends anything.

    Args:
        timeout: Socket timeout in seconds.
        fingerprint: Hexadecimal SHA-256 of the expected certificate; "" if it is unknown.

    Attributes:
        token: The token of `login`, whose audience the server must be.
    """

    def __init__(
        self, host: str, port: int, timeout: float, login: Login, fingerprint: str
    ) -> None:
        self.token = login.read_token()
        super().__init__(host, port, timeout=timeout, context=login.context)
        self._token_file = login.token_file
        self._fingerprint = fingerprint

    def connect(self) -> None:
        """Connect. Raises SecurityError if the server must not receive the requests."""
        try:
            super().connect()
            connected: Any = self.sock
            self._verify(connected.getpeercert(True))
        except BaseException as error:
            self.close()
            if getattr(error, "reason", "") in _NOT_TLS and not self._fingerprint:
                raise self._reject(
                    "a token or an identity requires TLS, but the server does not use it",
                    "start the server with --identity, or omit --token and --identity to send "
                    "the samples unencrypted",
                ) from error
            raise

    def _verify(self, certificate: bytes) -> None:
        from mpidl.security.identity.servers import identify_server
        from mpidl.security.policy.tokens import read_audience

        actual = hashlib.sha256(certificate).hexdigest()
        if self._fingerprint and not hmac.compare_digest(actual, self._fingerprint):
            raise self._reject(
                "the server presented another certificate than the one recorded in its "
                "endpoint.json",
                "check which program listens on that port",
            )
        name = identify_server(certificate)
        if self._token_file and (audience := read_audience(self.token, self._token_file)) != name:
            raise self._reject(
                f"the token's audience is {audience!r}, but the server is {name!r}",
                f"if you trust that server, get a token with --audience {name}",
            )

    def _reject(self, what: str, remedy: str) -> SecurityError:
        where = f"https://{self.host}:{self.port}"
        return SecurityError(what, where=where, remedy=f"{remedy}; nothing was sent")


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
    context.check_hostname = False  # jobs run on any node; see `VerifiedConnection`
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
