"""Parses the request bodies of OpenAI's API. The reference is the `openai` package (its `types`).

A parameter is either implemented, or accepted only at the value at which it has no effect. Any
other parameter is an error, because ignoring it would return something that was not requested.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Annotated, Any, Literal, TypeVar

import msgspec

from mpidl.base.files.decoding import decode_json, decode_tree
from mpidl.serving.endpoints.generate import (
    GenerationOptions,
    TextRequest,
    TokenCount,
    choose_max_tokens,
)
from mpidl.serving.protocol.errors import InvalidRequest, UnsupportedParameter, parsing_json

MAX_TEXTS = 2048  # per request, as at OpenAI
ModelName = Annotated[str, msgspec.Meta(max_length=256)]
Texts = Annotated[list[str], msgspec.Meta(min_length=1, max_length=MAX_TEXTS)]
# Parameters that are not implemented -> their values that have no effect
NEUTRAL: dict[str, tuple[Any, ...]] = {
    "n": (1,),
    "best_of": (1,),
    "echo": (False,),
    "suffix": ("",),
    "frequency_penalty": (0, 0.0),
    "presence_penalty": (0, 0.0),
    "logit_bias": ({},),
    "logprobs": (False,),
    "top_logprobs": (0,),
    "tools": ([],),
    "tool_choice": ("none", "auto"),
    "parallel_tool_calls": (True, False),
    "functions": ([],),
    "function_call": ("none", "auto"),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
    "reasoning_effort": ("none",),
    "verbosity": ("medium",),
    "service_tier": ("auto", "default"),
    "store": (False,),
    "metadata": ({},),
    "include_obfuscation": (False,),
    "tool_calls": ([],),
    "annotations": ([],),
}
LABELS = ("user", "safety_identifier", "prompt_cache_key")  # no value changes the response


class StreamOptions(msgspec.Struct):
    """The `stream_options` of a request."""

    include_usage: bool = False


class _TextPart(msgspec.Struct):
    type: Literal["text"]
    text: str


class _ChatMessage(msgspec.Struct):
    role: Literal["system", "developer", "user", "assistant"]
    content: str | list[_TextPart]
    name: str = ""

    def for_template(self) -> dict[str, str]:
        """Return the message as chat templates expect it; they have no "developer" role."""
        parts = [self.content] if isinstance(self.content, str) else [p.text for p in self.content]
        role = "system" if self.role == "developer" else self.role
        name = {"name": self.name} if self.name else {}
        return {"role": role, "content": "\n".join(parts), **name}


class GenerationBody(GenerationOptions, kw_only=True):
    """The parameters that completions and chat completions share."""

    model: ModelName
    stream_options: StreamOptions = msgspec.field(default_factory=StreamOptions)

    def __post_init__(self) -> None:
        """Convert the values that OpenAI accepts, but `Sampling` does not."""
        if self.seed is not None and -(1 << 63) <= self.seed < 0:
            self.seed += 1 << 64
        if self.top_p == 0:  # only the most probable token remains
            self.top_p, self.top_k = 1.0, 1

    def to_requests(self, model: str, version: str) -> list[TextRequest]:
        """Return one generation request for each choice of the response."""
        raise NotImplementedError


class CompletionBody(GenerationBody, kw_only=True):
    """A request to /v1/completions."""

    prompt: str | Texts

    def to_requests(self, model: str, version: str) -> list[TextRequest]:
        prompts = [self.prompt] if isinstance(self.prompt, str) else self.prompt
        limit = self.max_tokens or 16  # OpenAI's default
        return [self.to_request(model, version, text, limit, "prompt") for text in prompts]


class ChatBody(GenerationBody, kw_only=True):
    """A request to /v1/chat/completions."""

    messages: Annotated[list[_ChatMessage], msgspec.Meta(min_length=1, max_length=MAX_TEXTS)]
    max_completion_tokens: TokenCount | None = None

    def to_requests(self, model: str, version: str) -> list[TextRequest]:
        messages = [message.for_template() for message in self.messages]
        limit = choose_max_tokens(self, "max_completion_tokens") or 1 << 20  # the whole context
        return [self.to_request(model, version, messages, limit, "messages")]


class EmbeddingBody(msgspec.Struct):
    """A request to /v1/embeddings."""

    model: ModelName
    input: str | Texts
    encoding_format: Literal["float", "base64"] = "float"
    dimensions: int | None = None


B = TypeVar("B", bound=msgspec.Struct)


def parse_openai(body: bytes | bytearray, kind: type[B]) -> B:
    """Parse a JSON request. Raises InvalidRequest, whose `column` is the parameter at fault."""
    with parsing_json(body):
        tree = decode_json(body, dict[str, Any])
    tree = _keep_supported(tree, kind.__struct_fields__)
    if "stream_options" in tree:
        fields = StreamOptions.__struct_fields__
        tree["stream_options"] = _keep_supported(tree["stream_options"], fields, "stream_options.")
    if isinstance(messages := tree.get("messages"), list):
        tree["messages"] = [
            _keep_supported(message, _ChatMessage.__struct_fields__, f"messages[{index}].")
            for index, message in enumerate(messages[: MAX_TEXTS + 1])
        ]
    try:
        return decode_tree(tree, kind)
    except msgspec.ValidationError as error:
        place = re.search(r"`\$\.([^`]+)`$|required field `(\w+)`$", str(error))
        name = (place[1] or place[2]) if place else ""
        is_content = re.match(r"(prompt|input)\[|messages.*content\[", name)
        remedy = "send text; token ids, images, audio and files are not supported"
        raise InvalidRequest(
            f"invalid request: {str(error)[-300:]}",
            remedy=remedy if is_content else "",
            column=name,
        ) from error


def _keep_supported(tree: Any, fields: Collection[str], prefix: str = "") -> Any:
    """Return the implemented parameters of a JSON object, without those that are null.

    Raises:
        UnsupportedParameter: Another parameter has a value that would have an effect.
    """
    if not isinstance(tree, dict):
        return tree  # the conversion reports its type
    for key, value in tree.items():
        neutral = NEUTRAL.get(key, ())
        # Compare the types too: `logprobs=0` requests log probabilities, and `False` does not
        is_neutral = any(type(value) is type(other) and value == other for other in neutral)
        if not (value is None or key in fields or key in LABELS or is_neutral):
            name = prefix + key[:80]
            allowed = (
                f", or set it to {msgspec.json.encode(neutral[0]).decode()}" if neutral else ""
            )
            raise UnsupportedParameter(
                f"the parameter {name!r} is not supported", remedy=f"omit it{allowed}", column=name
            )
    return {key: value for key, value in tree.items() if key in fields and value is not None}
