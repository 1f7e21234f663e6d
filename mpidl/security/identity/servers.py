"""Applies a client's certificate revocation list (CRL) to the certificate of a server."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509

from mpidl.security.identity import keystore
from mpidl.security.identity.identity import SiteTrust
from mpidl.security.identity.validation import check_purpose, holder, refuse


def identify_server(encoded: bytes) -> str:
    """Return the name in a server's DER certificate, whose chain the TLS handshake has verified.

    Raises:
        SecurityError: The certificate is revoked or not for a server, or the CRL has expired.
    """
    trust = SiteTrust.load()
    presented = x509.load_der_x509_certificate(encoded)
    name = holder(presented)
    check_purpose(presented, name, "server")
    certificates = [presented]
    # A server presents its key's certificate for browsers, but `--serial` may revoke the other one.
    published = keystore.site_folder() / "certificates" / name.name / "tls-certificate.pem"
    if trust.revocations.serials and published.exists():
        certificates += keystore.load_certificates(published)
    for certificate in certificates:
        has_same_key = certificate.public_key() == presented.public_key()
        if has_same_key and certificate.serial_number in trust.revocations.serials:
            remedy = "the server needs a new certificate ('mpidl keys rotate'); nothing was sent"
            raise refuse(f"was revoked, but the server {name.name!r} uses it", certificate, remedy)
    trust.revocations.check((), datetime.now(UTC))
    return name.name
