"""A REST client that sends tensors in binary form. It needs neither MPI nor gRPC.

Source: Open Inference Protocol 2 and Triton's "Binary Tensor Data Extension".
"""

from __future__ import annotations

import http.client
import time
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Self, TypeVar
from urllib.parse import quote

import msgspec
from numpy.typing import NDArray

from mpidl.base.files.decoding import decode_json
from mpidl.errors import UNDECODABLE, ConfigError, PlatformError
from mpidl.serving.access.tls import Login, VerifiedConnection
from mpidl.serving.protocol.endpoint import INSTANCE, NEEDS_MODEL
from mpidl.serving.protocol.errors import TIMED_OUT, ServingError
from mpidl.serving.protocol.tensors import (
    MAX_AXES,
    TensorSpec,
    decode_raw,
    name_datatype,
    view_raw,
)

HEADER_LENGTH = "Inference-Header-Content-Length"
TIMEOUT = 60.0  # socket timeout in seconds
MAX_ANSWER = 1 << 30
BUSY = 503
MISDIRECTED = 421
LOCKED_OUT = 429
PAUSES = (0.05, 0.2, 0.5, 1.0, 2.0, 4.0)  # seconds before the same request is sent again
LOOK = "check the server's models and their inputs on its page /ui"
LOGIN = "pass a token with --token, or a certificate with --identity, that has this right"
T = TypeVar("T")
Shape = Annotated[list[int], msgspec.Meta(max_length=MAX_AXES)]


class _Listed(msgspec.Struct):
    name: str


class _Tensor(msgspec.Struct):
    name: str
    datatype: str
    shape: Shape


class _Metadata(msgspec.Struct):
    inputs: list[_Tensor]
    outputs: list[_Tensor]


class _Config(msgspec.Struct):
    max_batch_size: Annotated[int, msgspec.Meta(ge=0)]
    instance_group: list[dict[str, Any]] = []
    parameters: dict[str, dict[str, str]] = {}


class _Size(msgspec.Struct):
    binary_data_size: Annotated[int, msgspec.Meta(ge=0)]


class _Output(_Tensor):
    parameters: _Size


class _Answer(msgspec.Struct):
    outputs: list[_Output]


class _Error(msgspec.Struct):
    error: str


class UnreachableError(PlatformError):
    """The connection to a server has failed, so the request may succeed after its restart."""


class BusyError(PlatformError):
    """A server cannot take the request now: it is overloaded, recovering or stopping."""


class LoginError(ConfigError):
    """A server has rejected the client's credentials."""


class Address(msgspec.Struct, frozen=True):
    """The host and port of a REST or gRPC server, and the file of its token if it has one."""

    host: str
    port: int
    token_file: Path | None = None

    def read_headers(self) -> list[tuple[str, str]]:
        """Return the HTTP headers or gRPC metadata that authenticate a request."""
        token = Login(token_file=self.token_file).read_token()
        return [("authorization", f"Bearer {token}")] if token else []

    @property
    def text(self) -> str:
        """Return the address as "host:port", with brackets around an IPv6 host."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


class ModelDescription(msgspec.Struct, frozen=True):
    """A model as described to clients.

    Attributes:
        max_batch_size: Maximum number of samples per request; 0 if there is no batch axis.
        ranks: Number of ranks that serve the model.
        spec: The model's input schema (`InputSpec`) as JSON, which clients use to parse input
            files; "" if not provided.
        origin: The source of `inputs`; see `TensorOrigin`.
        step_spec: The same as `spec` for a custom step that was trained on a stored dataset.
    """

    name: str
    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    max_batch_size: int
    ranks: int
    spec: str = ""
    origin: str = "model"
    step_spec: str = ""


def encode_request(
    inputs: Mapping[str, NDArray[Any]], seed: int | None = None
) -> tuple[bytes, int]:
    """Encode named arrays as a request body; return it and its JSON header's size."""
    tails = [view_raw(array) for array in inputs.values()]
    head = msgspec.json.encode(
        {
            "parameters": {"binary_data_output": True} | ({} if seed is None else {"seed": seed}),
            "inputs": [
                {
                    "name": name,
                    "datatype": name_datatype(array),
                    "shape": array.shape,
                    "parameters": {"binary_data_size": len(tail)},
                }
                for (name, array), tail in zip(inputs.items(), tails, strict=True)
            ],
        }
    )
    return b"".join([head, *tails]), len(head)


def tensor_specs(tensors: Iterable[Any], *, has_batch_axis: bool = True) -> tuple[TensorSpec, ...]:
    """Convert the tensors in a model's metadata to specs, dropping their batch axis."""
    first = int(has_batch_axis)
    return tuple(TensorSpec(t.name, t.datatype, tuple(t.shape[first:])) for t in tensors)


def model_path(name: str) -> str:
    """Return the URL path of a model."""
    return f"/v2/models/{quote(name, safe='')}"


def _is_busy(status: int, text: bytes) -> bool:
    """Return whether to repeat a request. One that was too slow would stall the workers again."""
    return status == BUSY and TIMED_OUT.encode() not in text


class Client:
    """A connection to a server, reopened automatically if it breaks.

    Requests raise PlatformError if the server does not respond or its response is malformed, and
    ConfigError if the server rejects the request, for example for an unknown model.

    Args:
        port: The REST port.
        timeout: Socket timeout in seconds.
        login: The client's credentials.
        fingerprint: SHA-256 of the server's TLS certificate, or "".
        instance: The instance id that the server must have; "" accepts any server.
    """

    def __init__(
        self,
        host: str,
        port: int,
        timeout: float = TIMEOUT,
        *,
        login: Login | None = None,
        fingerprint: str = "",
        instance: str = "",
    ) -> None:
        login = login or Login()
        uses_tls = bool(fingerprint) or login.needs_tls(host)
        self.where = f"http{'s' * uses_tls}://{Address(host, port).text}"
        self._instance = instance
        self._connection: http.client.HTTPConnection
        # A server with an instance id is mpidl's, which compresses no response.
        self._headers = {INSTANCE: instance} if instance else {"Accept-Encoding": "identity"}
        if uses_tls:
            self._connection = VerifiedConnection(host, port, timeout, login, fingerprint)
            token = self._connection.token
        else:
            self._connection = http.client.HTTPConnection(host, port, timeout=timeout)
            token = login.read_token()
        if token:
            self._headers["Authorization"] = f"Bearer {token}"

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def is_ready(self) -> bool:
        """Return whether the server accepts inference requests."""
        return self._send("GET", "/v2/health/ready", None, {})[0] == http.client.OK

    def models(self) -> list[str]:
        """Return the names of the models that are ready; raise LoginError if all are denied."""
        text, _ = self._ask("POST", "/v2/repository/index", b'{"ready": true}', {NEEDS_MODEL: "1"})
        return list(dict.fromkeys(model.name for model in self._decode(text, list[_Listed])))

    def tensors(
        self, name: str, *, has_batch_axis: bool = True
    ) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
        """Return the input and output specs of a model."""
        about = self._decode(self._ask("GET", model_path(name))[0], _Metadata)
        convert = partial(tensor_specs, has_batch_axis=has_batch_axis)
        return convert(about.inputs), convert(about.outputs)

    def model(self, name: str) -> ModelDescription:
        """Return a model's tensors and serving configuration."""
        config = self._decode(self._ask("GET", f"{model_path(name)}/config")[0], _Config)
        inputs, outputs = self.tensors(name, has_batch_axis=config.max_batch_size > 0)
        counts = [group.get("count") for group in config.instance_group]
        ranks = sum(count for count in counts if isinstance(count, int))
        given = {key: value.get("string_value", "") for key, value in config.parameters.items()}
        details = given.get("spec", ""), given.get("tensors") or "model", given.get("step_spec", "")
        limit = config.max_batch_size
        return ModelDescription(name, inputs, outputs, limit, max(1, ranks), *details)

    def infer(
        self, name: str, inputs: Mapping[str, NDArray[Any]], seed: int | None = None
    ) -> dict[str, NDArray[Any]]:
        """Run the model `name` on named arrays of shape (rows, ...) and return its outputs."""
        request, head = encode_request(inputs, seed)
        headers = {"Content-Type": "application/octet-stream", HEADER_LENGTH: str(head)}
        body, size = self._ask("POST", f"{model_path(name)}/infer", request, headers)
        return self._read_outputs(body, size)

    def _read_outputs(self, body: bytes, size: int | None) -> dict[str, NDArray[Any]]:
        """Decode the binary output tensors of a response."""
        if size is None or not 0 <= size <= len(body):
            raise self.malformed(f"its {HEADER_LENGTH} is {size}")
        view = memoryview(body)
        outputs, rest = {}, view[size:]
        for output in self._decode(view[:size], _Answer).outputs:
            count = output.parameters.binary_data_size
            if count > len(rest):
                raise self.malformed(f"the output {output.name[:80]!r} is cut off")
            try:
                outputs[output.name] = decode_raw(
                    output.name, output.datatype, output.shape, rest[:count]
                )
            except ServingError as error:
                raise self.malformed(error.what) from error
            rest = rest[count:]
        return outputs

    def _ask(
        self, method: str, path: str, body: bytes | None = None, headers: Mapping[str, str] = {}
    ) -> tuple[bytes, int | None]:
        """Send a request, retrying while the server is busy; return (body, JSON header size)."""
        status, text, size = self._send(method, path, body, headers)
        for pause in PAUSES:
            if not _is_busy(status, text):
                break
            time.sleep(pause)
            status, text, size = self._send(method, path, body, headers)
        if status == http.client.OK:
            return text, size
        try:
            what = decode_json(text, _Error).error[:2000]
        except UNDECODABLE:
            what = f"HTTP status {status}"
        if status >= http.client.INTERNAL_SERVER_ERROR:
            remedy = "try again later, or check the server's output"
            kind = BusyError if _is_busy(status, text) else PlatformError
            raise kind(f"the server says: {what}", where=self.where, remedy=remedy)
        if status in (http.client.UNAUTHORIZED, http.client.FORBIDDEN, LOCKED_OUT):
            remedy = "try again later" if status == LOCKED_OUT else LOGIN
            raise LoginError(f"the server says: {what}", where=self.where, remedy=remedy)
        raise ConfigError(f"the server says: {what}", where=self.where, remedy=LOOK)

    def _send(
        self, method: str, path: str, body: bytes | None, headers: Mapping[str, str]
    ) -> tuple[int, bytes, int | None]:
        """Send a request and return the status, the body and the size of the body's JSON header."""
        try:
            try:
                answer = self._exchange(method, path, body, headers)
            except (http.client.RemoteDisconnected, BrokenPipeError, ConnectionResetError):
                # a server may close a connection that was idle, or was refused
                self._connection.close()
                answer = self._exchange(method, path, body, headers)
            text = answer.read(MAX_ANSWER + 1)
            if answer.length and len(text) <= MAX_ANSWER:  # the server has died meanwhile
                raise http.client.IncompleteRead(b"", answer.length)
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise UnreachableError(
                f"no server answers: {error or type(error).__name__}",
                where=self.where,
                remedy="check that the server still runs (squeue); a server that was killed leaves "
                "its endpoint.json behind. Start it again, or wait for it with --wait",
            ) from error
        if len(text) > MAX_ANSWER:
            self._connection.close()
            raise self.malformed(f"it has more than {MAX_ANSWER} bytes")
        size = answer.headers.get(HEADER_LENGTH, "")
        return answer.status, text, int(size) if size.isdecimal() and len(size) < 16 else None

    def _exchange(
        self, method: str, path: str, body: bytes | None, headers: Mapping[str, str]
    ) -> http.client.HTTPResponse:
        connection = self._connection
        if self._instance and connection.sock is None:
            self._confirm_instance()
        connection.putrequest(method, path, skip_accept_encoding=True)
        if body is not None:
            connection.putheader("Content-Length", str(len(body)))
        for name, value in {**headers, **self._headers}.items():
            connection.putheader(name, value)
        connection.endheaders(body)
        response = connection.getresponse()
        if response.status == MISDIRECTED:  # a proxy's connection may outlive the server
            raise self._reject_server()
        return response

    def _confirm_instance(self) -> None:
        """Open a connection, and compare the server's id before a token or a sample is sent.

        The id in each request is not enough, because other programs and old releases ignore it.
        """
        self._connection.request("GET", "/v2/health/live")
        response = self._connection.getresponse()
        if response.status == BUSY:  # before the request has reached the application
            raise ConnectionRefusedError("the server has too many connections")
        if response.headers.get(INSTANCE) != self._instance:
            raise self._reject_server()
        response.read(MAX_ANSWER)

    def _reject_server(self) -> UnreachableError:
        self._connection.close()
        return UnreachableError(
            "another server listens on this port: its instance id is not the one in endpoint.json",
            where=self.where,
            remedy="a server that was killed leaves that file behind. Start it again, or wait for "
            "it with --wait; with --address, check the tunnel and use the current endpoint.json",
        )

    def _decode(self, text: bytes | memoryview, kind: type[T]) -> T:
        try:
            return decode_json(text, kind)
        except UNDECODABLE as error:
            raise self.malformed(str(error)[:300]) from error

    def malformed(self, what: str) -> PlatformError:
        """Return the error for a response that does not follow the protocol."""
        return PlatformError(
            f"the response does not follow the Open Inference Protocol: {what}",
            where=self.where,
            remedy="check which program listens on that port",
        )
