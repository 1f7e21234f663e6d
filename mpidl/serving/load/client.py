"""The protocol-independent part of load generation: addresses and random requests."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import ConfigError
from mpidl.registry import Registry
from mpidl.serving.client.following import choose_model
from mpidl.serving.client.rest import Address, Client
from mpidl.serving.protocol import endpoint
from mpidl.serving.protocol.tensors import TensorSpec, check_datatype

MAX_BYTES = 1 << 28  # per input; the shapes come from an untrusted server
Specs = tuple[TensorSpec, ...]


class LoadConnection(Protocol):
    """One simulated client, which connects on its first request."""

    async def send(self) -> str:
        """Send the request; return `measure.OK` or a one-word error status."""

    async def close(self) -> None:
        """Close the connection."""


class Questions(Protocol):
    """A client that queries model metadata."""

    def models(self) -> list[str]:
        """Return the names of the models that are ready."""

    def tensors(self, name: str, *, has_batch_axis: bool = True) -> tuple[Specs, Specs]:
        """Return the input and output specs of a model, without a batch axis that it has."""

    def close(self) -> None:
        """Close the connection."""


class LoadProtocol(Protocol):
    """The load generation interface of a protocol (REST or gRPC). Timeouts are in seconds."""

    PORT: int

    def ask(self, address: Address, timeout: float) -> Questions:
        """Return a client for metadata queries."""

    def encode(self, address: Address, model: str, inputs: Mapping[str, NDArray[Any]]) -> bytes:
        """Encode an inference request."""

    def connect(self, address: Address, message: bytes, timeout: float) -> LoadConnection:
        """Return a client that sends `message` repeatedly."""


PROTOCOLS: Registry[LoadProtocol] = Registry(
    "protocol",
    "--protocol",
    {"rest": "mpidl.serving.load.rest:Rest", "grpc": "mpidl.serving.load.grpc:Grpc"},
)


def read_address(text: str, protocol: str) -> Address:
    """Parse `host:port` or `http://host:port`, or look up the server of a run folder.

    Raises:
        ConfigError: The address is invalid, or no reachable server runs there.
    """
    if text and Path(text).exists():
        server = endpoint.read_endpoint(endpoint.place_of(Path(text)))
        if server.target is None:
            what, remedy = f"the server can be reached on {server.host} only", server.tunnel
            raise ConfigError(
                what, where=text, remedy=f"run '{remedy}', then use the address 127.0.0.1:PORT"
            )
        if server.instance and not server.fingerprint:
            with Client(server.target, server.http_port, instance=server.instance) as client:
                client.is_ready()  # raises if another server has taken the port
        return Address(server.target, server.grpc_port if protocol == "grpc" else server.http_port)
    try:
        parts = urlsplit(text if "://" in text else f"http://{text}")
        host, port = parts.hostname, parts.port
    except ValueError:
        parts, host, port = urlsplit(""), None, None
    schemes = ("http", "grpc") if protocol == "grpc" else ("http",)
    if parts.scheme not in schemes or not host or parts.path not in ("", "/") or parts.query:
        raise ConfigError(
            f"{text[:200]!r} is not a server address",
            where="mpidl bench serve",
            remedy="name host and port, such as 127.0.0.1:8000, or the run folder that is served",
        )
    return Address(host, port or PROTOCOLS[protocol].PORT)


def make_infer(
    protocol: str, address: Address, model: str, rows: int, seed: int, timeout: float
) -> bytes:
    """Return an encoded inference request with random samples that fit the model.

    Args:
        protocol: A key of `PROTOCOLS`.
        model: The model's name; empty selects the server's only model.
        rows: Number of samples in the request.
        timeout: Timeout in seconds for each metadata query.

    Raises:
        MpidlError: The server is unreachable or has no such model.
    """
    transport = PROTOCOLS[protocol]
    with closing(transport.ask(address, timeout)) as questions:
        name = choose_model([] if model else questions.models(), model or None)
        inputs, _ = questions.tensors(name, has_batch_axis=False)
    where = f"model {name!r}"
    if not inputs:
        what = "the model publishes no inputs, so the benchmark cannot generate a request"
        raise ConfigError(what, where=where, remedy="declare its input in models.toml")
    if rows > 1 and not any(spec.shape[:1] == (-1,) for spec in inputs):
        what = f"the first axes of the inputs are fixed, so --batch must be 1, got {rows}"
        raise ConfigError(what, where=where, option="--batch", remedy="omit the option")
    arrays = random_inputs(inputs, rows, seed, where, is_whole=True)
    return transport.encode(address, name, arrays)


def random_inputs(
    specs: Specs, rows: int, seed: int, where: str, *, is_whole: bool = False
) -> dict[str, NDArray[Any]]:
    """Return `rows` random samples: floats in [0, 1), or integers 0 and 1 (valid as tokens).

    Axes of size -1 get size 1. `where` names the model in errors.

    Args:
        is_whole: Whether the shapes include the first axis, which gets `rows` if it is -1.

    Raises:
        ConfigError: An input is not numeric, or is too large.
    """
    rng = np.random.default_rng(seed)
    inputs: dict[str, NDArray[Any]] = {}
    for spec in specs:
        dtype = check_datatype(spec.name, spec.datatype)
        if dtype.kind not in "fiubV":
            raise ConfigError(
                f"input {spec.name[:80]!r} is {spec.datatype}, which the benchmark cannot generate",
                where=where,
                remedy="measure a model whose inputs are numbers",
                column=spec.name[:80],
            )
        sizes = spec.shape if is_whole else (-1, *spec.shape)
        shape = tuple(
            rows if (axis, size) == (0, -1) else max(1, size) for axis, size in enumerate(sizes)
        )
        if math.prod(shape) * dtype.itemsize > MAX_BYTES:
            raise ConfigError(
                f"an input {spec.name[:80]!r} of shape {list(shape)[:20]} has more than "
                f"{MAX_BYTES >> 20} MiB",
                where=where,
                remedy="lower --batch",
                column=spec.name[:80],
                option="--batch",
            )
        values = rng.random(shape) if dtype.kind in "fV" else rng.integers(0, 2, shape)
        inputs[spec.name] = np.asarray(values, dtype)
    return inputs
