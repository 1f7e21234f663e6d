"""TLS 1.3 with certificates of the site: what servers and clients share, and clients."""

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
    """What a client shows to servers of its site.

    Attributes:
        identity: Name in the folder of keys, or a folder; "": no certificate.
        token_file: With a token, of mode 0600; None: no token.
    """

    identity: str = ""
    token_file: Path | None = None

    @cached_property
    def headers(self) -> dict[str, str]:
        """Headers that every request has.

        Raises:
            SecurityError: Others could read the token.
        """
        if self.token_file is None:
            return {}
        load_extra("cryptography", "asking with a token")
        from mpidl.security.identity.keystore import read_private

        content = read_private(self.token_file, 16 << 10)
        return {"Authorization": f"Bearer {content.decode('ascii', 'replace').strip()}"}

    @cached_property
    def context(self) -> ssl.SSLContext:
        """Settings of TLS, with the certificate to show.

        Raises:
            MpidlError: The site's root or the identity cannot be used.
        """
        load_extra("cryptography", "asking a server with a certificate")
        from mpidl.security.identity import keystore
        from mpidl.security.identity.identity import SiteTrust, named_folder

        if not self.identity:
            return client_context(SiteTrust.load(), None, None)
        folder = named_folder(self.identity)
        passphrase = keystore.passphrase_of(folder / "tls.pem", str(folder))
        return client_context(SiteTrust.load(), folder, passphrase)


class PinnedConnection(http.client.HTTPSConnection):
    """A connection to the one server whose certificate is known.

    Args:
        host: Name or address of the server.
        port: Port of REST.
        timeout: Seconds without a byte.
        fingerprint: SHA-256 of the server's certificate.
    """

    def __init__(
        self, host: str, port: int, timeout: float, context: ssl.SSLContext, fingerprint: str
    ) -> None:
        super().__init__(host, port, timeout=timeout, context=context)
        self._fingerprint = fingerprint

    def connect(self) -> None:
        """Connect, and look at the certificate before anything is sent.

        Raises:
            SecurityError: It is another server.
        """
        super().connect()
        connected: Any = self.sock
        found = hashlib.sha256(connected.getpeercert(True)).hexdigest()
        if not hmac.compare_digest(found, self._fingerprint):
            self.close()
            raise SecurityError(
                "the server has another certificate than its endpoint.json says",
                where=f"https://{self.host}:{self.port}",
                remedy="see which program listens there; nothing was sent to it",
            )


# gRPC's Python API cannot ask for TLS 1.3. Of TLS 1.2 it is left with suites that need an RSA key,
# and the keys here are ECDSA: no handshake succeeds but one of TLS 1.3.
SUITES = "GRPC_SSL_CIPHER_SUITES"
ONLY_RSA = "ECDHE-RSA-AES128-GCM-SHA256"
KEY = "tls.pem"  # in the folder of an identity


def refuse_old_tls() -> None:
    """Let gRPC speak TLS 1.3 only; before it is imported, and for the whole process."""
    os.environ[SUITES] = ONLY_RSA


def client_context(
    trust: SiteTrust, folder: Path | None, passphrase: bytes | None
) -> ssl.SSLContext:
    """The context of a client of REST; it believes services of the site, whatever their host.

    Args:
        folder: The folder of the client's identity; None: the client shows no certificate.
        passphrase: Decrypts the client's keys; None: they are not encrypted.
    """
    made = tls_context(ssl.PROTOCOL_TLS_CLIENT, trust)
    made.check_hostname = False  # jobs run on any node: the name in the certificate is checked
    if folder is not None:
        made.load_cert_chain(folder / "tls-certificate.pem", folder / KEY, passphrase)
    return made


def tls_context(protocol: int, trust: SiteTrust) -> ssl.SSLContext:
    """A context of TLS 1.3 that accepts what the site's roots have certified.

    Args:
        protocol: `ssl.PROTOCOL_TLS_SERVER` or `ssl.PROTOCOL_TLS_CLIENT`.
    """
    from mpidl.security.identity.certificates import dump_chain

    made = ssl.SSLContext(protocol)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.load_verify_locations(cadata=dump_chain(trust.roots).decode())
    return made
