"""With default settings, only the owner of a server can use it."""

from __future__ import annotations

import json
import os
import pwd
import shutil
import stat
import subprocess

import pytest

from tests.jobs.helpers import mpidl
from tests.support.serving.job import Serving, folder  # noqa: F401

pytestmark = pytest.mark.slow


def curl(url, *options, **account):
    command = ["curl", "-s", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", *options]
    done = subprocess.run([*command, url], capture_output=True, text=True, check=False, **account)
    return done.stdout


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("curl"), reason="needs root and curl")
def test_another_account_is_refused(folder):
    user = pwd.getpwnam("nobody")
    nobody = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": [], "cwd": "/"}
    server = Serving(folder / "run", ranks=1, authenticates=True)
    try:
        files = [folder / "run" / f"endpoint.{suffix}" for suffix in ("token", "header")]
        assert [stat.S_IMODE(file.stat().st_mode) for file in files] == [0o600] * 2
        base = f"http://{server.http}"
        for route in (
            "v2/health/live",
            "v2/health/ready",
            "v2/models/run/ready",
            "ui/",
            "ui/app.js",
        ):
            assert curl(f"{base}/{route}", **nobody) == "200"
        for route in ("v2", "v2/models/run", "metrics", "v1/models"):
            assert curl(f"{base}/{route}", **nobody) == "401"
            assert curl(f"{base}/{route}", "-H", f"@{files[1]}") == "200"
        assert curl(f"{base}/v2/repository/models/run/unload", "-d", "{}", **nobody) == "401"
        # gRPC has no status in HTTP, but in a header
        call = f"http://{server.grpc}/inference.GRPCInferenceService/RepositoryIndex"
        options = ("--http2-prior-knowledge", "-H", "content-type: application/grpc", "-D", "-")
        assert "grpc-status: 16" in curl(call, *options, "-H", "te: trailers", "-d", "", **nobody)
        for target, protocol in ((folder / "run", "rest"), (server.grpc, "grpc")):
            load = ("--protocol", protocol, "--clients", "1", "--seconds", "0.1", "--json")
            (row,) = mpidl(1, "bench", "serve", str(target), *load).result["results"]
            assert row["requests"] and not row["errors"]
    finally:
        job = server.stop()
    assert files[0].read_text().strip() not in job.out + job.err


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_a_supplied_token(folder, tmp_path):
    token = tmp_path / "shared"
    token.write_text("0123456789abcdef\n")
    token.chmod(0o640)
    options = ("--token", str(token), "--endpoint", str(tmp_path / "e.json"))
    server = Serving(folder / "run", ranks=1, options=options, authenticates=True)
    try:
        (tmp_path / "mine").write_text("Authorization: Bearer 0123456789abcdef")
        assert curl(f"http://{server.http}/v2", "-H", f"@{tmp_path / 'mine'}") == "200"
        assert json.loads((tmp_path / "e.json").read_text())["token_file"] == str(token)
    finally:
        server.stop()
