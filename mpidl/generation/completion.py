"""Completes prompts and conversations, with a built-in model or a transformers model."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, Protocol

from mpidl.comm import phases
from mpidl.generation.engine import Finished, Reason, Request
from mpidl.generation.sampling import Sampling
from mpidl.generation.text import Coder, Stream
from mpidl.models.pretrained.processor import Messages, Processor
from mpidl.models.weights.module import find_submodule


def find_language_model(model: Any) -> Any:
    """Return the part of a model or module that has transformers' `generate` method, or None."""
    if "transformers" not in sys.modules:
        return None
    from transformers import GenerationMixin

    from mpidl.models.pretrained.model import unwrap_adapter

    def generates(module: Any) -> bool:
        return isinstance(unwrap_adapter(module), GenerationMixin)

    return find_submodule(model, generates, "language model")


class GenerationEngine(Protocol):
    """The interface that `BatchingEngine` and `TransformersEngine` share."""

    length: int
    passes: int

    @property
    def capacity(self) -> int: ...

    @property
    def busy(self) -> bool: ...

    def check(self, request: Request) -> None: ...

    def submit(self, request: Request) -> int: ...

    def cancel(self, number: int) -> None: ...

    def step(self) -> tuple[list[tuple[int, int]], list[Finished]]: ...


@dataclass(frozen=True)
class PromptRequest(Request):
    """A `Request` with the tokens that its completion continues.

    Attributes:
        before: The prompt, or nothing if the completion is a text of its own, such as a chat reply.
            Some tokenizers drop the space before the first token that they decode.
    """

    before: Sequence[int] = ()


@dataclass(frozen=True)
class Completion:
    """A generated text.

    Attributes:
        tokens: The number of generated tokens.
        reason: "stop" after an end-of-text token or a stop string, else "length".
    """

    text: str
    tokens: int
    prompt_tokens: int
    reason: Reason


class TextGenerator:
    """Generates text with one model.

    Attributes:
        coder: Encodes prompts and decodes completions.
        make_engine: Returns a new engine; it takes the keyword argument `on_error` of `Engine`.
        is_chat: Whether a string goes through the chat template by default.
    """

    def __init__(
        self,
        coder: Coder | Processor,
        make_engine: Callable[..., GenerationEngine],
        *,
        is_chat: bool = True,
    ) -> None:
        self.coder = coder
        self.make_engine = make_engine
        self.is_chat = is_chat and coder.has_template

    @cached_property
    def _engine(self) -> GenerationEngine:
        return self.make_engine()

    @property
    def is_serial(self) -> bool:
        """Whether the engine is `TransformersEngine`, with one sequence in each forward pass."""
        return getattr(self._engine, "batch_size", 0) == 1

    @property
    def depends_on_batch(self) -> bool:
        """Whether requests that are submitted together can change each other's rounding."""
        return bool(getattr(self._engine, "batch_size", 0) > 1)

    def request(
        self,
        prompt: str | Messages,
        max_tokens: int,
        sampling: Sampling,
        *,
        chat: bool | None = None,
        ignore_eos: bool = False,
    ) -> PromptRequest:
        """Tokenize and validate a prompt or a conversation.

        Args:
            chat: Pass a string through the chat template, as a user's message. None selects
                `is_chat`. Messages always go through the template.

        Raises:
            MpidlError: The prompt is empty or too long, or the model has no chat template.
        """
        coder = self.coder
        if isinstance(prompt, str) and not (self.is_chat if chat is None else chat):
            tokens = coder.encode(prompt)
            before = [] if isinstance(coder, Processor) and coder.kind == "seq2seq" else tokens
        else:
            messages = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
            tokens, before = coder.encode_chat(messages), []
        stop = frozenset(() if ignore_eos else coder.eos)
        request = PromptRequest(tokens, max_tokens, sampling, stop, before=before)
        self._engine.check(request)
        return request

    def complete(
        self,
        requests: Sequence[PromptRequest],
        stop: Sequence[str] = (),
        on_text: Callable[[int, str], Any] | None = None,
    ) -> list[Completion]:
        """Generate a completion for each request, and return them in order.

        Args:
            stop: Strings that end a completion and are not part of it. For a built-in model, a
                string of one token matches only that token.
            on_text: Called with the index of a request and each new piece of its text.
        """
        running = RunningCompletions(self.coder, self._engine, stop, on_text)
        completions: dict[int, Completion] = {}
        try:
            running.submit(dict(enumerate(requests)))
            while running.count:
                completions |= running.step()
        finally:
            running.cancel()
        return [completions[index] for index in range(len(requests))]


@dataclass
class _Draft:
    """A completion that is being generated."""

    key: int
    request: PromptRequest
    stream: Stream
    tokens: list[int] = field(default_factory=list)


class RunningCompletions:
    """Turns the tokens of an engine into completions, which callers identify by their own keys.

    Args:
        stop: See `TextGenerator.complete`.
        on_text: Called with a key and each new piece of its text.
    """

    def __init__(
        self,
        coder: Coder | Processor,
        engine: GenerationEngine,
        stop: Sequence[str] = (),
        on_text: Callable[[int, str], Any] | None = None,
    ) -> None:
        self.coder = coder
        self._engine = engine
        self._stop_tokens, self._stop = self._split_stop(stop)
        self._on_text = on_text
        self._drafts: dict[int, _Draft] = {}  # by the engine's id

    @property
    def count(self) -> int:
        """The number of unfinished requests."""
        return len(self._drafts)

    def submit(self, requests: Mapping[int, PromptRequest]) -> None:
        """Queue requests, the longest prompt first."""
        for key, request in sorted(requests.items(), key=lambda item: -len(item[1].prompt)):
            number = self._engine.submit(replace(request, stop=request.stop | self._stop_tokens))
            stream = Stream(self.coder, self._stop, request.before)
            self._drafts[number] = _Draft(key, request, stream)

    def drop(self, number: int) -> int:
        """Forget a request for which the engine has reported an error, and return its key."""
        return self._drafts.pop(number).key

    def cancel(self) -> None:
        """Cancel all unfinished requests."""
        while self._drafts:
            self._engine.cancel(self._drafts.popitem()[0])

    def step(self) -> dict[int, Completion]:
        """Run one pass, and return the completions that it has finished."""
        written, ended = self._engine.step()
        phases.note_progress()
        reasons: dict[int, Reason] = {finished.number: finished.reason for finished in ended}
        for number, token in written:
            draft = self._drafts[number]
            draft.tokens.append(token)
            if self._stop or self._on_text:
                self._show(draft.key, draft.stream.add(token))
            if draft.stream.stopped:
                reasons[number] = "stop"
                self._engine.cancel(number)
        completions = {}
        for number, reason in reasons.items():
            draft = self._drafts.pop(number)
            if self._on_text:
                self._show(draft.key, draft.stream.rest())
            text = self._decode(draft.request, draft.tokens, self._stop)
            counts = len(draft.tokens), len(draft.request.prompt)
            completions[draft.key] = Completion(text, *counts, reason)
        return completions

    def _show(self, key: int, text: str) -> None:
        if text and self._on_text:
            self._on_text(key, text)

    def _split_stop(self, stop: Sequence[str]) -> tuple[set[int], list[str]]:
        """Return the stop tokens and the stop strings."""
        if not isinstance(self.coder, Coder):
            return set(), [text for text in stop if text]
        encoded = {text: self.coder.encode(text) for text in stop if text}
        tokens = {ids[0] for ids in encoded.values() if len(ids) == 1}
        return tokens, [text for text, ids in encoded.items() if len(ids) != 1]

    def _decode(self, request: PromptRequest, tokens: Sequence[int], stop: Sequence[str]) -> str:
        decode = self.coder.decode
        before, whole = decode(request.before), decode([*request.before, *tokens])
        text = whole[len(before) :] if whole.startswith(before) else decode(tokens)
        return text[: min((text.find(part) for part in stop if part in text), default=None)]
