"""A server that asks who is there: TLS with certificates of a site, unmodified clients."""

from __future__ import annotations

import http.client
import json
import shutil
import socket
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("cryptography")

import tritonclient.grpc as grpc_client
from tritonclient.utils import InferenceServerException

from tests.jobs.browser import CHROMIUM, Browser, import_root
from tests.jobs.helpers import mpidl, wait_until
from tests.support.security.sites import cheap_passphrases  # noqa: F401
from tests.support.serving.job import IMAGES, Serving, expected, folder, tensor  # noqa: F401
from tests.unit.security.site import Site, make_site, write

POLICY = """
version = 1
site = "cluster.example.org"
[[grants]]
role = "admin"
subjects = ["person:ada"]
[[grants]]
role = "client"
subjects = ["token:lab"]
[[grants]]
role = "member"
subjects = ["token:viewer"]
"""


def make_serving_site(folder: Path, patch: pytest.MonkeyPatch) -> Site:
    """Create a site with a server identity, a signed policy and two tokens."""
    from mpidl.security.policy.access import sign_policy
    from mpidl.security.policy.tokens import make_token

    made = make_site(folder, patch)
    made.issue("service", "serve", hosts=("localhost", "127.0.0.1"))
    write(made.folder / "site" / "policy.toml", POLICY.encode())
    sign_policy(made.folder / "site" / "policy.toml", made.authority)
    for name, role in (("lab", "client"), ("viewer", "member")):
        text = make_token(made.identity("portal"), name, "serve", [role], timedelta(hours=1))
        write(made.folder / f"{name}.token", text.encode())
    return made


def serve(run: Path) -> Iterator[Serving]:
    made = Serving(run, options=("--identity", "serve"), authenticates=True)
    yield made
    job = made.stop()
    assert job.status == 75, job.err


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, cheap_passphrases: None) -> Iterator[Site]:
    with pytest.MonkeyPatch.context() as patch:
        yield make_serving_site(tmp_path_factory.mktemp("secured"), patch)


@pytest.fixture(scope="module")
def server(site: Site, folder: Path) -> Iterator[Serving]:
    yield from serve(folder / "run")


@pytest.fixture
def own_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cheap_passphrases: None) -> Site:
    """A site for one test, which may replace its keys."""
    return make_serving_site(tmp_path, monkeypatch)


@pytest.fixture
def own_server(own_site: Site, folder: Path, tmp_path: Path) -> Iterator[Serving]:
    """A server of `own_site`, with a copy of the run in `tmp_path`."""
    shutil.copytree(folder / "run", tmp_path / "run", ignore=shutil.ignore_patterns("endpoint.*"))
    yield from serve(tmp_path / "run")


def root(site: Site) -> str:
    return str(site.folder / "site" / "root.pem")


def test_rest(server: Serving, site: Site) -> None:
    context = ssl.create_default_context(cafile=root(site))
    token = (site.folder / "lab.token").read_text()

    def get(path: str, headers: dict[str, str]) -> int:
        request = urllib.request.Request(f"https://{server.http}{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, context=context, timeout=30) as answer:
                status: int = answer.status
                return status
        except urllib.error.HTTPError as error:
            assert json.load(error)["error"]
            return error.code

    bearer = {"Authorization": f"Bearer {token}"}
    assert get("/v2/health/ready", {}) == 200
    assert [get("/v2/models/run", each) for each in ({}, bearer)] == [401, 200]
    assert get("/metrics", bearer) == 403
    forged = f"{token[:-20]}{'B' if token[-20] == 'A' else 'A'}{token[-19:]}"
    assert get("/v2/models/run", {"Authorization": f"Bearer {forged}"}) == 401


@pytest.mark.slow
@pytest.mark.peer
def test_the_openai_client(server: Serving, site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    openai = pytest.importorskip("openai")
    monkeypatch.setenv("SSL_CERT_FILE", root(site))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    token = (site.folder / "lab.token").read_text().strip()
    with openai.OpenAI(base_url=f"https://{server.http}/v1", api_key=token) as client:
        assert [model.id for model in client.models.list()] == ["run"]
        with pytest.raises(openai.AuthenticationError) as caught:
            client.with_options(api_key="wrong").embeddings.create(model="run", input="a")
        assert caught.value.code == "invalid_api_key"


@pytest.mark.slow
@pytest.mark.parametrize("port", ["http", "grpc"])
def test_nothing_but_tls_1_3(server: Serving, site: Site, port: str) -> None:
    address = getattr(server, port).split(":")
    for version, works in ((ssl.TLSVersion.TLSv1_3, True), (ssl.TLSVersion.TLSv1_2, False)):
        context = ssl.create_default_context(cafile=root(site))
        context.minimum_version = context.maximum_version = version
        context.set_alpn_protocols(["h2", "http/1.1"])
        with socket.create_connection((address[0], int(address[1])), timeout=10) as plain:
            try:
                with context.wrap_socket(plain, server_hostname="localhost") as secure:
                    assert works and secure.version() == "TLSv1.3"
            except (ssl.SSLError, ConnectionResetError):
                assert not works
    connection = http.client.HTTPConnection(*address, timeout=10)  # and nothing in the clear
    with pytest.raises((http.client.HTTPException, ConnectionResetError)):
        connection.request("GET", "/v2/health/ready")
        connection.getresponse()


def test_grpc(server: Serving, site: Site, expected: np.ndarray) -> None:
    token = (site.folder / "lab.token").read_text()
    headers = {"authorization": f"Bearer {token}"}
    with grpc_client.InferenceServerClient(
        server.grpc, ssl=True, root_certificates=root(site)
    ) as client:
        assert client.is_server_live()
        found = client.infer("run", [tensor(grpc_client, IMAGES)], headers=headers)
        np.testing.assert_allclose(found.as_numpy("probability"), expected, atol=1e-5)
        for call, status in (
            (lambda: client.infer("run", [tensor(grpc_client, IMAGES)]), "UNAUTHENTICATED"),
            (lambda: client.get_model_repository_index(), "UNAUTHENTICATED"),
            (lambda: client.unload_model("run", headers=headers), "PERMISSION_DENIED"),
            (lambda: client.get_inference_statistics(headers=headers), "PERMISSION_DENIED"),
        ):
            with pytest.raises(InferenceServerException, match=status):
                call()
        assert len(client.get_model_repository_index(headers=headers).models) == 1


def open_browser(site: Site, home: Path) -> Iterator[Browser]:
    """Start a browser that trusts only the site's root certificate for browsers."""
    if not CHROMIUM or not import_root(home, site.folder / "site" / "browser-root.pem"):
        pytest.skip("there is no Chromium, or no NSS")
    made = Browser(home / "profile", home=home)
    yield made
    made.close()


@pytest.fixture
def browser(site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    yield from open_browser(site, tmp_path_factory.mktemp("home"))


@pytest.fixture
def own_browser(own_site: Site, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    yield from open_browser(own_site, tmp_path_factory.mktemp("home"))


@pytest.mark.slow
@pytest.mark.needs("clients")
def test_browser_opens_the_page(server: Serving, site: Site, browser: Browser) -> None:
    browser.open(f"https://{server.http}/ui/")
    browser.wait("document.getElementById('login')?.checkVisibility()")
    token = (site.folder / "viewer.token").read_text()
    browser.run(f"document.querySelector('#login input').value = {json.dumps(token)}")
    browser.run("document.querySelector('#login button').click()")
    browser.wait("document.querySelectorAll('#models tr').length === 1")


@pytest.mark.slow
@pytest.mark.needs("clients")
def test_who_may_only_use_a_model_gets_its_form(
    server: Serving, site: Site, browser: Browser
) -> None:
    browser.open(f"https://{server.http}/ui/")
    token = json.dumps((site.folder / "lab.token").read_text())
    browser.run(f"sessionStorage.setItem('token', {token})")
    browser.open(f"https://{server.http}/ui/?again")
    browser.wait("!!document.querySelector('#inputs textarea')")
    assert "metrics" in browser.run("document.getElementById('about').textContent")


def test_query(
    server: Serving,
    site: Site,
    folder: Path,
    tmp_path: Path,
) -> None:
    np.save(tmp_path / "x.npy", IMAGES)
    wait_until((folder / "run" / "endpoint.json").exists)
    ask = ("query", str(folder / "run"), "--input", str(tmp_path / "x.npy"), "--json")
    job = mpidl(1, *ask)
    assert job.status == 1 and "authentication failed" in job.err, job.err
    results = []
    for options in (("--token", str(site.folder / "lab.token")), ("--identity", "ada")):
        job = mpidl(1, *ask, *options)
        assert job.status == 0, job.err
        results.append(job.result["outputs"])
    assert results[0] == results[1]
    (site.folder / "lab.token").chmod(0o644)
    job = mpidl(1, *ask, "--token", str(site.folder / "lab.token"))
    (site.folder / "lab.token").chmod(0o600)
    assert job.status == 1 and "others" in job.err
    # endpoint.json may name a token
    place = folder / "run" / "endpoint.json"
    before = place.read_bytes()
    tree = json.loads(before)
    place.write_text(json.dumps(tree | {"token_file": str(site.folder / "lab.token")}))
    job = mpidl(1, *ask)
    place.write_bytes(before)
    assert job.status == 0 and job.result["outputs"] == results[0], job.err
    # another server at the same place is told nothing
    tree["fingerprint"] = "0" * 64
    place.write_text(json.dumps(tree))
    job = mpidl(1, *ask, "--token", str(site.folder / "lab.token"))
    place.write_bytes(before)
    assert job.status == 1 and "another certificate" in job.err, job.err


def renew_keys(endpoint: Path) -> None:
    """Renew the root and the keys, and wait until the server uses its new certificate."""
    wait_until(endpoint.exists)
    before = json.loads(endpoint.read_bytes())["fingerprint"]
    for action in (("renew-root",), ("rotate", "ada"), ("rotate", "serve")):
        job = mpidl(1, "keys", *action)
        assert job.status == 0, job.err
    wait_until(lambda: json.loads(endpoint.read_bytes())["fingerprint"] != before)


@pytest.mark.slow
def test_renewals_need_no_restart(own_server: Serving, own_site: Site, tmp_path: Path) -> None:
    """New roots, new keys of a client and of the server itself, while it runs."""
    server, site = own_server, own_site
    np.save(tmp_path / "x.npy", IMAGES)
    ask = ("query", str(tmp_path / "run"), "--input", str(tmp_path / "x.npy"), "--identity", "ada")
    renew_keys(tmp_path / "run" / "endpoint.json")
    job = mpidl(1, *ask)
    assert job.status == 0, job.err
    job = mpidl(1, "keys", "renew-root", "--end-former")
    assert job.status == 0, job.err
    job = mpidl(1, *ask)
    assert job.status == 0, job.err
    token = (site.folder / "lab.token").read_text().strip()  # of a service of the former root
    with grpc_client.InferenceServerClient(
        server.grpc, ssl=True, root_certificates=root(site)
    ) as client:
        assert client.is_server_live()

        def is_refused() -> bool:
            try:
                client.get_model_repository_index(headers={"authorization": f"Bearer {token}"})
            except InferenceServerException as error:
                assert "UNAUTHENTICATED" in str(error), error
                return True
            return False

        wait_until(is_refused)


@pytest.mark.slow
@pytest.mark.needs("clients")
def test_browser_goes_on_after_the_renewal(
    own_browser: Browser, own_server: Serving, tmp_path: Path
) -> None:
    """The browser imported its root certificate before the renewal."""
    renew_keys(tmp_path / "run" / "endpoint.json")
    job = mpidl(1, "keys", "renew-root", "--end-former")
    assert job.status == 0, job.err
    own_browser.open(f"https://{own_server.http}/ui/")
    own_browser.wait("document.getElementById('login')?.checkVisibility()")
