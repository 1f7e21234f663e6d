"""OpenAI's API under /v1: models, completions, chat completions and embeddings."""

from __future__ import annotations

import asyncio
import base64
import secrets
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.serving.access.rules import visible_models
from mpidl.serving.endpoints.generate import TextPiece, format_event, write
from mpidl.serving.endpoints.http_access import EVENTS, Answer
from mpidl.serving.endpoints.json_body import reject_infinity
from mpidl.serving.endpoints.openai_requests import (
    ChatBody,
    CompletionBody,
    EmbeddingBody,
    GenerationBody,
    parse_openai,
)
from mpidl.serving.models.repository import Version
from mpidl.serving.protocol import errors
from mpidl.serving.protocol.errors import InvalidRequest, ServingError, UnsupportedParameter
from mpidl.serving.server import InferRequest, Server, gather_or_cancel

if TYPE_CHECKING:
    from mpidl.security.identity.subject import Subject

Tree = dict[str, Any]
ROUTES: dict[str, type[GenerationBody | EmbeddingBody]] = {
    "completions": CompletionBody,
    "chat/completions": ChatBody,
    "embeddings": EmbeddingBody,
}
ERROR_CODES = {
    errors.TooLong: "context_length_exceeded",
    errors.UnsupportedParameter: "unsupported_parameter",
    errors.UnknownModel: "model_not_found",
    errors.Unauthenticated: "invalid_api_key",
    errors.TooMany: "rate_limit_exceeded",
}
ERROR_TYPES = {401: "authentication_error", 403: "permission_error", 429: "rate_limit_error"}


def format_openai_error(error: ServingError) -> bytes:
    """Encode an error in OpenAI's format."""
    usual = "invalid_request_error" if error.status < 500 else "server_error"
    details = {
        "message": error.text,
        "type": ERROR_TYPES.get(error.status, usual),
        "param": error.column or None,
        "code": ERROR_CODES.get(type(error)),
    }
    return msgspec.json.encode({"error": details})


def describe_models(server: Server, subject: Subject | None, name: str = "") -> Tree:
    """Return the model `name`, or the list of the loaded models that the client may see."""

    def describe(model: str) -> Tree:
        return {"id": model, "object": "model", "created": int(server.started), "owned_by": "mpidl"}

    if name:
        return describe(_find_model(server, subject, name).model)
    return {"object": "list", "data": list(map(describe, _list_models(server, subject)))}


def _list_models(server: Server, subject: Subject | None) -> list[str]:
    names = [version.model for version in server.repository.versions()]
    return visible_models(server.access, subject, names)


def _find_model(server: Server, subject: Subject | None, given: str) -> Version:
    """Check the client's permission, and return a model by its served name or its hub name."""
    versions = server.repository.versions()
    name = next((version.model for version in versions if given in version.aliases), given[:256])
    server.access.require(subject, "infer", name)
    try:
        return server.repository.find(name)
    except errors.UnknownModel as error:
        names = ", ".join(_list_models(server, subject)) or "none"
        raise error.replace(remedy=f"the available models are: {names}") from None


async def answer_openai(
    server: Server, subject: Subject | None, route: str, content: bytearray
) -> Answer:
    """Handle a POST to one of the `ROUTES`. Raises ServingError on failure."""
    body = parse_openai(content, ROUTES[route])
    version = _find_model(server, subject, body.model)
    if isinstance(body, EmbeddingBody):
        with server.admit_parts(version.model, version.number):
            return Answer(await _embed(server, version, body))
    completion = _Completion(server, version, body)
    if not body.stream:
        return Answer(msgspec.json.encode(await completion.collect()))
    pieces = completion.generate()
    first = await anext(pieces)  # so that an invalid request still gets an error status
    return Answer(kind=EVENTS, events=completion.stream(first, pieces))


class _Completion:
    """Generates the choices of one request, one after the other, and formats the response."""

    def __init__(self, server: Server, version: Version, body: GenerationBody) -> None:
        self._server = server
        self._requests = body.to_requests(version.model, version.number)
        self._is_chat = isinstance(body, ChatBody)
        self._streams_usage = body.stream_options.include_usage
        self._usage = {"prompt_tokens": 0, "completion_tokens": 0, "total_tokens": 0}
        chat = "chat.completion.chunk" if body.stream else "chat.completion"
        self._head = {
            "id": f"{'chatcmpl' if self._is_chat else 'cmpl'}-{secrets.token_hex(12)}",
            "object": chat if self._is_chat else "text_completion",
            "created": int(time.time()),
            "model": version.model,
        }

    async def generate(self) -> AsyncGenerator[tuple[int, TextPiece], None]:
        """Yield each increment with the index of its choice, and count the tokens."""
        first = self._requests[0]
        with self._server.admit_parts(first.model, first.version) as version:
            for index, request in enumerate(self._requests):
                async with aclosing(write(self._server, request, version)) as pieces:
                    async for piece in pieces:
                        yield index, piece
                self._usage["prompt_tokens"] += piece.prompt_tokens
                self._usage["completion_tokens"] += piece.tokens
                self._usage["total_tokens"] += piece.prompt_tokens + piece.tokens

    async def collect(self) -> Tree:
        """Return the complete response."""
        choices, text = [], ""
        async with aclosing(self.generate()) as pieces:
            async for index, piece in pieces:
                text += piece.text
                if piece.reason:
                    message = {"role": "assistant", "content": text}
                    content = {"message": message} if self._is_chat else {"text": text}
                    choices.append(_choice(index, content, piece.reason))
                    text = ""
        return self._head | {"choices": choices, "usage": self._usage}

    async def stream(
        self, first: tuple[int, TextPiece], others: AsyncGenerator[tuple[int, TextPiece], None]
    ) -> AsyncGenerator[bytes, None]:
        """Yield the response as server-sent events. An error ends the stream."""
        async with aclosing(others):
            if self._is_chat:
                yield self._chunk(_choice(0, {"delta": {"role": "assistant", "content": ""}}))
            yield self._increment(*first)
            try:
                async for index, piece in others:
                    yield self._increment(index, piece)
            except ServingError as error:
                yield format_event(format_openai_error(error))
                return
        if self._streams_usage:
            yield self._chunk(usage=self._usage)
        yield format_event(b"[DONE]")

    def _increment(self, index: int, piece: TextPiece) -> bytes:
        if not self._is_chat:
            return self._chunk(_choice(index, {"text": piece.text}, piece.reason))
        deltas = [({"content": piece.text}, "")] if piece.text else []
        deltas += [({}, piece.reason)] if piece.reason else []
        return b"".join(self._chunk(_choice(index, {"delta": d}, reason)) for d, reason in deltas)

    def _chunk(self, *choices: Tree, usage: Tree | None = None) -> bytes:
        counts = {"usage": usage} if self._streams_usage else {}
        return format_event(msgspec.json.encode(self._head | {"choices": choices} | counts))


def _choice(index: int, content: Tree, reason: str = "") -> Tree:
    return {"index": index, **content, "logprobs": None, "finish_reason": reason or None}


def embeds_text(version: Version) -> bool:
    """Return whether a model is a Hugging Face model that computes text embeddings."""
    return version.about.task == "embedding" and version.about.inputs[0].name == "text"


async def _embed(server: Server, version: Version, body: EmbeddingBody) -> bytes:
    """Compute the embeddings in requests of at most `max_batch_size` inputs; return the JSON."""
    if not version.about.is_module and not embeds_text(version):
        what = f"model {version.model!r} does not compute text embeddings"
        raise InvalidRequest(what, remedy="use an embedding model", column="model")
    texts = [body.input] if isinstance(body.input, str) else body.input
    size = version.settings.max_batch_size or len(texts)
    # One request for each worker, so that a long list does not fill the queue
    places = asyncio.Semaphore(min(len(version.workload.workers), version.settings.max_queue_size))

    async def embed(start: int) -> tuple[NDArray[Any], int]:
        part = np.array([text.encode() for text in texts[start : start + size]], object)
        request = InferRequest(version.model, version.number, "", [("text", part)])
        try:
            async with places:
                response = await server.infer(request, version)
        except InvalidRequest as error:
            where = f"in the inputs from number {start}" if start else ""
            raise error.replace(where=where, column="input") from error
        outputs = {spec.name: array for spec, array in response.outputs}
        vectors = _check_embeddings(outputs.get("embedding"), len(part), body)
        return vectors, int(np.sum(outputs.get("tokens", 0)))

    parts = await gather_or_cancel(map(embed, range(0, len(texts), size)))
    vectors = [vector for part, _ in parts for vector in part]
    tokens = sum(count for _, count in parts)
    return await asyncio.to_thread(_format_embeddings, version.model, body, vectors, tokens)


def _check_embeddings(array: NDArray[Any] | None, rows: int, body: EmbeddingBody) -> NDArray[Any]:
    if array is None or array.ndim != 2 or len(array) != rows or array.dtype.kind != "f":
        what = f"model {body.model!r} must have the output 'embedding', with a vector for each text"
        raise InvalidRequest(what, column="model")
    if body.dimensions not in (None, array.shape[1]):
        what = f"dimensions must be {array.shape[1]} for this model, got {body.dimensions}"
        raise UnsupportedParameter(what, remedy="omit it", column="dimensions")
    vectors = array.astype("<f4")
    if body.encoding_format == "float":
        reject_infinity("embedding", vectors, 'set encoding_format to "base64"')
    return vectors


def _format_embeddings(
    model: str, body: EmbeddingBody, vectors: list[NDArray[Any]], tokens: int
) -> bytes:
    def encode(vector: NDArray[Any]) -> Any:
        if body.encoding_format == "base64":
            return base64.b64encode(vector.tobytes()).decode()
        return msgspec.Raw(msgspec.json.encode(vector.tolist()))  # short calls release the GIL

    data = [
        {"object": "embedding", "index": index, "embedding": encode(vector)}
        for index, vector in enumerate(vectors)
    ]
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return msgspec.json.encode({"object": "list", "data": data, "model": model, "usage": usage})
