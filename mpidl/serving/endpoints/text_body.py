"""Requests for texts and their answers in JSON, and as server-sent events.

Source: Triton's "Generate Extension" and the Open Inference Protocol's "Open Inference API for text
generation" (text_input, parameters; text_output, done).
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Annotated, Any

import msgspec

from mpidl.errors import UNDECODABLE, ConfigError
from mpidl.generation import Sampling
from mpidl.serving.endpoints.write import TextPiece, TextRequest
from mpidl.serving.protocol.errors import InvalidRequest, ServingError

MOST_STOPS = 16
DEFAULT_MAX_TOKENS = 100
TokenCount = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Stop = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]


class _Parameters(msgspec.Struct, forbid_unknown_fields=True):
    """Generation parameters, named as in vLLM and in Hugging Face transformers."""

    max_tokens: TokenCount | None = None
    max_new_tokens: TokenCount | None = None
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int | None = None
    stop: Stop | Annotated[list[Stop], msgspec.Meta(max_length=MOST_STOPS)] = []
    timeout: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0
    stream: bool = False
    repetition_penalty: float = 1.0
    ignore_eos: bool = False


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    text_input: str
    id: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    parameters: _Parameters = msgspec.field(default_factory=_Parameters)


def _decode(body: bytes | bytearray) -> _Body:
    """A request, whose parameters may also stand beside the text, as Triton's clients write them.

    Raises:
        ValueError: It is malformed.
    """
    tree = msgspec.json.decode(body, type=dict[str, Any])
    beside = {key: tree.pop(key) for key in [*tree] if key not in _Body.__struct_fields__}
    nested = msgspec.convert(tree.get("parameters"), dict[str, Any] | None) or {}
    # Many clients send null for each parameter that the user did not set
    given = (*beside.items(), *nested.items())
    tree["parameters"] = {key: value for key, value in given if value is not None}
    return msgspec.convert(tree, _Body)


def parse_text(body: bytes | bytearray, model: str, version: str) -> TextRequest:
    """The request in a body.

    Args:
        body: JSON.
        model: Name, from the address.
        version: From the address.

    Raises:
        InvalidRequest: It is malformed.
    """
    try:
        request = _decode(body)
    except UNDECODABLE as error:
        raise InvalidRequest(f"failed to parse the request JSON: {str(error)[:300]}") from error
    given = request.parameters
    seed = secrets.randbits(32) if given.seed is None else given.seed
    try:
        sampling = Sampling(
            given.temperature, given.top_k, given.top_p, seed, given.repetition_penalty
        )
    except ConfigError as error:
        raise InvalidRequest(error.what, where=f"the parameter {error.where!r}") from error
    return TextRequest(
        model,
        version,
        request.id,
        request.text_input,
        _max_tokens(given),
        sampling,
        (given.stop,) if isinstance(given.stop, str) else tuple(given.stop),
        given.timeout,
        given.ignore_eos,
    )


def _max_tokens(given: _Parameters) -> int:
    if given.max_tokens and given.max_new_tokens and given.max_tokens != given.max_new_tokens:
        raise InvalidRequest(
            f"max_tokens and max_new_tokens are aliases and must be equal, got {given.max_tokens} "
            f"and {given.max_new_tokens}",
            remedy="set only one of them",
        )
    return given.max_tokens or given.max_new_tokens or DEFAULT_MAX_TOKENS


def format_piece(piece: TextPiece) -> bytes:
    """A part of a text, or a whole one."""
    found: dict[str, Any] = {"id": piece.id} if piece.id else {}
    found |= {
        "model_name": piece.model,
        "model_version": piece.version,
        "text_output": piece.text,
        "done": bool(piece.reason),
    }
    if piece.reason:
        found["details"] = {
            "finish_reason": piece.reason,
            "tokens": piece.tokens,
            "seed": piece.seed,
        }
    return msgspec.json.encode(found)


async def collect_text(pieces: AsyncGenerator[TextPiece, None]) -> TextPiece:
    """A whole text.

    Raises:
        ServingError: It cannot be written.
    """
    text = ""
    async with aclosing(pieces):
        async for piece in pieces:
            text += piece.text
    return msgspec.structs.replace(piece, text=text)


async def format_events(
    first: TextPiece, others: AsyncGenerator[TextPiece, None]
) -> AsyncGenerator[bytes, None]:
    """A text as server-sent events; an error is the last one.

    Args:
        first: Its first part.
        others: Those that follow.
    """
    async with aclosing(others):
        yield _event(format_piece(first))
        try:
            async for piece in others:
                yield _event(format_piece(piece))
        except ServingError as error:
            yield _event(msgspec.json.encode({"error": error.text}))


def _event(content: bytes) -> bytes:
    return b"data: " + content + b"\n\n"
