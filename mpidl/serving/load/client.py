"""The protocol-independent part of load generation: addresses and random requests."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import numpy as np
from numpy.typing import NDArray

from mpidl.base.registry import Registry
from mpidl.errors import ConfigError
from mpidl.serving.access.tls import Login
from mpidl.serving.client.following import choose_model
from mpidl.serving.client.rest import Address, Client, UnreachableError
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


def read_address(text: str, protocol: str, token_file: Path | None = None) -> Address:
    """Parse `host:port` or `http://host:port`, or look up the server of a run folder.

    Args:
        token_file: Replaces the token that the server's endpoint.json names.

    Raises:
        ConfigError: The address is invalid, or no reachable server runs there.
    """
    address = _find_address(text, protocol)
    if token_file and Login(token_file=token_file).needs_tls(address.host):
        what = "the load test has no TLS, so it sends only a server's own token, to localhost"
        remedy = "serve without --identity, and run this on the server's node or through a tunnel"
        raise ConfigError(what, option="--token", remedy=remedy)
    return Address(address.host, address.port, token_file or address.token_file)


def _confirm_server(server: endpoint.Endpoint, host: str) -> Path | None:
    """Return a server's token file. Raises UnreachableError if another server has its port."""
    if server.fingerprint or not server.instance:
        return None
    with Client(host, server.http_port, instance=server.instance) as client:
        client.is_ready()
    return Path(server.token_file) if server.token_file else None


def _find_address(text: str, protocol: str) -> Address:
    if text and Path(text).exists():
        server = endpoint.read_trusted_endpoint(endpoint.place_of(Path(text)))
        if server.target is None:
            what, remedy = f"the server can be reached on {server.host} only", server.tunnel
            raise ConfigError(
                what, where=text, remedy=f"run '{remedy}', then use the address 127.0.0.1:PORT"
            )
        number = server.grpc_port if protocol == "grpc" else server.http_port
        return Address(server.target, number, _confirm_server(server, server.target))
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
    port = port or PROTOCOLS[protocol].PORT
    if endpoint.is_loopback(host) and (local := endpoint.find_by_port(port)):
        with suppress(UnreachableError):  # a server that was killed has left its file
            return Address(host, port, _confirm_server(local, host))
    return Address(host, port)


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
