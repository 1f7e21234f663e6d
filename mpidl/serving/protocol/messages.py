"""Messages between rank 0 and the worker ranks: a fixed header, then tensors or JSON."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.files.decoding import decode_json
from mpidl.comm import codec
from mpidl.errors import UNDECODABLE, MpidlError, wrap
from mpidl.inference.source import ModelOptions
from mpidl.serving.protocol.tensors import TensorOrigin, TensorSpec

Buffer = NDArray[np.uint8]
T = TypeVar("T")
_HEAD = struct.Struct("<BxxxIQIxxxxQQQQ8x")  # padded to `codec.ALIGNMENT`
HEAD = _HEAD.size


class Kind(IntEnum):
    """The type of a message."""

    BATCH = 1  # to a rank: a `TensorBatch`
    LOAD = 2  # to a rank: open a model, `Load` as JSON
    UNLOAD = 3  # to a rank: forget a model
    STOP = 4  # to a rank: end
    DONE = 5  # from a rank: a `RequestOutputs` for each request, or a `Loaded` as JSON
    FAILED = 6  # from a rank: an error message
    STEP = 7  # to a rank: run a decoding step, `TextStep` as JSON; the answer is a `TextProgress`
    RECORDS = 8  # to a rank: a batch of records, see `mpidl.serving.workers.records`


class Head(NamedTuple):
    """The fixed header of a message.

    Attributes:
        handle: Id of the model version.
        number: Id of the message, repeated in its reply.
        rows: Number of samples.
        size: Size of the body in bytes.
        input: In a reply, nanoseconds spent unpacking the inputs.
        infer: In a reply, nanoseconds spent computing.
        output: In a reply, nanoseconds spent packing the outputs.
    """

    kind: int
    handle: int
    number: int
    rows: int = 0
    size: int = 0
    input: int = 0
    infer: int = 0
    output: int = 0


class TensorBatch(msgspec.Struct, frozen=True, array_like=True):
    """The inputs of requests with equal names, dtypes and shapes, joined along the batch axis.

    Attributes:
        inputs: Arrays by name; BYTES are nested lists.
        rows: Number of samples of each request; [1] if there is no batch axis.
        seed: The random seed that the only request names, or None for fresh random numbers.
    """

    inputs: dict[str, Any]
    rows: list[int]
    seed: int | None = None


class RequestOutputs(msgspec.Struct, array_like=True):
    """A worker's reply to one request: arrays or lists of strings by name, or why it is invalid."""

    outputs: dict[str, Any] = {}
    error: str = ""
    is_too_long: bool = False

    def arrays(self) -> dict[str, NDArray[Any]]:
        """Return the outputs, with each list of strings as an array."""
        return {
            name: _string_array(values) if isinstance(values, list) else values
            for name, values in self.outputs.items()
        }


def _string_array(strings: list[str]) -> NDArray[Any]:
    """Return a Unicode array, or an object array if the former would drop a trailing NUL."""
    return np.array(strings, object if any(text[-1:] == "\0" for text in strings) else str)


class Load(msgspec.Struct, frozen=True):
    """A request to a worker to load a model.

    Attributes:
        declared_inputs: The tensors that models.toml declares, like `declared_outputs`.
        executes_again: Whether the file of a module runs again, since it may read the weights.
    """

    path: str
    outputs: tuple[str, ...]
    max_batch_size: int
    backend: str
    cache_tokens: int = 0
    cache: Literal["float", "int8"] = "float"
    tokenizer: str = ""
    options: ModelOptions = ModelOptions()
    declared_inputs: tuple[TensorSpec, ...] = ()
    declared_outputs: tuple[TensorSpec, ...] = ()
    allow_nan: bool = False
    executes_again: bool = False


class Loaded(msgspec.Struct, frozen=True):
    """A worker's description of a loaded model.

    Attributes:
        file: Path of the checkpoint, the module or the folder.
        vocabulary: Vocabulary size if the inputs are tokens, otherwise 0.
        class_names: The class names, if the source data had categorical labels.
        parameter_bytes: Size of the parameters; 0 for a model without a run.
        context: Maximum number of tokens of a prompt; 0 if the model does not generate text.
        normalizations: Mean and standard deviation of each input in the training data; empty for
            token inputs.
        spec: The model's `InputSpec` as JSON, which clients use to read files.
        eos_tokens: The end-of-text tokens stored with the model.
        takes_records: Whether this is a Hugging Face model, which takes texts or images.
        processor: The files of a transformers model's tokenizer, if the model generates text.
        no_text: The reason why the model does not generate text.
        origin: The source of `inputs`.
        step_spec: `spec` for a custom step on a stored dataset. Only clients apply it.
    """

    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    digest: str
    file: str
    task: str
    vocabulary: int
    class_names: tuple[str, ...]
    parameter_bytes: int
    context: int = 0
    normalizations: tuple[tuple[tuple[float, ...], tuple[float, ...]], ...] = ()
    spec: str = ""
    eos_tokens: tuple[int, ...] = ()
    takes_records: bool = False
    processor: dict[str, bytes] = {}
    no_text: str = ""
    origin: TensorOrigin = "model"
    step_spec: str = ""

    @property
    def is_module(self) -> bool:
        """Whether this is a user's module, whose own code decides which tensors it takes."""
        return self.origin != "model"


class TextStart(msgspec.Struct, frozen=True):
    """A sequence for a worker to start or resume. See `mpidl.generation.Sampling` for sampling.

    Attributes:
        text: Id of the sequence.
        prompt: The prompt's tokens.
        written: Tokens that were already generated by a rank that has since failed.
        max_tokens: Maximum number of tokens to generate.
        stop: Tokens that end the completion and are not part of it.
    """

    text: int
    prompt: tuple[int, ...]
    written: tuple[int, ...]
    max_tokens: int
    temperature: float
    top_k: int
    top_p: float
    seed: int
    repetition_penalty: float = 1.0
    stop: tuple[int, ...] = ()


class TextStep(msgspec.Struct, frozen=True):
    """A request for a decoding step, with the sequences to add and to cancel before it."""

    start: tuple[TextStart, ...] = ()
    cancel: tuple[int, ...] = ()


class TextProgress(msgspec.Struct, frozen=True):
    """The result of a decoding step.

    Attributes:
        written: Id and new tokens of each sequence.
        ended: Id and finish reason of each sequence that ended.
        passes: Number of forward passes.
        failed: Id and error message of each sequence that failed.
    """

    written: tuple[tuple[int, tuple[int, ...]], ...]
    ended: tuple[tuple[int, str], ...]
    passes: int
    failed: tuple[tuple[int, str], ...] = ()


def describe_error(error: Exception) -> str:
    """Return the message with which a worker reports an error to rank 0."""
    return str(wrap(error, "serving"))[:10_000]


def pack_message(head: Head, body: bytes = b"") -> Buffer:
    """Return a message with this body."""
    message = np.empty(HEAD + len(body), np.uint8)
    set_head(message, head)
    message.data[HEAD:] = body
    return message


def set_head(message: Buffer, head: Head) -> None:
    """Write a header into a message, setting its `size` field from the message's length."""
    _HEAD.pack_into(message.data, 0, *head._replace(size=message.size - HEAD))


def pack_values(head: Head, values: Any) -> Buffer:
    """Return a message whose body has plain values and arrays; see `codec.unpack_buffer`."""
    message = codec.pack_buffer(values, HEAD)
    set_head(message, head)
    return message


def pack_object(head: Head, value: Any) -> Buffer:
    """Return a message whose body is `value` as JSON."""
    return pack_message(head, msgspec.json.encode(value))


def unpack_message(message: Buffer) -> tuple[Head, Buffer]:
    """Split a message into header and body. Raises MpidlError if it is truncated or invalid."""
    if message.size < HEAD:
        raise MpidlError(f"a message of {message.size} bytes is too short for a header")
    head = Head(*_HEAD.unpack_from(message.data))
    if head.kind not in Kind._value2member_map_ or head.size != message.size - HEAD:
        raise MpidlError(
            f"a message of {message.size} bytes between the server's ranks has an impossible "
            f"header {head}"
        )
    return head, message[HEAD:]


def unpack_object(body: Buffer, kind: type[T]) -> T:
    """Decode a JSON message body as type `kind`."""
    try:
        return decode_json(body.tobytes(), kind)
    except UNDECODABLE as error:
        raise MpidlError(f"a message cannot be read by the receiving rank: {error}") from error
