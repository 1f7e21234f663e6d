"""The token of a server without an identity."""

import asyncio
import stat

import pytest

from mpidl.errors import ConfigError, SecurityError
from mpidl.serving.access.tls import Login
from mpidl.serving.access.token import require_token
from mpidl.serving.endpoints.grpc import make_server
from mpidl.serving.load.client import make_infer, read_address
from mpidl.serving.run import Options
from tests.support.raising import raises
from tests.unit.serving.helpers import with_server
from tests.unit.serving.listening import HOST, announce, infer, listening

pytestmark = pytest.mark.ci


def test_a_restart_keeps_only_a_private_token(tmp_path):
    path = tmp_path / "endpoint.token"
    require_token(tmp_path / "endpoint.json", "")
    first = path.read_text()
    require_token(tmp_path / "endpoint.json", "")
    assert path.read_text() == first
    path.chmod(0o644)
    require_token(tmp_path / "endpoint.json", "")
    assert path.read_text() != first and stat.S_IMODE(path.stat().st_mode) == 0o600
    assert path.with_suffix(".header").read_text() == f"Authorization: Bearer {path.read_text()}"
    assert not Login(token_file=path).needs_tls("localhost")
    assert Login(token_file=path).needs_tls("node7")


@pytest.mark.parametrize(("text", "mode"), [("", 0o600), ("short", 0o600), ("a" * 32, 0o644)])
def test_a_supplied_token_must_be_a_secret(tmp_path, text, mode):
    path = tmp_path / "mine"
    path.write_text(text)
    path.chmod(mode)
    with raises(SecurityError, file=path):
        require_token(tmp_path / "endpoint.json", str(path))
    with raises(ConfigError, option="--no-auth"):
        Options(tmp_path, token=path, no_auth=True).load()


def test_both_protocols_require_it(tmp_path):
    control = require_token(tmp_path / "endpoint.json", "")
    wrong = tmp_path / "wrong"
    wrong.write_text("a" * 64)

    async def test(made):
        made.server.access = control.access
        async with listening(made, tmp_path) as port:
            announce(tmp_path, port, token_file=control.token_file)
            await infer(tmp_path)
            for options in ({"token": wrong}, {"address": (HOST, port)}):
                with raises(ConfigError, match="this server's token"):
                    await infer(tmp_path if "token" in options else tmp_path.parent, **options)
        rpc, port = make_server(made.server, f"{HOST}:0")
        await rpc.start()

        def ask(token):
            return make_infer("grpc", read_address(f"{HOST}:{port}", "grpc", token), "", 1, 0, 20)

        assert await asyncio.to_thread(ask, tmp_path / "endpoint.token")
        for token in (None, wrong):
            with raises(ConfigError, match="this server's token"):
                await asyncio.to_thread(ask, token)
        await rpc.stop(None)

    with_server(tmp_path, test)
