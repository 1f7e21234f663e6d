"""Text generation requests: parsing, tokenization, streaming, and server-sent events.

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

from mpidl.errors import ConfigError
from mpidl.generation import Sampling
from mpidl.generation.text import Coder, Stream
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.errors import InvalidRequest, ServingError, Unavailable, parsing_json
from mpidl.serving.protocol.messages import TextStart
from mpidl.serving.server import Server, counted

SHORT = 1000  # prompts with more characters are tokenized in a thread, off the event loop


class TextRequest(msgspec.Struct):
    """A text generation request.

    Attributes:
        version: Model version number, or "" for the latest.
        id: A client-chosen id, echoed in the response.
        max_tokens: Maximum number of tokens to generate.
        stop: Stop strings that end the completion.
        timeout: Timeout for the first token in microseconds; 0 uses the model's default.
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
    """An increment of a generated completion.

    Attributes:
        version: The model version that generates the completion.
        id: The id from the request.
        text: The text generated since the previous increment.
        reason: Finish reason, "length" or "stop"; "" if the completion continues.
        tokens: Number of tokens generated so far.
        seed: The sampling seed, which reproduces the completion.
    """

    model: str
    version: str
    id: str
    text: str
    reason: str
    tokens: int
    seed: int


async def write(server: Server, request: TextRequest) -> AsyncGenerator[TextPiece, None]:
    """Generate a completion and yield it incrementally. Raises ServingError on failure."""
    if server.draining:
        raise Unavailable("the server is stopping", remedy="use another server")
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
    seconds = version.settings.queue_timeout(request.timeout) * 1e-6
    steps = version.generation.write(wanted, seconds or None)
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
    """Tokenize a prompt; return the tokens and the tokenizer.

    Raises:
        InvalidRequest: The model cannot generate text, or the prompt is empty or too long.
    """
    model, coder, most = version.model, version.coder, version.about.context
    if not most:
        raise InvalidRequest(f"model {model!r} does not generate text", remedy="use infer")
    if coder is None:
        raise InvalidRequest(
            f"the server does not know the tokenizer of model {model!r}",
            remedy=f"set models.{model}.tokenizer in models.toml",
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
    """Parse a request. Parameters may also be top-level keys, as Triton's clients send them."""
    tree = msgspec.json.decode(body, type=dict[str, Any])
    beside = {key: tree.pop(key) for key in [*tree] if key not in _Body.__struct_fields__}
    nested = msgspec.convert(tree.get("parameters"), dict[str, Any] | None) or {}
    # Many clients send null for each parameter that the user did not set
    given = (*beside.items(), *nested.items())
    tree["parameters"] = {key: value for key, value in given if value is not None}
    return msgspec.convert(tree, _Body)


def parse_text(body: bytes | bytearray, model: str, version: str) -> TextRequest:
    """Parse a JSON generation request for the model and version named in the URL.

    Raises:
        InvalidRequest: The body is malformed, or a parameter is out of range.
    """
    with parsing_json():
        request = _decode(body)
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
    """Encode a partial or complete completion as JSON."""
    body: dict[str, Any] = {"id": piece.id} if piece.id else {}
    body |= {
        "model_name": piece.model,
        "model_version": piece.version,
        "text_output": piece.text,
        "done": bool(piece.reason),
    }
    if piece.reason:
        body["details"] = {
            "finish_reason": piece.reason,
            "tokens": piece.tokens,
            "seed": piece.seed,
        }
    return msgspec.json.encode(body)


async def collect_text(pieces: AsyncGenerator[TextPiece, None]) -> TextPiece:
    """Join the streamed increments of a completion into a single result."""
    text = ""
    async with aclosing(pieces):
        async for piece in pieces:
            text += piece.text
    return msgspec.structs.replace(piece, text=text)


async def format_events(
    first: TextPiece, others: AsyncGenerator[TextPiece, None]
) -> AsyncGenerator[bytes, None]:
    """Yield the completion chunk `first`, and then the chunks `others`, as server-sent events.

    An error ends the stream.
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
