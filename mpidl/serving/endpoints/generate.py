"""Requests for texts and their answers in JSON, and as server-sent events.

Source: Triton's "Generate Extension" and the Open Inference Protocol's "Open Inference API for text
generation" (text_input, parameters; text_output, done).
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import asdict
from typing import Annotated, Any

import msgspec

from mpidl.errors import UNDECODABLE, ConfigError
from mpidl.generation import Sampling
from mpidl.generation.text import Coder, Stream
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.errors import InvalidRequest, ServingError, Unavailable
from mpidl.serving.protocol.messages import TextStart
from mpidl.serving.server import Server, counted

SHORT = 1000  # characters that are encoded at once; longer prompts would hold up other requests


class TextRequest(msgspec.Struct):
    """A request for a text.

    Attributes:
        version: Number, or "" for the latest.
        id: Text that the client chose; comes back in the answer.
        max_tokens: Tokens to be written at most.
        stop: Texts that end the text.
        timeout: Microseconds to the first token; 0: as the settings say.
        ignore_eos: Continue past the end-of-text token.
    """

    model: str
    version: str
    id: str
    prompt: str
    max_tokens: int
    sampling: Sampling
    stop: tuple[str, ...] = ()
    timeout: int = 0
    ignore_eos: bool = False


class TextPiece(msgspec.Struct):
    """A part of a text.

    Attributes:
        version: That writes it.
        id: Text that the client chose.
        text: What has been written since the last part.
        reason: Why the text ends here: "length" or "stop"; "": it goes on.
        tokens: That were written so far.
        seed: That writes the same text again.
    """

    model: str
    version: str
    id: str
    text: str
    reason: str
    tokens: int
    seed: int


async def write(server: Server, request: TextRequest) -> AsyncGenerator[TextPiece, None]:
    """A text, part by part.

    Raises:
        ServingError: It cannot be written.
    """
    if server.draining:
        raise Unavailable("the server is stopping", remedy="ask another one")
    version = server.repository.find(request.model, request.version)
    start = time.monotonic_ns()
    with counted(version, start), server.using(version):
        try:
            prompt, coder = await encode_prompt(version, request.prompt)
            pieces = _write(version, request, prompt, Stream(coder, request.stop, prompt))
            async with aclosing(pieces):
                async for piece in pieces:
                    yield piece
        except (asyncio.CancelledError, GeneratorExit):
            version.stats.cancel += 1
            raise
    version.stats.add_text(time.monotonic_ns() - start)


async def _write(
    version: Version, request: TextRequest, prompt: tuple[int, ...], stream: Stream
) -> AsyncGenerator[TextPiece, None]:
    assert version.generation is not None
    assert version.coder is not None
    sampling, begin, count = request.sampling, time.monotonic_ns(), 0
    stop = () if request.ignore_eos else version.coder.eos
    wanted = TextStart(0, prompt, (), request.max_tokens, stop=stop, **asdict(sampling))
    names = (version.model, version.number, request.id)
    steps = version.generation.write(wanted, find_timeout(version, request.timeout))
    async with aclosing(steps):
        async for tokens, reason in steps:
            if not count:
                version.stats.first_token.add(time.monotonic_ns() - begin)
            text = ""
            for token in tokens:
                if not stream.stopped:
                    text += stream.add(token)
                    count += 1
            text += stream.rest() if reason else ""
            end = "stop" if stream.stopped else reason
            if text or end:
                yield TextPiece(*names, text, end, count, sampling.seed)
            if end:
                return


async def encode_prompt(version: Version, prompt: str) -> tuple[tuple[int, ...], Coder]:
    """The tokens of a prompt, and what decodes those that follow.

    Raises:
        InvalidRequest: The model writes no texts, or not behind this one.
    """
    model, coder, most = version.model, version.coder, version.about.context
    if not most:
        raise InvalidRequest(f"model {model!r} writes no texts", remedy="use infer")
    if coder is None:
        what = f"the server does not know the tokenizer of model {model!r}"
        raise InvalidRequest(
            what,
            remedy=f"set models.{model}.tokenizer in models.toml",
            where="",
            setting=f"models.{model}.tokenizer",
        )
    if len(prompt) > most * coder.longest:
        raise InvalidRequest(
            f"the text_input has {len(prompt)} characters, but model {model!r} takes 1 to {most} "
            "tokens",
            column="text_input",
        )
    short = len(prompt) <= SHORT
    tokens = tuple(coder.encode(prompt) if short else await asyncio.to_thread(coder.encode, prompt))
    if not 1 <= len(tokens) <= most:
        raise InvalidRequest(
            f"the text_input has {len(tokens)} tokens, but model {model!r} takes 1 to {most}",
            column="text_input",
        )
    return tokens, coder


def find_timeout(version: Version, own: int) -> float | None:
    """Seconds that a request may wait; None: any.

    Args:
        own: Microseconds that the request says; 0: none.
    """
    default = version.settings.default_timeout_microseconds
    own = own if version.settings.allow_timeout_override else 0
    least = min(own, default) if own and default else own or default
    return least * 1e-6 if least else None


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
