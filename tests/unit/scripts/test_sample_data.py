"""The download of Fashion-MNIST, from a local mirror."""

import gzip
import hashlib
import socket
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest

from scripts import fashion_mnist as script

pytestmark = pytest.mark.ci

LAST = "train-images-idx3-ubyte.gz"


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    folder = tmp_path / "mirror"
    folder.mkdir()
    for name in script.CHECKSUMS:
        (folder / f"{name}-ubyte.gz").write_bytes(gzip.compress(name.encode()))
        monkeypatch.setitem(script.CHECKSUMS, name, hashlib.sha256(name.encode()).hexdigest())
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(folder))  # without dpkg
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.delenv("FASHION_MNIST", raising=False)
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        monkeypatch.setenv("FASHION_MNIST_URL", f"http://127.0.0.1:{server.server_port}/")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield folder
        server.shutdown()


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


def test_files_are_downloaded_once(mirror, monkeypatch):
    assert contents(script.find_or_download()) == contents(mirror)
    monkeypatch.setenv("FASHION_MNIST_URL", "")
    assert script.main() == 0


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (gzip.compress(b"other"), "checksum"),
        (gzip.compress(b"other")[:-9], "ended"),
        (b"<html>proxy login</html>", "gzip"),
        (bytes(2000), "exceeds"),
    ],
    ids=["changed", "truncated", "web page", "too large"],
)
def test_a_bad_file_is_not_kept(mirror, monkeypatch, capsys, body, cause):
    monkeypatch.setattr(script, "MAX_BYTES", 1000)
    (mirror / LAST).write_bytes(body)
    assert script.main() == script.UNAVAILABLE
    assert cause in capsys.readouterr().err
    assert script.list_missing(script.DOWNLOADS) == [LAST]


def test_a_silent_server_times_out(mirror, monkeypatch, capsys):
    monkeypatch.setattr(script, "TIMEOUT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("FASHION_MNIST_URL", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert script.main() == script.UNAVAILABLE
    assert "timed out" in capsys.readouterr().err


def test_an_empty_url_disables_the_download(mirror, monkeypatch):
    monkeypatch.setattr(script, "download", None)
    monkeypatch.setenv("FASHION_MNIST_URL", "")
    assert script.main() == script.UNAVAILABLE


def test_an_incomplete_folder_is_an_error_and_not_replaced(mirror, monkeypatch):
    monkeypatch.setenv("FASHION_MNIST", str(mirror))
    assert script.find_or_download() == mirror
    (mirror / LAST).unlink()
    with pytest.raises(SystemExit, match=LAST):
        script.main()


@pytest.mark.slow
def test_the_checksums_are_those_of_the_real_files():
    folder = script.find_package() or pytest.skip("Fashion-MNIST is not installed")
    for name, checksum in script.CHECKSUMS.items():
        path = folder / f"{name}-ubyte.gz"
        assert script.download(path.as_uri(), checksum) == path.read_bytes()
