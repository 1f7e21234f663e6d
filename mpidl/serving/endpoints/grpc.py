"""The gRPC front end: a `grpc.aio` service that parses its messages from raw bytes."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn
from weakref import WeakValueDictionary

from mpidl.base.extras import load_extra
from mpidl.errors import wrap
from mpidl.serving.access.rules import AccessRules, Peer, sees, visible_models
from mpidl.serving.endpoints.json_body import (
    check_input_count,
    check_parameters,
    read_seed,
    whole_number,
)
from mpidl.serving.models.describe import schema_as_strings
from mpidl.serving.protocol.endpoint import INSTANCE
from mpidl.serving.protocol.errors import (
    InvalidRequest,
    NotFound,
    ServingError,
    Unavailable,
    invalid_input,
    other_instance,
)
from mpidl.serving.protocol.tensors import convert_numbers, decode_raw, view_raw
from mpidl.serving.scheduling.outliers import CLIENT
from mpidl.serving.server import MAX_INPUTS, InferRequest, InferResponse, Server, max_inputs
from mpidl.serving.settings import ServerSettings
from mpidl.serving.wire import SERVICE, load_messages
from mpidl.serving.wire.raw_contents import append_raw_outputs, cut_raw_inputs, embed_message

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject

SHARE = 4  # one client may hold at most 1 / SHARE of the slots


class MessageIntake:
    """Limits how many gRPC messages are read concurrently, and how long each read may take.

    gRPC reveals neither the size nor the progress of a message until it is complete. Each read is
    therefore assumed to have the maximum size, which allows `max_pending_bytes //
    max_request_bytes` concurrent reads. A message that must wait stays at the client, except for
    its HTTP/2 flow control window.
    """

    def __init__(self, settings: ServerSettings) -> None:
        places = max(1, settings.max_pending_bytes // settings.max_request_bytes)
        self._limit = settings.body_timeout
        self._places = asyncio.Semaphore(places)
        self._share = max(1, places // SHARE)
        self._shares: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._end = load_extra("grpc.aio", "serving over gRPC").EOF

    async def read(self, context: Any, client: str) -> bytes:
        """Read a call's request message. Each `client` gets only a share of the concurrent reads.

        Raises:
            Unavailable: The message did not arrive in time.
            InvalidRequest: The message is missing, or exceeds gRPC's size limit.
        """
        share = self._shares.get(client)
        if share is None:
            share = self._shares[client] = asyncio.Semaphore(self._share)
        try:
            async with asyncio.timeout(self._limit), share, self._places:
                data = await context.read()
        except TimeoutError as error:
            what = f"the request was not complete within {self._limit:g} s"
            raise Unavailable(what, setting="server.body_timeout") from error
        if data is self._end:
            raise InvalidRequest("the request has no message, or one that is too large")
        message: bytes = data
        return message


CONTENTS = {
    "BOOL": "bool_contents",
    **dict.fromkeys(("INT8", "INT16", "INT32"), "int_contents"),
    **dict.fromkeys(("UINT8", "UINT16", "UINT32"), "uint_contents"),
    "INT64": "int64_contents",
    "UINT64": "uint64_contents",
    "FP32": "fp32_contents",
    "FP64": "fp64_contents",
    "BYTES": "bytes_contents",
}
OPEN = ("ServerLive", "ServerReady")
STREAM_AHEAD = 64  # concurrent requests per stream
STREAMED_RESPONSE = 2  # the field number of ModelStreamInferResponse.infer_response
CONCURRENT = 4096  # calls
STATUS_BYTES = 2400  # clients accept 8 KiB of metadata, and percent-encoding may triple a message
# Limit unread calls to one flow control window, and drop dead or stalled connections
OPTIONS = (
    ("grpc.so_reuseport", 0),
    ("grpc.enable_channelz", 0),
    ("grpc.max_send_message_length", -1),
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.max_frame_size", 1 << 22),  # each frame has a cost, and the default is 16 KiB
    ("grpc.keepalive_time_ms", 60_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.server_handshake_timeout_ms", 20_000),
)
Method = Callable[[Any], Awaitable[Any]]


def read_message(kind: Any, data: bytes) -> Any:
    """Parse a protobuf message. Raises InvalidRequest if it is malformed."""
    try:
        return kind.FromString(data)
    except Exception as error:  # DecodeError, and others of its C library
        raise InvalidRequest(f"failed to parse the request: {str(error)[:200]}") from error


def _parameters(fields: Any) -> dict[str, Any]:
    values = {}
    for name, value in fields.items():
        which = value.WhichOneof("parameter_choice")
        values[name] = getattr(value, which) if which else None
    return values


def read_request(
    message: Any, limit: int = MAX_INPUTS, raw: Sequence[memoryview] = ()
) -> InferRequest:
    """Convert a ModelInferRequest with at most `limit` inputs to an `InferRequest`.

    Args:
        raw: The raw inputs, if they were cut from the message.

    Raises:
        ServingError: The request is inconsistent or uses an unsupported extension.
    """
    parameters = _parameters(message.parameters)
    check_parameters(parameters)
    raw = raw or message.raw_input_contents
    check_input_count(len(message.inputs), limit)
    if raw and len(raw) != len(message.inputs):
        raise InvalidRequest(
            f"raw_input_contents has {len(raw)} tensors for {len(message.inputs)} inputs"
        )
    inputs = []
    for index, tensor in enumerate(message.inputs):
        if tensor.parameters:
            check_parameters(_parameters(tensor.parameters))
        if raw and tensor.HasField("contents") and tensor.contents.ListFields():
            what = "contents field must not be specified when using raw_input_contents for input "
            raise InvalidRequest(f"{what}{tensor.name[:80]!r}", column=tensor.name[:80])
        shape = list(tensor.shape)
        if raw:
            array = decode_raw(tensor.name, tensor.datatype, shape, raw[index])
        else:
            array = _read_contents(tensor, shape)
        inputs.append((tensor.name, array))
    for output in message.outputs:
        if output.parameters:
            check_parameters(_parameters(output.parameters))
    return InferRequest(
        message.model_name,
        message.model_version,
        message.id,
        inputs,
        [output.name for output in message.outputs[:MAX_INPUTS]] or None,
        whole_number(parameters, "priority"),
        whole_number(parameters, "timeout"),
        read_seed(parameters),
    )


def _read_contents(tensor: Any, shape: list[int]) -> Any:
    """Decode a tensor from its typed `contents` field."""
    field = CONTENTS.get(tensor.datatype)
    if field is None:
        raise invalid_input(
            tensor.name,
            f"has the datatype {tensor.datatype[:20]!r}, which has no typed contents field",
            "use raw_input_contents",
        )
    if any(descriptor.name != field for descriptor, _ in tensor.contents.ListFields()):
        raise invalid_input(tensor.name, f"is {tensor.datatype}, so only {field} may be set")
    numbers = getattr(tensor.contents, field)
    return convert_numbers(tensor.name, tensor.datatype, shape, numbers)


def check_right(access: AccessRules, subject: Subject | None, name: str, request: Any) -> None:
    """Raise Forbidden unless the subject may call the gRPC method `name` with this request."""
    if name == "ModelInfer":
        access.require(subject, "infer", request.model_name)
    elif name.startswith("RepositoryModel"):
        access.require(subject, "load", request.model_name)
    elif name == "ModelStatistics":
        access.require(subject, "metrics")
    elif name.startswith("Model") and not sees(access, subject, request.name):
        access.require(subject, "infer", request.name)


def _status(error: Exception) -> tuple[str, str]:
    """Return the gRPC status code and the message with which an error is reported."""
    if isinstance(error, ServingError):
        return error.code, error.text
    return "INTERNAL", wrap(error, "answering a request").what


def _shorten_status(text: str) -> str:
    """Omit the middle of a message that is too long for a gRPC status. Its end has the remedy."""
    encoded = text.encode(errors="replace")
    if len(encoded) > STATUS_BYTES:
        encoded = encoded[: STATUS_BYTES // 2] + b" ... " + encoded[-STATUS_BYTES // 2 :]
    return encoded.decode(errors="ignore")


class Service:
    """The gRPC service. Each RPC is implemented by the method with its name in snake case."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.messages = load_messages()
        self._grpc = load_extra("grpc", "serving over gRPC")
        self._intake = MessageIntake(server.settings)
        self._streams = 0
        self._parse_dict = load_extra("google.protobuf.json_format", "serving").ParseDict

    def _make(self, name: str, tree: Any) -> Any:
        return self._parse_dict(tree, getattr(self.messages, name)())

    # --- state ---
    async def server_live(self, request: Any) -> Any:
        return self.messages.ServerLiveResponse(live=True)

    async def server_ready(self, request: Any) -> Any:
        return self.messages.ServerReadyResponse(ready=self.server.ready)

    async def model_ready(self, request: Any) -> Any:
        try:
            ready = self.server.model_ready(request.name, request.version)
        except NotFound:  # REST clients take status 404 for "not ready" too
            ready = False
        return self.messages.ModelReadyResponse(ready=ready)

    async def server_metadata(self, request: Any) -> Any:
        return self._make("ServerMetadataResponse", self.server.metadata())

    async def model_metadata(self, request: Any) -> Any:
        tree = self.server.model_metadata(request.name, request.version)
        properties = schema_as_strings(self.server.repository.find(request.name, request.version))
        fields = {key: value for key, value in tree.items() if key not in properties}
        return self._make("ModelMetadataResponse", fields | {"properties": properties})

    async def model_config(self, request: Any) -> Any:
        tree = self.server.model_config(request.name, request.version)
        return self._make("ModelConfigResponse", {"config": tree})

    async def model_statistics(self, request: Any) -> Any:
        statistics = self.server.statistics(request.name, request.version)
        return self._make("ModelStatisticsResponse", {"model_stats": statistics})

    # --- the repository ---
    async def repository_index(self, request: Any) -> Any:
        models = list(self.server.repository.index(ready=request.ready))
        return self._make("RepositoryIndexResponse", {"models": models})

    async def repository_model_load(self, request: Any) -> Any:
        if request.parameters:
            raise InvalidRequest("a load takes no parameters: change models.toml instead")
        await self.server.repository.load(request.model_name)
        return self.messages.RepositoryModelLoadResponse()

    async def repository_model_unload(self, request: Any) -> Any:
        await self.server.repository.unload(request.model_name)
        return self.messages.RepositoryModelUnloadResponse()

    # --- inference ---
    async def model_infer(self, request: Any, raw: Sequence[memoryview] = ()) -> bytes:
        limit = MAX_INPUTS
        if len(request.inputs) > limit:
            version = self.server.repository.find(request.model_name, request.model_version)
            limit = max_inputs(version)
        return self._response(await self.server.infer(read_request(request, limit, raw)))

    def _response(self, response: InferResponse) -> bytes:
        message = self.messages.ModelInferResponse(
            model_name=response.model, model_version=response.version, id=response.id
        )
        if response.notes:
            message.parameters["notes"].string_param = "\n".join(response.notes)
        for spec, array in response.outputs:
            message.outputs.add(name=spec.name, datatype=spec.datatype, shape=array.shape)
        tensors = (view_raw(array) for _, array in response.outputs)
        return append_raw_outputs(message.SerializeToString(), tensors)

    async def _unary(self, name: str, method: Method, context: Any) -> bytes:
        """Handle a unary call, converting errors to gRPC status codes."""
        try:
            subject = self._admit(name, context)
            data = b""
            if name not in OPEN:  # health checks have empty messages and need no authentication
                data = await self._intake.read(context, str(subject or context.peer()))
            with self.server.reserved(len(data)):
                request, raw = self._read(name, data, subject)
                if name == "ModelInfer":
                    return await self.model_infer(request, raw)
                message = await method(request)
            if subject is not None and name == "RepositoryIndex":
                names = [model.name for model in message.models]
                visible = set(visible_models(self.server.access, subject, names))
                keep = [model for model in message.models if model.name in visible]
                del message.models[:]
                message.models.extend(keep)
            encoded: bytes = message.SerializeToString()
            return encoded
        except Exception as error:
            await self._abort(error, context)

    def _read(
        self, name: str, data: bytes, subject: Subject | None
    ) -> tuple[Any, list[memoryview]]:
        """Parse and authorize a request; also return the raw inputs that were cut from it."""
        self.server.check_size(len(data))
        data, raw = cut_raw_inputs(data) if name == "ModelInfer" else (data, [])
        request = read_message(getattr(self.messages, f"{name}Request"), data)
        CLIENT.set(str(subject or ""))
        if subject is not None:
            check_right(self.server.access, subject, name, request)
        return request, raw

    def _admit(self, name: str, context: Any) -> Subject | None:
        """Authenticate a call before reading its message; return None if that is not required."""
        metadata = context.invocation_metadata() or ()
        for key, value in metadata:
            if key == INSTANCE and value != self.server.instance:
                raise other_instance()
        if self.server.access.is_open or name in OPEN:
            return None
        shown = context.auth_context().get("x509_pem_cert")
        header = next((value for key, value in metadata if key == "authorization"), None)
        certificate = ssl.PEM_cert_to_DER_cert(shown[0].decode()) if shown else None
        address = context.peer().partition(":")[2].rpartition(":")[0]
        return self.server.access.authenticate_peer(
            Peer(address, certificate, header if isinstance(header, str) else None)
        )

    async def _abort(self, error: Exception, context: Any) -> NoReturn:
        """End a call with the status code of an error."""
        code, text = _status(error)
        await context.abort(getattr(self._grpc.StatusCode, code), _shorten_status(text))
        raise error

    async def _stream(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        """Process a stream of requests concurrently, and yield the responses in order."""
        ahead: asyncio.Queue[asyncio.Task[bytes] | None] = asyncio.Queue(STREAM_AHEAD)
        try:
            subject = self._admit("ModelInfer", context)
            if self._streams >= self.server.settings.max_streams:
                raise Unavailable(
                    f"the limit is reached: {self._streams} streams are open already",
                    remedy="try again later, or raise server.max_streams",
                )
        except ServingError as error:
            await self._abort(error, context)

        async def read() -> None:
            first = subject  # covers the first request only; later ones are authenticated again
            try:
                async for data in requests:
                    await ahead.put(asyncio.create_task(self._stream_one(data, context, first)))
                    first = None
            finally:
                await ahead.put(None)

        self._streams += 1
        reader = asyncio.create_task(read())
        try:
            while (task := await ahead.get()) is not None:
                yield await task
        finally:
            self._streams -= 1
            reader.cancel()
            while not ahead.empty():
                if (task := ahead.get_nowait()) is not None:
                    task.cancel()

    async def _stream_one(self, data: bytes, context: Any, subject: Subject | None) -> bytes:
        """Return the encoded response to one streamed request, which may carry an error.

        Args:
            subject: The authenticated sender, or None to authenticate the request now.
        """
        answer = self.messages.ModelStreamInferResponse()
        try:
            with self.server.reserved(len(data)):
                subject = subject or self._admit("ModelInfer", context)
                request, raw = self._read("ModelInfer", data, subject)
                answer.infer_response.id = request.id
                return embed_message(STREAMED_RESPONSE, await self.model_infer(request, raw))
        except Exception as error:
            _, answer.error_message = _status(error)
        encoded: bytes = answer.SerializeToString()
        return encoded

    def handler(self) -> Any:
        """Return the generic gRPC handler of the service, which works on raw bytes."""
        methods: dict[str, Any] = {}
        for method in self.messages.service.methods:
            if method.client_streaming:
                handler = self._grpc.stream_stream_rpc_method_handler(self._stream)
            else:
                # Same wire format as unary_unary, but lets us authenticate before reading
                handler = self._grpc.stream_unary_rpc_method_handler(self._bind(method.name))
            methods[method.name] = handler
        return self._grpc.method_handlers_generic_handler(SERVICE, methods)

    def _bind(self, name: str) -> Callable[[Any, Any], Awaitable[bytes]]:
        words = "".join(f"_{c.lower()}" if c.isupper() else c for c in name).lstrip("_")
        method: Method = getattr(self, words)

        async def answer(requests: Any, context: Any) -> bytes:
            return await self._unary(name, method, context)

        return answer


def make_server(server: Server, address: str, credentials: Any = None) -> tuple[Any, int]:
    """Create a gRPC server without starting it; return the server and its port.

    Args:
        address: HOST:PORT; port 0 selects a free port.
        credentials: TLS credentials, or None for unencrypted connections.

    Raises:
        RuntimeError: The address is in use.
    """
    aio = load_extra("grpc.aio", "serving over gRPC")
    most = server.settings.max_request_bytes + (1 << 16)
    options = [*OPTIONS, ("grpc.max_receive_message_length", most)]
    grpc_server = aio.server(options=options, maximum_concurrent_rpcs=CONCURRENT)
    grpc_server.add_generic_rpc_handlers((Service(server).handler(),))
    if credentials is not None:
        return grpc_server, grpc_server.add_secure_port(address, credentials)
    return grpc_server, grpc_server.add_insecure_port(address)
