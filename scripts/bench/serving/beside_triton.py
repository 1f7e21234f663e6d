"""`mpidl serve` beside NVIDIA Triton (Python backend), on the same PyTorch modules and clients.

    pip install --no-deps --target .venv/triton nvidia-pytriton==0.7.0 numpy==1.26.4
    python scripts/bench/serving/beside_triton.py [--triton FOLDER] [--only jets,cells]

Both servers listen on 127.0.0.1, and their answers are checked first. The models compute almost
nothing, so the figures are the cost of serving. CPU time covers all processes of a server. In the
last row, four workers sleep for each batch as if a GPU computed it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import numpy as np
import uvloop
from numpy.typing import NDArray

from mpidl import InferenceClient
from mpidl.report.table import markdown_table
from mpidl.serving.client.rest import Address
from mpidl.serving.load.client import PROTOCOLS
from mpidl.serving.wire import SERVICE

Arrays = dict[str, NDArray[np.float32]]
SLEEP = 0.02  # seconds for a batch of the model "sleep"
NET = """
import time, torch
class Echo(torch.nn.Module):
    def forward(self, x):
        return {"y": x + 1}
class Jets(torch.nn.Module):
    def forward(self, points, features, mask):
        return {"y": points[:, 0, :4] + 1, "z": features[:, 0, :1] * mask[:, 0, :1]}
class Sleep(torch.nn.Module):
    def forward(self, x):
        time.sleep(0.02)
        return {"y": x + 1}
"""
BACKEND = """
import numpy as np, triton_python_backend_utils as pb
class TritonPythonModel:
    def initialize(self, args):
        self.net = %s().eval()
    def execute(self, requests):
        given = [{t.name(): t.as_numpy() for t in r.inputs()} for r in requests]
        batch = given[0]
        if len(given) > 1:
            batch = {n: np.concatenate([g[n] for g in given]) for n in batch}
        with torch.no_grad():
            out = self.net(**{n: torch.from_numpy(a) for n, a in batch.items()})
        out = {n: t.numpy() for n, t in out.items()}
        replies, start = [], 0
        for g in given:
            stop = start + len(next(iter(g.values())))
            tensors = [pb.Tensor(n, a[start:stop]) for n, a in out.items()]
            replies.append(pb.InferenceResponse(tensors))
            start = stop
        return replies
"""


class Model(NamedTuple):
    """A class of `NET`, with the number of axes of each input's samples."""

    kind: str
    max_batch_size: int
    inputs: dict[str, int]
    outputs: str
    workers: int = 1


class Work(NamedTuple):
    """The requests of one row of the table."""

    label: str
    model: str
    shapes: dict[str, tuple[int, ...]]
    clients: int
    protocols: tuple[str, ...] = ("grpc",)


class Running(NamedTuple):
    """A server's first process, and its port for each protocol."""

    pid: int
    ports: dict[str, int]


MODELS = {
    "echo": Model("Echo", 16384, {"x": 1}, "y"),
    "jets": Model("Jets", 512, {"points": 2, "features": 2, "mask": 2}, "yz"),
    "sleep": Model("Sleep", 1024, {"x": 1}, "y", 4),
}
JETS = {"points": (16, 2, 100), "features": (16, 20, 100), "mask": (16, 1, 100)}
WORK = {
    "small": Work("256 B", "echo", {"x": (1, 64)}, 32, ("grpc", "rest")),
    "jets": Work("16 jets, 144 KiB", "jets", JETS, 16),
    "cells": Work("1 MiB in 16,384 rows", "echo", {"x": (16384, 16)}, 2),
    "1MiB": Work("1 MiB", "echo", {"x": (1, 1 << 18)}, 2, ("grpc", "rest")),
    "16MiB": Work("16 MiB", "echo", {"x": (1, 1 << 22)}, 1, ("grpc", "rest")),
    "48MiB": Work("48 MiB", "echo", {"x": (1, 3 << 22)}, 1),
    "gpu_cells": Work("256 KiB, 4 sleeping workers", "sleep", {"x": (1024, 64)}, 8),
}


def list_family(pid: int) -> list[int]:
    """Return a process and its descendants."""
    family = [pid]
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            family += [p for child in file.read_text().split() for p in list_family(int(child))]
    return family


def read_cpu_seconds(pids: list[int]) -> float:
    """Return the CPU time of processes, from their POSIX clocks."""
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


@contextmanager
def start(command: list[Any], log: Path, ready: str, **variables: str) -> Iterator[int]:
    """Run a server within a `with` block, from when its log has the text `ready`."""
    with log.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=os.environ | variables
        )
    try:
        while ready not in log.read_text():
            if process.poll() is not None:
                sys.exit(f"the server has not started:\n{log.read_text()[-2000:]}")
            time.sleep(0.1)
        yield process.pid
    finally:
        process.terminate()
        process.wait()


@contextmanager
def start_mpidl(folder: Path, name: str) -> Iterator[Running]:
    model = MODELS[name]
    (folder / "net.py").write_text(NET)
    (folder / "models.toml").write_text(
        f'[models.{name}]\npath = "net.py:{model.kind}"\nmax_batch_size = {model.max_batch_size}'
    )
    command = ["mpirun", "--bind-to", "none", "-n", str(model.workers + 1), "mpidl", "serve"]
    command += [str(folder / "models.toml"), "--http-port", "0", "--grpc-port", "0", "--no-auth"]
    with (
        start(command, folder / "mpidl.base.log", "ssh -N") as pid,
        InferenceClient(folder) as client,
    ):
        client.describe()  # waits for endpoint.json
        endpoint = json.loads((folder / "endpoint.json").read_text())
        yield Running(pid, {"rest": endpoint["http_port"], "grpc": endpoint["grpc_port"]})


@contextmanager
def start_triton(folder: Path, name: str, installed: Path) -> Iterator[Running]:
    model, root = MODELS[name], installed / "pytriton" / "tritonserver"
    version = folder / "store" / name / "1"
    version.mkdir(parents=True)
    search = f"import sys; sys.path[:0] = {[str(installed), *sys.path[1:]]}\n"  # for NumPy 1
    (version / "model.py").write_text(search + NET + BACKEND % model.kind)
    tensors = [("input", *item) for item in model.inputs.items()]
    tensors += [("output", output, 1) for output in model.outputs]
    (version.parent / "config.pbtxt").write_text(
        f'backend: "python" max_batch_size: {model.max_batch_size} dynamic_batching {{}}\n'
        f"instance_group {{kind: KIND_CPU count: {model.workers}}}\n"
        + "".join(
            f'{side} {{name: "{tensor}" data_type: TYPE_FP32 dims: {[-1] * axes}}}\n'
            for side, tensor, axes in tensors
        )
    )
    backend = shutil.copytree(root / "backends" / "python", folder / "backends" / "python")
    stubs = root / "python_backend_stubs" / sysconfig.get_python_version()
    shutil.copy(stubs / "triton_python_backend_stub", backend)
    with socket.create_server(("127.0.0.1", 0)) as a, socket.create_server(("127.0.0.1", 0)) as b:
        ports = {"rest": a.getsockname()[1], "grpc": b.getsockname()[1]}
    command = [
        root / "bin" / "tritonserver",
        f"--model-repository={folder / 'store'}",
        f"--backend-directory={folder / 'backends'}",
        *("--http-address=127.0.0.1", f"--http-port={ports['rest']}"),
        *("--grpc-address=127.0.0.1", f"--grpc-port={ports['grpc']}"),
        *("--allow-metrics=false", "--disable-auto-complete-config", "--exit-timeout-secs=5"),
    ]
    variables = {
        "LD_LIBRARY_PATH": f"{sysconfig.get_config_var('LIBDIR')}:{installed}/nvidia_pytriton.libs",
        "PYTHONHOME": sys.base_prefix,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with start(command, folder / "triton.log", "Started HTTPService", **variables) as pid:
        yield Running(pid, ports)


def check_answer(server: Running, name: str, arrays: Arrays) -> None:
    message = PROTOCOLS["grpc"].encode(Address("", 0), name, arrays)
    options = [("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(f"127.0.0.1:{server.ports['grpc']}", options) as channel:
        response = channel.unary_unary(f"/{SERVICE}/ModelInfer")(message)
    expected = (arrays["x"] if "x" in arrays else arrays["points"][:, 0, :4]) + 1
    if expected.tobytes() not in response:
        sys.exit(f"the response of {name} is wrong")


async def measure(
    server: Running, protocol: str, work: Work, arrays: Arrays, seconds: float
) -> tuple[float, float]:
    """Return the requests per second, and the server's CPU seconds for each."""
    address = Address("127.0.0.1", server.ports[protocol])
    message = PROTOCOLS[protocol].encode(address, work.model, arrays)
    count = 0

    async def repeat(send: Callable[[], Awaitable[str]], end: float) -> None:
        nonlocal count
        while True:
            if (status := await send()) != "ok":
                sys.exit(f"a request has failed: {status}")
            count += 1
            if time.perf_counter() >= end:
                return

    async with AsyncExitStack() as stack:
        clients = [PROTOCOLS[protocol].connect(address, message, 100) for _ in range(work.clients)]
        for client in clients:
            stack.push_async_callback(client.close)
        await asyncio.gather(*(repeat(client.send, 0) for client in clients))
        pids, count = list_family(server.pid), 0
        cpu, began = read_cpu_seconds(pids), time.perf_counter()
        await asyncio.gather(*(repeat(client.send, began + seconds) for client in clients))
        return count / (time.perf_counter() - began), (read_cpu_seconds(pids) - cpu) / count


def compare(
    servers: list[Running], work: Work, args: argparse.Namespace
) -> Iterator[dict[str, Any]]:
    """Yield a row of the table for each protocol; `servers` are mpidl and Triton."""
    rng = np.random.default_rng(0)
    arrays = {name: rng.random(shape, np.float32) for name, shape in work.shapes.items()}
    for server in servers:
        check_answer(server, work.model, arrays)
    for protocol in work.protocols:
        rounds = np.array(
            [
                [uvloop.run(measure(s, protocol, work, arrays, args.seconds)) for s in servers]
                for _ in range(args.rounds)
            ]
        )
        rates, costs = np.median(rounds, axis=0).T
        ratios = rounds[:, 1, 1] / rounds[:, 0, 1]
        shown = [f"{rate:,.0f}" for rate in rates]
        if work.model == "sleep":
            busy = rates * SLEEP / MODELS["sleep"].workers
            shown = [f"{text} ({part:.0%} busy)" for text, part in zip(shown, busy, strict=True)]
        yield {
            "request": f"{work.label}, {'gRPC' if protocol == 'grpc' else 'REST'}",
            "mpidl, requests/s": shown[0],
            "Triton, requests/s": shown[1],
            "mpidl, CPU ms": 1e3 * costs[0],
            "Triton, CPU ms": 1e3 * costs[1],
            "speedup in CPU time": f"{ratios.min():.1f} to {ratios.max():.1f}",
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--triton", type=Path, default=Path(sys.prefix, "triton"))
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default=",".join(WORK))
    args = parser.parse_args()
    args.triton = args.triton.absolute()
    if not (args.triton / "pytriton").is_dir():
        sys.exit(f"Triton is not in {args.triton}; --help shows how to install it")
    rows: list[dict[str, Any]] = []
    for name in MODELS:
        works = [WORK[key] for key in args.only.split(",") if WORK[key].model == name]
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            starts = start_mpidl(Path(folder), name), start_triton(Path(folder), name, args.triton)
            servers = [stack.enter_context(server) for server in starts] if works else []
            rows += [row for work in works for row in compare(servers, work, args)]
    print(markdown_table(rows))


if __name__ == "__main__":
    main()
