"""Reads and writes the raw tensors of inference messages without protobuf's copies.

The protobuf library copies a bytes field twice in each direction. A message is a sequence of
fields, so the tensors can be cut from a request before it is parsed, and appended to a response.

Source: Protocol Buffers, "Encoding".
"""

from __future__ import annotations

from collections.abc import Iterable

LENGTH_DELIMITED = 2  # a wire type
RAW_INPUT = 7 << 3 | LENGTH_DELIMITED  # the tag of ModelInferRequest.raw_input_contents
RAW_OUTPUT = 6 << 3 | LENGTH_DELIMITED  # the tag of ModelInferResponse.raw_output_contents
SMALL = 1 << 15  # bytes of a message that the library parses faster
MAX_FIELDS = 1024


def cut_raw_inputs(data: bytes) -> tuple[bytes, list[memoryview]]:
    """Return a ModelInferRequest without its raw inputs, and views of those.

    A small, unusual or malformed message is returned whole, for the library to parse or reject.
    """
    if len(data) < SMALL:
        return data, []
    view = memoryview(data)
    kept: list[memoryview] = []
    tensors: list[memoryview] = []
    start = 0
    for _ in range(MAX_FIELDS):
        tag = data[start]
        if tag >= 0x80 or tag & 7 != LENGTH_DELIMITED:  # no field of the message has such a tag
            break
        size, content = _read_varint(data, start + 1)
        end = content + size
        if size < 0 or end > len(data):
            break
        if tag == RAW_INPUT:
            tensors.append(view[content:end])
        else:
            kept.append(view[start:end])
        if end == len(data):
            return (b"".join(kept) if tensors else data), tensors
        start = end
    return data, []


def append_raw_outputs(message: bytes, tensors: Iterable[memoryview]) -> bytes:
    """Return an encoded ModelInferResponse with these raw outputs."""
    parts: list[bytes | memoryview] = [message]
    for tensor in tensors:
        parts += (_encode_prefix(RAW_OUTPUT, len(tensor)), tensor)
    return b"".join(parts)


def embed_message(number: int, message: bytes) -> bytes:
    """Return an encoded message whose field `number`, below 16, holds the encoded `message`."""
    return _encode_prefix(number << 3 | LENGTH_DELIMITED, len(message)) + message


def _read_varint(data: bytes, start: int) -> tuple[int, int]:
    """Return a length of at most 5 bytes, or -1 if it is malformed, and the position after it."""
    value = 0
    for index, byte in enumerate(data[start : start + 5]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, start + index + 1
    return -1, start


def _encode_prefix(tag: int, size: int) -> bytes:
    prefix = bytearray([tag])
    while size >= 0x80:
        prefix.append(size & 0x7F | 0x80)
        size >>= 7
    prefix.append(size)
    return bytes(prefix)
