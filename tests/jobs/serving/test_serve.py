"""A server of two ranks, called by unmodified clients of Triton and by curl."""

from __future__ import annotations

import asyncio
import json
import os
import queue
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import tritonclient.grpc as grpc_client
import tritonclient.grpc.aio as grpc_aio
import tritonclient.http as http_client
import tritonclient.http.aio as http_aio
from tritonclient.utils import InferenceServerException

from tests.jobs.helpers import finish, mpidl
from tests.support.serving.job import (
    IMAGES,
    Serving,
    expected,  # noqa: F401
    folder,  # noqa: F401
    server,  # noqa: F401
    tensor,
)


def close(found: Any, expected: np.ndarray) -> None:
    np.testing.assert_allclose(found.as_numpy("probability"), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.core
def test_http(server: Serving, expected: np.ndarray) -> None:
    with http_client.InferenceServerClient(server.http, concurrency=4) as client:
        assert client.is_server_live() and client.is_server_ready()
        assert client.is_model_ready("cnn") and client.is_model_ready("single", "3")
        assert client.get_server_metadata()["name"] == "mpidl"
        metadata = client.get_model_metadata("single")
        assert metadata["versions"] == ["3", "7"]
        assert metadata["inputs"] == [{"name": "image", "datatype": "FP32", "shape": [-1, 10, 10]}]
        assert client.get_model_config("cnn")["max_batch_size"] == 16
        for binary in (True, False):
            outputs = [http_client.InferRequestedOutput("probability", binary_data=binary)]
            given = tensor(http_client, IMAGES, binary_data=binary)
            close(client.infer("cnn", [given], outputs=outputs), expected)
        given = tensor(http_client, IMAGES)
        found = client.infer("cnn", [given], request_compression_algorithm="gzip", request_id="i")
        close(found, expected)
        assert found.get_response()["id"] == "i"
        np.testing.assert_array_equal(found.as_numpy("label"), expected.argmax(axis=1))
        later = [client.async_infer("cnn", [tensor(http_client, IMAGES[k : k + 2])])
                 for k in range(6)]  # fmt: skip
        for k, one in enumerate(later):
            close(one.get_result(), expected[k : k + 2])
        assert len(client.get_model_repository_index()) == 3
        stats = client.get_inference_statistics("cnn")["model_stats"][0]
        assert stats["inference_count"] >= 36
        with pytest.raises(InferenceServerException, match="unexpected shape"):
            client.infer("cnn", [tensor(http_client, IMAGES[:, :9])])


def test_grpc(server: Serving, expected: np.ndarray) -> None:
    with grpc_client.InferenceServerClient(server.grpc) as client:
        assert client.is_server_live() and client.is_server_ready() and client.is_model_ready("cnn")
        assert client.get_model_metadata("cnn").platform == "mpidl"
        assert client.get_model_config("cnn").config.max_batch_size == 16
        given = tensor(grpc_client, IMAGES)
        close(client.infer("cnn", [given], priority=1, timeout=10_000_000), expected)
        one = client.infer("single", [tensor(grpc_client, IMAGES[:1])], model_version="7")
        close(one, expected[:1])
        with pytest.raises(InferenceServerException, match=r"batch-size.*most 1") as caught:
            client.infer("single", [given])
        assert caught.value.status() == "StatusCode.INVALID_ARGUMENT"
        with pytest.raises(InferenceServerException, match="UNIMPLEMENTED"):
            client.get_system_shared_memory_status()
        done: queue.Queue[Any] = queue.Queue()
        client.async_infer("cnn", [given], lambda result, error: done.put((result, error)))
        result, error = done.get(timeout=120)
        assert error is None
        close(result, expected)
        client.start_stream(lambda result, error: done.put((result, error)))
        for k in range(5):
            given = tensor(grpc_client, IMAGES[k : k + 1])
            client.async_stream_infer("cnn", [given], request_id=str(k))
        for k in range(5):
            result, error = done.get(timeout=120)
            assert error is None and result.get_response().id == str(k)
            close(result, expected[k : k + 1])
        client.async_stream_infer("none", [given])
        assert "unknown model" in str(done.get(timeout=120)[1])
        client.stop_stream()
        assert client.get_inference_statistics("single").model_stats[1].execution_count == 1
        client.unload_model("single")
        assert not client.is_model_ready("single")
        client.load_model("single")
        assert client.is_model_ready("single", "3")


def test_clients_of_asyncio(server: Serving, expected: np.ndarray) -> None:
    async def call() -> None:
        for module, address in ((http_aio, server.http), (grpc_aio, server.grpc)):
            plain = http_client if module is http_aio else grpc_client
            async with module.InferenceServerClient(address) as client:
                calls = [client.infer("cnn", [tensor(plain, IMAGES[k : k + 1])]) for k in range(8)]
                for k, found in enumerate(await asyncio.gather(*calls)):
                    close(found, expected[k : k + 1])

    asyncio.run(call())


def infer_json(rows: int = 1) -> str:
    given = {"name": "image", "datatype": "FP32", "shape": [rows, 10, 10]}
    return json.dumps({"inputs": [given | {"data": IMAGES[:rows].ravel().tolist()}]})


def check_answer(text: str, expected: np.ndarray) -> None:
    outputs = {one["name"]: one["data"] for one in json.loads(text)["outputs"]}
    np.testing.assert_allclose(outputs["probability"], expected.ravel(), rtol=1e-5, atol=1e-6)


JAVA = """
import java.net.URI;
import java.net.http.*;
class Ask {
  public static void main(String[] given) throws Exception {
    HttpRequest request = HttpRequest.newBuilder(URI.create(given[0]))
        .POST(HttpRequest.BodyPublishers.ofString(given[1])).build();
    System.out.print(HttpClient.newHttpClient()
        .send(request, HttpResponse.BodyHandlers.ofString()).body());
  }
}
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("javac"), reason="there is no JDK")
def test_java(server: Serving, expected: np.ndarray, tmp_path: Path) -> None:
    (tmp_path / "Ask.java").write_text(JAVA)
    command = ["java", str(tmp_path / "Ask.java"), f"http://{server.http}/v2/models/cnn/infer"]
    done = subprocess.run([*command, infer_json()], check=True, capture_output=True, text=True)
    check_answer(done.stdout, expected[:1])


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
def test_curl_that_offers_http2(server: Serving, expected: np.ndarray) -> None:
    if "HTTP2" not in subprocess.run(["curl", "-V"], capture_output=True, text=True).stdout:
        pytest.skip("curl has no HTTP/2")
    command = ["curl", "-s", "--http2", f"{server.http}/v2/models/cnn/infer", "-d", infer_json()]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    check_answer(done.stdout, expected[:1])


def test_what_the_client_of_kserve_reads(server: Serving, expected: np.ndarray) -> None:
    """Bodies of states, which clients of Triton do not look at; an answer without its length."""

    def ask(path: str, body: str | None = None) -> str:
        headers = {"Content-Type": "application/json"}
        data = None if body is None else body.encode()
        request = urllib.request.Request(f"http://{server.http}/v2{path}", data, headers)
        with urllib.request.urlopen(request, timeout=120) as answer:
            assert answer.headers["Inference-Header-Content-Length"] is None
            found: str = answer.read().decode()
            return found

    assert json.loads(ask("/health/live")) == {"live": True}
    assert json.loads(ask("/health/ready")) == {"ready": True}
    assert json.loads(ask("/models/cnn/ready")) == {"name": "cnn", "ready": True}
    check_answer(ask("/models/cnn/infer", infer_json(8)), expected)


@pytest.mark.slow
@pytest.mark.needs("clients")
def test_the_client_of_kserve(server: Serving, expected: np.ndarray) -> None:
    python = Path(sys.prefix, "kserve", "bin", "python")
    if not python.exists():
        pytest.skip("KServe is not installed (scripts/setup.sh clients)")
    command = [python, Path(__file__).with_name("kserve_client.py"), server.http, server.grpc]
    output = subprocess.check_output(command, input=json.dumps(IMAGES.tolist()), text=True)
    results = json.loads(output.splitlines()[-1])
    np.testing.assert_allclose(results, [expected, expected], rtol=1e-5, atol=1e-6)


def test_broken_connections_touch_nobody(server: Serving, expected: np.ndarray) -> None:
    host, port = server.http.split(":")
    head = b"POST /v2/models/cnn/infer HTTP/1.1\r\nHost: a\r\n"
    for content in (
        b"\x00\xff" * 50,
        head + b"Content-Length: 1000\r\n\r\n{",
        head + b"Content-Length: 99999999999\r\n\r\n",
        head + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\n{\r\n" * 20,
        head + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        b"GET /" + b"a" * 100_000 + b" HTTP/1.1\r\n\r\n",
    ):
        for address in (("127.0.0.1", int(port)), ("127.0.0.1", int(server.grpc.split(":")[1]))):
            with socket.create_connection(address, timeout=10) as client:
                client.sendall(content)
    with http_client.InferenceServerClient(server.http) as client:
        close(client.infer("cnn", [tensor(http_client, IMAGES)]), expected)
    assert host == "127.0.0.1"


@pytest.mark.slow
def test_one_rank_serves_and_drains_under_load(folder: Path, expected: np.ndarray) -> None:
    made = Serving(folder / "run", ranks=1)
    done: queue.Queue[Any] = queue.Queue()
    with grpc_client.InferenceServerClient(made.grpc) as client:
        for _ in range(200):
            given = tensor(grpc_client, IMAGES)
            client.async_infer("run", [given], lambda result, error: done.put((result, error)))
        close(done.get(timeout=120)[0], expected)
        job = made.stop()
        answered = 1
        for _ in range(199):
            result, error = done.get(timeout=120)
            if error is None:
                close(result, expected)
                answered += 1
            else:
                assert "UNAVAILABLE" in str(error) or "CANCELLED" in str(error), error
    assert job.status == 75, job.err
    assert answered > 1


def test_it_does_not_listen_for_everybody(folder: Path) -> None:
    job = mpidl(2, "serve", str(folder / "models.toml"), "--host", "0.0.0.0")
    assert job.status == 1 and "--identity" in job.err
    job = mpidl(2, "serve", str(folder / "nothing"), "--http-port", "0", "--grpc-port", "0")
    assert job.status == 1 and "no checkpoint" in job.err


@pytest.mark.slow
def test_a_rank_that_dies_is_replaced_by_the_others(folder: Path, expected: np.ndarray) -> None:
    made = Serving(folder / "models.toml", "--with-ft", "ulfm", ranks=3)
    done: queue.Queue[Any] = queue.Queue()
    with grpc_client.InferenceServerClient(made.grpc) as client:
        for number in range(400):
            if number == 100:
                os.kill(made.ranks[1], signal.SIGKILL)
            client.async_infer(
                "cnn",
                [tensor(grpc_client, IMAGES)],
                lambda result, error: done.put((result, error)),
            )
            time.sleep(0.001)
        for _ in range(400):
            result, error = done.get(timeout=120)
            if error is None:
                close(result, expected)
            else:
                assert "UNAVAILABLE" in str(error), error
        close(client.infer("cnn", [tensor(grpc_client, IMAGES)]), expected)
        assert client.is_server_ready()
    os.kill(made.ranks[0], signal.SIGTERM)
    finish(made.process)


@pytest.mark.slow
def test_a_dead_idle_worker_is_noticed_without_a_request(folder: Path) -> None:
    made = Serving(folder / "models.toml", "--with-ft", "ulfm", ranks=2)
    os.kill(made.ranks[1], signal.SIGKILL)
    assert "rank 1 is lost" in finish(made.process).err
