"""REST inference requests and responses: JSON, optionally followed by binary tensors.

Source: Open Inference Protocol 2 and Triton's "Binary Tensor Data Extension".
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.errors import UNDECODABLE
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.errors import (
    InvalidRequest,
    TooLarge,
    Unsupported,
    invalid_input,
    parsing_json,
)
from mpidl.serving.protocol.tensors import (
    BYTES,
    MAX_AXES,
    check_datatype,
    convert_numbers,
    decode_raw,
    is_surely_finite,
    view_raw,
)
from mpidl.serving.server import MAX_INPUTS, InferRequest, InferResponse

Parameters = dict[str, bool | int | float | str | None]
Shape = Annotated[list[int], msgspec.Meta(max_length=MAX_AXES)]
NUMBER_BYTES = 128  # maximum JSON size of a number, including whitespace
OTHER_BYTES = 1 << 16  # allowance for names and parameters
RECORD_BYTES = 1 << 18  # JSON size of a sample of unknown shape, averaged over a full batch
UNBATCHED_RECORDS = 32  # samples whose JSON size a request without a batch axis may have
PIECE = 4096  # numbers encoded per call; the encoder holds the GIL
REFUSED = ("shared_memory_region", "classification", "sequence_id")
_JSON_STRING = re.compile(rb'("(?:[^"\\]++|\\.)*+"?)')
_Float = float | Literal["Infinity", "-Infinity"] | None  # see `_decode_body`


class _Input(msgspec.Struct):
    name: str
    datatype: str
    shape: Shape
    parameters: Parameters = {}
    data: msgspec.Raw = msgspec.Raw()

    @property
    def has_data(self) -> bool:
        return memoryview(self.data).nbytes > 0


class _Output(msgspec.Struct):
    name: str
    parameters: Parameters = {}


class _Body(msgspec.Struct):
    inputs: list[_Input]
    id: str = ""
    parameters: Parameters = {}
    outputs: Annotated[list[_Output], msgspec.Meta(max_length=MAX_INPUTS)] | None = None


_BODY: msgspec.json.Decoder[_Body] = msgspec.json.Decoder(_Body)


class AnswerForm(msgspec.Struct):
    """The response encoding that the client asked for.

    Attributes:
        binary: Names of the outputs to send in binary form, or a bool for all outputs.
    """

    binary: bool | set[str] = False

    def wants_bytes(self, name: str) -> bool:
        return self.binary if isinstance(self.binary, bool) else name in self.binary


@cache
def _decoder(datatype: str, depth: int) -> msgspec.json.Decoder[Any]:
    """Return a JSON decoder for lists of a datatype, nested `depth` levels deep."""
    kind = check_datatype("", datatype).kind
    # null is a missing value in the datatypes that can represent one
    element: Any = {"b": bool, "O": str | None}.get(kind, int if kind in "iu" else _Float)
    for _ in range(depth):
        element = list[element]
    return msgspec.json.Decoder(element)


def check_parameters(parameters: Mapping[str, Any]) -> None:
    """Raise Unsupported if the parameters use a protocol extension that is not implemented."""
    for name in REFUSED:
        if parameters.get(name):
            raise Unsupported(f"the server does not support the extension {name!r}")


def check_input_count(count: int, limit: int) -> None:
    """Reject a request with too many inputs before their tensors are decoded."""
    if count > limit:
        raise InvalidRequest(f"the request must not have more than {limit} inputs, got {count}")


def whole_number(parameters: Mapping[str, Any], name: str) -> int:
    """Return an integer parameter, or 0 if it is absent. Raises InvalidRequest for other types."""
    value = parameters.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int):
        raise InvalidRequest(f"the parameter {name!r} must be an integer")
    return value


def read_seed(parameters: Mapping[str, Any]) -> int | None:
    """Return the parameter "seed", if it is set. Raises InvalidRequest unless it is an integer."""
    return None if parameters.get("seed") is None else whole_number(parameters, "seed")


def check_json(version: Version, size: int) -> None:
    """Raise TooLarge if a JSON body of `size` bytes is longer than any valid request for the model.

    This is checked first, because parsing a huge body would block the event loop.
    """
    about, most = version.about, version.settings.max_batch_size or 1
    is_variable = any(-1 in spec.shape or spec.datatype == BYTES for spec in about.inputs)
    if about.is_module and (is_variable or about.origin != "declaration"):
        return  # a sample may have any size, so only `max_request_bytes` applies
    numbers = most * sum(abs(math.prod(spec.shape)) for spec in about.inputs)
    columns = version.table.json_bytes(most) if version.table else 0
    records = 0
    if about.takes_records or about.is_module:
        records = (version.settings.max_batch_size or UNBATCHED_RECORDS) * RECORD_BYTES
    if size > numbers * NUMBER_BYTES + columns + records + OTHER_BYTES:
        raise TooLarge(
            f"the request has {size} bytes of JSON, which is too much for a batch of {most} "
            f"samples of model {version.model!r} (max_batch_size)",
            remedy="send fewer samples at once, or send the tensors in binary form",
            setting=f"models.{version.model}.max_batch_size",
        )


def parse_infer(
    body: bytes | bytearray | memoryview,
    header: int | None,
    model: str,
    version: str,
    max_inputs: int = MAX_INPUTS,
) -> tuple[InferRequest, AnswerForm]:
    """Parse an inference request for the model and version named in the URL.

    Args:
        body: JSON, followed by any binary tensors.
        header: Size of the JSON (Inference-Header-Content-Length); None if there is only JSON.

    Raises:
        ServingError: The request is malformed.
    """
    view = memoryview(body)
    if header is not None and not 0 <= header <= len(view):
        raise InvalidRequest(
            f"Inference-Header-Content-Length is {header}, but the body has {len(view)} bytes"
        )
    size = len(view) if header is None else header
    with parsing_json(view[:size]):
        parsed = _decode_body(view[:size])
    check_input_count(len(parsed.inputs), max_inputs)
    check_parameters(parsed.parameters)
    inputs, rest = [], view[size:]
    for tensor in parsed.inputs:
        array, rest = _read_input(tensor, rest)
        inputs.append((tensor.name, array))
    if len(rest):
        raise InvalidRequest(f"{len(rest)} bytes after the last tensor belong to no input")
    outputs = parsed.outputs or []
    for output in outputs:
        check_parameters(output.parameters)
    request = InferRequest(
        model,
        version,
        parsed.id,
        inputs,
        [output.name for output in outputs] or None,
        whole_number(parsed.parameters, "priority"),
        whole_number(parsed.parameters, "timeout"),
        read_seed(parsed.parameters),
    )
    default = parsed.parameters.get("binary_data_output") is True
    binary = {o.name for o in outputs if o.parameters.get("binary_data", default) is True}
    return request, AnswerForm(binary if outputs else default)


def _decode_body(text: memoryview) -> _Body:
    """Parse JSON that may contain NaN and Infinity, as Python's and Triton's encoders write."""
    try:
        return _BODY.decode(text)
    except msgspec.DecodeError:
        if not re.search(rb"NaN|Infinity", text):
            raise
    parts = _JSON_STRING.split(bytes(text))  # the odd parts are strings, which must not change
    for index in range(0, len(parts), 2):
        quoted = parts[index].replace(b"Infinity", b'"Infinity"').replace(b'-"', b'"-')
        parts[index] = quoted.replace(b"NaN", b"null")
    return _BODY.decode(b"".join(parts))


def _read_input(tensor: _Input, rest: memoryview) -> tuple[NDArray[Any], memoryview]:
    """Decode one input; return the array and the binary data that remains."""
    check_parameters(tensor.parameters)
    size = tensor.parameters.get("binary_data_size")
    if size is None:
        return _read_numbers(tensor), rest
    size = whole_number(tensor.parameters, "binary_data_size")
    if tensor.has_data:
        raise invalid_input(tensor.name, "has both data and binary_data_size")
    if not 0 <= size <= len(rest):
        raise invalid_input(
            tensor.name, f"has a binary_data_size of {size}, but {len(rest)} bytes are left"
        )
    return decode_raw(tensor.name, tensor.datatype, tensor.shape, rest[:size]), rest[size:]


def _read_numbers(tensor: _Input) -> NDArray[Any]:
    """Decode a JSON tensor, given as a flat list or as nested lists that match its shape."""
    check_datatype(tensor.name, tensor.datatype)
    if not tensor.has_data:
        raise invalid_input(tensor.name, "has no data")
    error: Exception | None = None
    for depth in dict.fromkeys((1, max(1, len(tensor.shape)))):
        try:
            numbers = _decoder(tensor.datatype, depth).decode(tensor.data)
        except UNDECODABLE as caught:
            error = caught
            continue
        numbers = _flatten(tensor, numbers, depth)
        if tensor.datatype == BYTES:
            numbers = [(text or "").encode() for text in numbers]
        return convert_numbers(tensor.name, tensor.datatype, tensor.shape, numbers)
    raise invalid_input(tensor.name, f"has invalid {tensor.datatype} data: {str(error)[:200]}")


def _flatten(tensor: _Input, numbers: list[Any], depth: int) -> list[Any]:
    """Flatten nested lists, checking each length against the tensor's shape."""
    for size in tensor.shape[1:depth]:
        if any(len(inner) != size for inner in numbers):
            raise invalid_input(tensor.name, "has nested lists of another shape than declared")
        numbers = [element for inner in numbers for element in inner]
    return numbers


def reject_infinity(name: str, array: NDArray[Any], remedy: str) -> None:
    """Raise InvalidRequest if an output has an infinity, which JSON would turn into NaN."""
    if array.dtype.kind in "fV" and not is_surely_finite(array) and np.isinf(array).any():
        raise InvalidRequest(
            f"the output {name!r} contains infinity, which JSON cannot represent",
            remedy=f"request it in binary form: {remedy}",
            column=name,
        )


def _encode_numbers(array: NDArray[Any]) -> list[Any] | msgspec.Raw:
    """Return an output as a flat list or, if it is large, as JSON encoded in chunks."""
    flat = np.ravel(array)
    if flat.size <= PIECE:
        return flat.tolist()
    pieces = [flat[start : start + PIECE] for start in range(0, flat.size, PIECE)]
    return msgspec.Raw(
        b"[%b]" % b",".join(msgspec.json.encode(piece.tolist())[1:-1] for piece in pieces)
    )


def format_response(response: InferResponse, form: AnswerForm) -> tuple[bytes, int | None]:
    """Encode a response; return the body and, if binary tensors follow, the size of its JSON."""
    described: list[dict[str, Any]] = []
    tail: list[memoryview] = []
    for spec, array in response.outputs:
        entry: dict[str, Any] = {
            "name": spec.name,
            "datatype": spec.datatype,
            "shape": list(array.shape),
        }
        if form.wants_bytes(spec.name):
            tail.append(view_raw(array))
            entry["parameters"] = {"binary_data_size": len(tail[-1])}
        else:
            reject_infinity(spec.name, array, 'set its parameter "binary_data", or use gRPC')
            entry["data"] = _encode_numbers(array)
        described.append(entry)
    head: dict[str, Any] = {
        "model_name": response.model,
        "model_version": response.version,
        "outputs": described,
    }
    if response.id:
        head["id"] = response.id
    if response.notes:
        head["parameters"] = {"notes": "\n".join(response.notes)}
    text = msgspec.json.encode(head)
    return (b"".join([text, *tail]), len(text)) if tail else (text, None)
