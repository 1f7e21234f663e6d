"""A running server and clients whose certificates, and whose site's root, are renewed."""

from __future__ import annotations

from concurrent import futures
from pathlib import Path

import pytest

from tests.support.raising import raises

pytest.importorskip("cryptography")
import grpc

from mpidl.cli.main import main
from mpidl.errors import MpidlError
from mpidl.security.identity import keystore
from mpidl.security.policy.access import SiteFiles, sign_policy
from mpidl.serving.access.secured import ServerTls
from tests.support.security.sites import cheap_passphrases, own_site, shared_site  # noqa: F401
from tests.unit.security.site import PASSPHRASE, Site, write

HOST = "portal.example.org"
LIMIT = 20  # seconds in which a handshake ends


@pytest.fixture
def tls(own_site: Site) -> ServerTls:
    policy = own_site.folder / "site" / "policy.toml"
    write(policy, b'version = 1\nsite = "cluster.example.org"\n')
    sign_policy(policy, own_site.authority)
    times = iter(range(0, 10_000, 2))
    site = SiteFiles(clock=lambda: float(next(times)))
    return ServerTls(site, own_site.keys("portal"), PASSPHRASE, "certificates")


def answers(port: int, site: Site, root: bytes) -> bool:
    """Whether the server takes ada's present certificate."""
    folder = site.keys("ada")
    key = keystore.dump_key(keystore.load_key(folder / "tls.pem", PASSPHRASE), None)
    chain = (folder / "tls-certificate.pem").read_bytes()
    credentials = grpc.ssl_channel_credentials(root, key, chain)
    names = [("grpc.ssl_target_name_override", HOST)]
    with grpc.secure_channel(f"localhost:{port}", credentials, names) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/a/b")(b"", timeout=LIMIT)
        return caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.ci
def test_grpc_takes_up_what_was_renewed(tls: ServerTls, own_site: Site) -> None:
    server = grpc.server(futures.ThreadPoolExecutor(1))
    port = server.add_secure_port("localhost:0", tls.credentials)
    server.start()
    path, told = own_site.folder / "site" / "root.pem", list[str]()
    try:
        former = path.read_bytes()
        assert answers(port, own_site, former)
        assert main(["keys", "renew-root"]) == main(["keys", "rotate", "ada"]) == 0
        assert not answers(port, own_site, former)
        tls.refresh(told.append)
        assert answers(port, own_site, former) and told == []
        assert main(["keys", "rotate", "portal"]) == 0
        tls.refresh(told.append)
        assert answers(port, own_site, path.read_bytes()) and told == [tls.fingerprint]
    finally:
        server.stop(0)


def test_what_is_not_right_changes_nothing(tls: ServerTls, own_site: Site) -> None:
    shown, folder = tls.fingerprint, own_site.keys("portal")
    kept = folder.rename(Path(f"{folder}.gone"))
    with pytest.raises(MpidlError):
        tls.refresh(lambda fingerprint: pytest.fail("announced"))
    kept.rename(folder)
    write(folder / "tls.pem", (own_site.keys("ada") / "tls.pem").read_bytes())
    with raises(MpidlError, match="its certificate", file=folder / "tls.pem"):
        tls.refresh(lambda fingerprint: pytest.fail("announced"))
    assert tls.fingerprint == shown
