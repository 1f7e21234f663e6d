"""Certificates of servers that browsers accept, and clients that trust the site's own root."""

from __future__ import annotations

import ipaddress
import socket
import ssl
import threading
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.x509.verification import PolicyBuilder, Store

from mpidl.cli.main import main
from mpidl.errors import SecurityError
from mpidl.security.authority.authority import CERTIFICATE, KEY
from mpidl.security.identity.certificates import CertificateTemplate, Issuer
from mpidl.security.identity.keystore import Chain, load_certificates, load_pair
from mpidl.security.identity.names import Name
from tests.support.security.commands import Run, mpidl  # noqa: F401 (a fixture)
from tests.unit.security.site import PASSPHRASE, Site

pytestmark = pytest.mark.ci

HOSTS = (x509.DNSName("portal.example.org"), x509.IPAddress(ipaddress.ip_address("10.0.0.1")))


def shown(site: Site) -> Chain:
    """What the server "portal" shows."""
    return load_certificates(site.keys("portal") / "browser-certificate.pem")


def check_as_browsers_do(site: Site) -> None:
    """By the rules of the web, which `cryptography` has too; Ed25519 is not among its keys."""
    roots = Store(load_certificates(site.folder / "site" / CERTIFICATE))
    own, *others = shown(site)
    for host in HOSTS:
        verifier = PolicyBuilder().store(roots).build_server_verifier(host)
        assert len(verifier.verify(own, others)) == 2
    assert own.not_valid_after_utc - own.not_valid_before_utc < timedelta(days=825)


def meets(site: Site, root: Path) -> bool:
    """Whether OpenSSL accepts "portal", as strictly as it can, with one trusted root."""
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.create_default_context()
    folder = site.keys("portal")
    server.load_cert_chain(folder / "browser-certificate.pem", folder / "tls.pem", PASSPHRASE)
    client.load_verify_locations(root)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    ends = socket.socketpair()

    def serve() -> None:
        try:
            server.wrap_socket(ends[0], server_side=True).close()
        except OSError:
            ends[0].close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        client.wrap_socket(ends[1], server_hostname="portal.example.org").close()
    except ssl.SSLCertVerificationError:
        return False
    finally:
        ends[1].close()
        thread.join()
    return True


def test_servers_are_accepted_with_either_root(site: Site) -> None:
    check_as_browsers_do(site)
    assert meets(site, site.folder / "site" / CERTIFICATE)
    assert meets(site, site.folder / "site" / "root.pem")


def test_a_site_of_an_earlier_release_gets_one(
    own_site: Site, mpidl: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    for folder in (own_site.folder / "site", own_site.keys(".authority")):
        for name in (CERTIFICATE, KEY):
            (folder / name).unlink(missing_ok=True)
    (own_site.keys("portal") / "browser-certificate.pem").unlink()
    assert mpidl("keys", "show", "portal")["browser_root"] is None
    mpidl("keys", "rotate", "portal")
    path = own_site.folder / "site" / CERTIFICATE
    assert mpidl("keys", "show")["browser_root"] == str(path)
    assert main(["keys", "show"]) == 0 and str(path) in capsys.readouterr().out
    check_as_browsers_do(own_site)
    assert meets(own_site, own_site.folder / "site" / "root.pem")


def test_a_renewed_site_keeps_what_browsers_trust(own_site: Site, mpidl: Run) -> None:
    path = own_site.folder / "site" / CERTIFICATE
    before, former = path.read_bytes(), shown(own_site)[1]
    mpidl("keys", "renew-root")
    mpidl("keys", "rotate", "portal")
    assert path.read_bytes() == before and shown(own_site)[1] != former
    check_as_browsers_do(own_site)
    assert meets(own_site, own_site.folder / "site" / "root.pem")


def test_it_certifies_nobody_but_servers(site: Site) -> None:
    places = site.keys(".authority") / KEY, site.keys(".authority") / CERTIFICATE
    key, chain = load_pair(*places, EllipticCurvePrivateKey, PASSPHRASE)
    public = Ed25519PrivateKey.generate().public_key()
    name, above = Name(site.trust().site, "person", "ada"), shown(site)[1]
    forged = Issuer(chain, key).issue(
        CertificateTemplate(name, public, {"login"}, timedelta(hours=1))
    )
    for path in ((forged,), (forged, above), (above,)):
        with pytest.raises(SecurityError):
            site.trust().verify(path, "login")
