"""A client sends its samples and its token only to the server that it means."""

import asyncio

import grpc.aio
import pytest

from mpidl.cli.main import main
from mpidl.errors import MpidlError, SecurityError
from mpidl.security.identity.keystore import load_certificates
from mpidl.security.policy.access import SiteFiles, sign_policy
from mpidl.serving.access.secured import ServerTls
from mpidl.serving.endpoints import http
from mpidl.serving.endpoints.grpc import make_server
from mpidl.serving.load.client import read_address
from mpidl.serving.protocol import endpoint
from mpidl.serving.wire import SERVICE
from tests.support.raising import raises
from tests.support.security.sites import cheap_passphrases, own_site, shared_site  # noqa: F401
from tests.unit.security.site import PASSPHRASE, write
from tests.unit.serving.helpers import with_server
from tests.unit.serving.listening import HOST, announce, infer, listening

pytestmark = pytest.mark.ci


@pytest.fixture
def paths(monkeypatch):
    """Record the paths of the requests that reach the server."""
    received = []
    monkeypatch.setattr(http, "check_host", lambda *args: received.append(args[2]["path"]))
    return received


def make_token(folder, audience):
    path = folder / f"{audience}.token"
    options = ["--by=portal", f"--audience={audience}", "--role=client", f"--out={path}"]
    assert main(["keys", "token", "lab", *options]) == 0
    return path


@pytest.mark.parametrize("is_old", [False, True])
def test_another_server_on_the_port_gets_no_sample(tmp_path, paths, monkeypatch, is_old):
    if is_old:
        monkeypatch.setattr(http, "INSTANCE_HEADER", b"unknown")

    async def test(made):
        async with listening(made, tmp_path) as port:
            announce(tmp_path, port, instance="dead")
            with raises(MpidlError, match="another server"):
                await infer(tmp_path)
            with raises(MpidlError, match="another server"):
                await asyncio.to_thread(read_address, str(tmp_path), "grpc")
            assert set(paths) == {"/v2/health/live"}
            announce(tmp_path, port, instance="" if is_old else made.server.instance)
            await infer(tmp_path)

    with_server(tmp_path, test)


def test_a_server_rejects_the_id_of_another(tmp_path):
    async def test(made):
        assert (await made.post("/v2/models/m/infer", mpidl_instance="dead"))[0] == 421
        rpc, port = make_server(made.server, f"{HOST}:0")
        await rpc.start()
        async with grpc.aio.insecure_channel(f"{HOST}:{port}") as channel:
            call = channel.unary_unary(f"/{SERVICE}/ServerMetadata")
            codes = [
                (await call(b"", metadata=[(endpoint.INSTANCE, instance)]).code()).name
                for instance in (made.server.instance, "dead")
            ]
        await rpc.stop(None)
        assert codes == ["OK", "FAILED_PRECONDITION"]

    with_server(tmp_path, test)


def test_credentials_require_tls(tmp_path, paths, own_site):
    async def test(made):
        async with listening(made, tmp_path) as port:
            with raises(SecurityError, match="requires TLS"):
                await infer(tmp_path, address=(HOST, port), identity="ada")
            announce(tmp_path, port)
            with raises(SecurityError, match="requires TLS"):
                await infer(tmp_path, token=make_token(tmp_path, "portal"))

    with_server(tmp_path, test)
    assert not paths


@pytest.mark.parametrize("role", ["tls", "browser"])
def test_a_token_goes_only_to_its_unrevoked_audience(tmp_path, paths, own_site, role):
    policy = own_site.folder / "site" / "policy.toml"
    write(policy, b'version = 1\nsite = "cluster.example.org"\n')
    sign_policy(policy, own_site.authority)
    tls = ServerTls(SiteFiles(), own_site.keys("portal"), PASSPHRASE, "tokens")
    token = make_token(tmp_path, "portal")
    certificate = load_certificates(own_site.keys("portal") / f"{role}-certificate.pem")[0]

    async def test(made):
        async with listening(made, tmp_path, tls.context) as port:
            await infer(tmp_path, address=(HOST, port), token=token)
            paths.clear()
            announce(tmp_path, port, fingerprint=tls.fingerprint)
            with raises(SecurityError, match="audience"):
                await infer(tmp_path, token=make_token(tmp_path, "other"))
            own_site.authority.revoke({certificate.serial_number}, 30)
            with raises(SecurityError, match="revoked"):
                await infer(tmp_path, token=token)

    with_server(tmp_path, test)
    assert not paths


def test_an_endpoint_that_others_can_change_is_refused(tmp_path, paths):
    async def test(made):
        async with listening(made, tmp_path) as port:
            announce(tmp_path, port)
            tmp_path.chmod(0o775)
            await infer(tmp_path)
            paths.clear()
            (tmp_path / endpoint.FILE).chmod(0o620)
            with raises(SecurityError, match="chmod go-w", file=tmp_path / endpoint.FILE):
                await infer(tmp_path)
            assert not paths

    with_server(tmp_path, test)


def test_a_new_token_in_a_shared_folder_is_reported(tmp_path, own_site, capsys):
    tmp_path.chmod(0o775)
    make_token(tmp_path, "portal")
    assert f"chmod go-w {tmp_path}" in capsys.readouterr().err
