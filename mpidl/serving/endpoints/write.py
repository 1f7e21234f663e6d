"""Texts that clients ask for: prompts to tokens, tokens to parts of a text."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import asdict

import msgspec

from mpidl.generation import Sampling
from mpidl.generation.text import Coder, Stream
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol.errors import InvalidRequest, Unavailable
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
