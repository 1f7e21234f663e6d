"""Load generation over gRPC, with a separate connection for each simulated client."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from numpy.typing import NDArray

from mpidl.base.extras import load_extra
from mpidl.errors import ConfigError, PlatformError
from mpidl.serving.client.rest import LOOK, Address, tensor_specs
from mpidl.serving.load.measure import OK
from mpidl.serving.protocol.tensors import NAMES, TensorSpec, encode_raw
from mpidl.serving.wire import SERVICE, load_messages

FOR = "load over gRPC"
MAX_ANSWER = 1 << 28  # bytes
# gRPC status -> label in the report; other statuses keep their names
_WORDS = {"OK": OK, "DEADLINE_EXCEEDED": "timeout"}
_REFUSED = ("NOT_FOUND", "INVALID_ARGUMENT", "UNIMPLEMENTED", "FAILED_PRECONDITION")


_OPTIONS = (
    ("grpc.max_receive_message_length", MAX_ANSWER),
    ("grpc.max_send_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),  # do not share connections between clients
)


class GrpcClient:
    """Queries model metadata like `Client`, but over gRPC. `timeout` is in seconds."""

    def __init__(self, address: Address, timeout: float) -> None:
        self.where = f"grpc://{address.text}"
        self._timeout = timeout
        self._metadata = address.read_headers()
        self._grpc = load_extra("grpc", FOR)
        self._messages = load_messages()
        self._channel = self._grpc.insecure_channel(address.text, _OPTIONS)

    def close(self) -> None:
        self._channel.close()

    def models(self) -> list[str]:
        """Return the names of the models that are ready."""
        index = self._ask("RepositoryIndex", ready=True)
        return list(dict.fromkeys(model.name for model in index.models))

    def tensors(
        self, name: str, *, has_batch_axis: bool = True
    ) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
        """Return the input and output specs of a model."""
        about = self._ask("ModelMetadata", name=name)
        convert = partial(tensor_specs, has_batch_axis=has_batch_axis)
        return convert(about.inputs), convert(about.outputs)

    def _ask(self, method: str, **fields: Any) -> Any:
        """Call a unary method and return its response."""
        answer = getattr(self._messages, f"{method}Response")
        call = self._channel.unary_unary(
            f"/{SERVICE}/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=answer.FromString,
        )
        request = getattr(self._messages, f"{method}Request")(**fields)
        try:
            return call(
                request, timeout=self._timeout, metadata=self._metadata, wait_for_ready=False
            )
        except self._grpc.RpcError as error:
            code, text = error.code().name, str(error.details())[:2000]
            if code in (*_REFUSED, "UNAUTHENTICATED"):
                what = f"the server says: {text}"
                remedy = LOOK if code in _REFUSED else "pass the token's file with --token"
                raise ConfigError(what, where=self.where, remedy=remedy) from error
            what = f"no server answers: {code}, {text}"
            remedy = "check that it still runs (squeue) and that this is its gRPC port"
            raise PlatformError(what, where=self.where, remedy=remedy) from error


class GrpcConnection:
    """Sends the encoded request `message` repeatedly, with a timeout in seconds for each."""

    def __init__(self, address: Address, message: bytes, timeout: float) -> None:
        self._address = address
        self._message = message
        self._timeout = timeout
        self._channel: Any = None
        self._call: Any = None
        self._metadata = address.read_headers()

    async def send(self) -> str:
        """Send the request; return OK, "timeout", or the name of a gRPC status."""
        if self._call is None:
            aio = load_extra("grpc.aio", FOR)
            self._channel = aio.insecure_channel(self._address.text, _OPTIONS)
            # Raw bytes, so that client-side parsing is not measured
            self._call = self._channel.unary_unary(f"/{SERVICE}/ModelInfer")
        call = self._call(self._message, timeout=self._timeout, metadata=self._metadata)
        code: str = (await call.code()).name
        return _WORDS.get(code, code)

    async def close(self) -> None:
        if self._channel is not None:
            await self._channel.close()


class Grpc:
    """The `LoadProtocol` for gRPC."""

    PORT = 8001

    ask = GrpcClient

    @staticmethod
    def encode(address: Address, model: str, inputs: Mapping[str, NDArray[Any]]) -> bytes:
        request = load_messages().ModelInferRequest(model_name=model)
        for name, array in inputs.items():
            request.inputs.add(name=name, datatype=NAMES[array.dtype], shape=array.shape)
            request.raw_input_contents.append(encode_raw(array))
        encoded: bytes = request.SerializeToString()
        return encoded

    connect = GrpcConnection
