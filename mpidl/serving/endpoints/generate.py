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

from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.errors import ConfigError, MpidlError
from mpidl.generation import Sampling
from mpidl.generation.text import Coder, Stream
from mpidl.models.pretrained.processor import Processor
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.errors import (
    InvalidRequest,
    ServingError,
    TooLong,
    parsing_json,
)
from mpidl.serving.protocol.messages import TextStart
from mpidl.serving.server import Server, counted

SHORT = 1000  # prompts with more characters are tokenized in a thread, off the event loop
Prompt = str | list[dict[str, str]]


class TextRequest(msgspec.Struct):
    """A text generation request.

    Attributes:
        version: Model version number, or "" for the latest.
        id: A client-chosen id, echoed in the response.
        prompt: A text to continue, or the messages of a chat.
        max_tokens: Maximum number of tokens to generate.
        stop: Stop strings that end the completion.
        timeout: Timeout for the first token in microseconds; 0 uses the model's default.
        ignore_eos: Continue past the end-of-text token.
        parameter: The name of the prompt in the request, for error messages.
    """

    model: str
    version: str
    id: str
    prompt: Prompt
    max_tokens: int
    sampling: Sampling
    stop: tuple[str, ...] = ()
    timeout: int = 0
    ignore_eos: bool = False
    parameter: str = "text_input"


class TextPiece(msgspec.Struct):
    """An increment of a generated completion.

    Attributes:
        version: The model version that generates the completion.
        id: The id from the request.
        text: The text generated since the previous increment.
        reason: Finish reason, "length" or "stop"; "" if the completion continues.
        tokens: Number of tokens generated so far.
        seed: The sampling seed, which reproduces the completion.
        prompt_tokens: Number of tokens of the prompt.
    """

    model: str
    version: str
    id: str
    text: str
    reason: str
    tokens: int
    seed: int
    prompt_tokens: int = 0


async def write(
    server: Server, request: TextRequest, admitted: Version | None = None
) -> AsyncGenerator[TextPiece, None]:
    """Generate a completion and yield it incrementally. Raises ServingError on failure.

    Args:
        admitted: The result of `Server.admit_parts`, if this is a part of a larger request.
    """
    version = admitted or server.admit(request.model, request.version)
    start = time.monotonic_ns()
    with counted(version, start), server.using(version):
        try:
            prompt, coder = await encode_prompt(version, request.prompt, request.parameter)
            is_seq2seq = isinstance(coder, Processor) and coder.kind == "seq2seq"
            before = prompt if isinstance(request.prompt, str) and not is_seq2seq else ()
            pieces = _write(version, request, prompt, Stream(coder, request.stop, before))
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
                yield TextPiece(*names, text, end, count, sampling.seed, len(prompt))
            if end:
                return


async def encode_prompt(
    version: Version, prompt: Prompt, parameter: str
) -> tuple[tuple[int, ...], Coder | Processor]:
    """Tokenize a prompt, or apply the chat template; return the tokens and the tokenizer.

    Raises:
        InvalidRequest: The model cannot generate text or chat, or the prompt is empty or too long.
    """
    model, coder, most = version.model, version.coder, version.about.context
    if not most:
        what = f"model {model!r} does not generate text"
        raise InvalidRequest(what, remedy=version.about.no_text or "use infer", column="model")
    if coder is None:
        raise InvalidRequest(
            f"the server does not know the tokenizer of model {model!r}",
            remedy=f"set models.{model}.tokenizer in models.toml",
            setting=f"models.{model}.tokenizer",
        )
    texts = [prompt] if isinstance(prompt, str) else [v for m in prompt for v in m.values()]
    size, limit = sum(map(len, texts)), f"but model {model!r} takes 1 to {most} tokens"
    if size > most * coder.longest:
        raise TooLong(f"the {parameter} has {size} characters, {limit}", column=parameter)
    try:
        if not isinstance(prompt, str):
            tokens = await asyncio.to_thread(coder.encode_chat, prompt)
        elif size > SHORT:
            tokens = await asyncio.to_thread(coder.encode, prompt)
        else:
            tokens = coder.encode(prompt)
    except MpidlError as error:  # its location and remedy concern the server's files and options
        kind = TooLong if error.option == "--truncate" else InvalidRequest
        raise kind(error.what, where=f"model {model!r}", column=parameter) from error
    if not 1 <= len(tokens) <= most:
        kind = TooLong if tokens else InvalidRequest
        raise kind(f"the {parameter} has {len(tokens)} tokens, {limit}", column=parameter)
    return tuple(tokens), coder


MAX_STOPS = 16
DEFAULT_MAX_TOKENS = 100
TokenCount = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Stop = Annotated[str, msgspec.Meta(min_length=1, max_length=200)]


class GenerationOptions(msgspec.Struct, kw_only=True):
    """Generation parameters, named as in OpenAI's API, vLLM and Hugging Face transformers."""

    max_tokens: TokenCount | None = None
    temperature: float = 1.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int | None = None
    stop: Stop | Annotated[list[Stop], msgspec.Meta(max_length=MAX_STOPS)] = []
    stream: bool = False
    repetition_penalty: float = 1.0
    ignore_eos: bool = False

    def to_request(
        self, model: str, version: str, prompt: Prompt, max_tokens: int, parameter: str
    ) -> TextRequest:
        """Return the request for a prompt. Raises InvalidRequest if a value is out of range."""
        seed = secrets.randbits(32) if self.seed is None else self.seed
        top_k = 0 if self.top_k == -1 else self.top_k  # vLLM's value for all tokens
        try:
            sampling = Sampling(self.temperature, top_k, self.top_p, seed, self.repetition_penalty)
        except ConfigError as error:
            where = f"the parameter {error.where!r}"
            raise InvalidRequest(error.what, where=where, column=error.where) from error
        stop = (self.stop,) if isinstance(self.stop, str) else tuple(self.stop)
        return TextRequest(
            model, version, "", prompt, max_tokens, sampling, stop, 0, self.ignore_eos, parameter
        )


class _Parameters(GenerationOptions, forbid_unknown_fields=True, kw_only=True):
    max_new_tokens: TokenCount | None = None
    timeout: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 0


class _Body(msgspec.Struct, forbid_unknown_fields=True):
    text_input: str
    id: Annotated[str, msgspec.Meta(max_length=1024)] = ""
    parameters: _Parameters = msgspec.field(default_factory=_Parameters)


def _decode(body: bytes | bytearray) -> _Body:
    """Parse a request. Parameters may also be top-level keys, as Triton's clients send them."""
    tree = decode_json(body, dict[str, Any])
    beside = {key: tree.pop(key) for key in [*tree] if key not in _Body.__struct_fields__}
    nested = decode_tree(tree.get("parameters"), dict[str, Any] | None) or {}
    # Many clients send null for each parameter that the user did not set
    given = (*beside.items(), *nested.items())
    tree["parameters"] = {key: value for key, value in given if value is not None}
    return decode_tree(tree, _Body)


def parse_text(body: bytes | bytearray, model: str, version: str) -> TextRequest:
    """Parse a JSON generation request for the model and version named in the URL.

    Raises:
        InvalidRequest: The body is malformed, or a parameter is out of range.
    """
    with parsing_json(body):
        request = _decode(body)
    given = request.parameters
    max_tokens = choose_max_tokens(given, "max_new_tokens") or DEFAULT_MAX_TOKENS
    parsed = given.to_request(model, version, request.text_input, max_tokens, "text_input")
    return msgspec.structs.replace(parsed, id=request.id, timeout=given.timeout)


def choose_max_tokens(given: GenerationOptions, alias: str) -> int | None:
    """Return `max_tokens` or its alias. Raises InvalidRequest if both are set and differ."""
    other: int | None = getattr(given, alias)
    if given.max_tokens and other and given.max_tokens != other:
        raise InvalidRequest(
            f"max_tokens and {alias} are aliases and must be equal, got {given.max_tokens} "
            f"and {other}",
            remedy="set only one of them",
            column=alias,
        )
    return given.max_tokens or other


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
        yield format_event(format_piece(first))
        try:
            async for piece in others:
                yield format_event(format_piece(piece))
        except ServingError as error:
            yield format_event(msgspec.json.encode({"error": error.text}))


def format_event(content: bytes) -> bytes:
    """Frame one server-sent event."""
    return b"data: " + content + b"\n\n"
