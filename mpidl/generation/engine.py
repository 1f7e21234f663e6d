"""Continuous batching with a paged KV cache and prefix caching (Kwon et al., 2023).

Each pass has a fixed number of rows: one per decoding sequence, with the rest filled by pending
prompt tokens. On GPUs and for transformers models, prompts get separate prefill passes. If the
cache is full and cannot grow, the newest sequence is preempted and recomputed later. In a pipeline,
several passes are in flight at once, each with its own sequences.
"""

from __future__ import annotations

import itertools
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple

import numpy as np

from mpidl.errors import BackendError, ConfigError
from mpidl.generation.blocks import BLOCK as BLOCK
from mpidl.generation.blocks import ROOT, BlockPool, WindowPool, WindowTable
from mpidl.generation.decoder import (
    Cache,
    CacheKind,
    Decoder,
    Indices,
    PassesTokens,
    check_tokens,
    empty_rows,
)
from mpidl.generation.passes import DecodingPasses, DevicePasses, HostPasses, WantedToken
from mpidl.generation.sampling import Sampling
from mpidl.nn import Embedding, Model
from mpidl.parallel.layers.sharded import DividedVocabulary

FIRST_BLOCKS = 64  # of a cache that grows on demand
PREFILL_TOKENS = 512  # that may be computed between two decoding passes
MakeDecoder = Callable[[int, int, CacheKind], PassesTokens]
Reason = Literal["length", "stop", "cancelled"]
_Kind = Literal["all", "prompts", "written"]  # of tokens that a pass computes


@dataclass(frozen=True)
class Request:
    """A generation request.

    Attributes:
        prompt: Token ids; at least one.
        max_tokens: Maximum number of tokens to generate; also limited by the context length.
        stop: Token ids that end the completion and are not included in it.
        written: Tokens that another engine has already generated for this request.
    """

    prompt: Sequence[int]
    max_tokens: int = 100
    sampling: Sampling = field(default_factory=Sampling)
    stop: frozenset[int] = frozenset()
    written: Sequence[int] = ()


@dataclass(frozen=True)
class Finished:
    """A finished completion.

    Attributes:
        number: The request id returned by `Engine.submit`.
        tokens: The generated tokens.
        reason: "length" if `max_tokens` or the context length was reached; "stop" after a stop
            token.
    """

    number: int
    tokens: tuple[int, ...]
    reason: Reason


@dataclass(eq=False)
class _Sequence:
    """A request that is being served.

    Attributes:
        tokens: The prompt followed by the generated tokens.
        computed: Tokens whose keys and values are in the cache.
        started: Like `computed`, but including the passes in flight.
        blocks: The cache blocks of this sequence. Releasing them replaces the list.
        window: Its blocks for the sliding-window layers.
    """

    number: int
    request: Request
    tokens: list[int]
    computed: int = 0
    started: int = 0
    blocks: list[int] = field(default_factory=list)
    window: WindowTable = field(default_factory=WindowTable)

    @property
    def written(self) -> list[int]:
        """Tokens after the prompt."""
        return self.tokens[len(self.request.prompt) :]

    def left(self, kind: _Kind) -> int:
        """Return how many uncached tokens may go into a prefill, decode or mixed pass (`kind`)."""
        of_prompt = max(len(self.request.prompt) - self.started, 0)
        if kind == "prompts":
            return of_prompt
        return 0 if kind == "written" and of_prompt else len(self.tokens) - self.started


class _Entry(NamedTuple):
    """The tokens of one sequence in a pass.

    Attributes:
        blocks: The sequence's list of blocks when the pass was planned.
        samples: Whether the pass samples the next token of the sequence.
    """

    sequence: _Sequence
    tokens: int
    blocks: list[int]
    samples: bool

    @property
    def is_current(self) -> bool:
        """Whether the sequence has been neither cancelled nor preempted since."""
        return self.sequence.blocks is self.blocks


class _Flight(NamedTuple):
    """A pass that has been started, and the function that waits for its tokens."""

    entries: list[_Entry]
    kind: _Kind
    wait: Callable[[], list[int]]


def check_request(request: Request, vocabulary: int, length: int) -> None:
    """Raise `ConfigError` unless a request has 1 to `length` valid tokens, and allows a new one."""
    tokens = [int(token) for token in (*request.prompt, *request.written)]
    check_tokens(tokens, vocabulary)
    if not 1 <= len(request.prompt) <= len(tokens) <= length:
        raise ConfigError(
            f"the prompt must have 1 to {length} tokens (the context length of the model), got "
            f"{len(tokens)}",
            where="prompt",
            remedy="shorten the prompt" if tokens else "give a prompt that is not empty",
        )
    if request.max_tokens <= len(request.written):
        raise ConfigError(
            f"max_tokens must be at least {len(request.written) + 1}, got {request.max_tokens}",
            where="max_tokens",
            remedy="raise max_tokens",
        )


def context_length(model: Model) -> int:
    """Return the number of tokens that a language model can attend to in generation."""
    layers = (each.layer if isinstance(each, DividedVocabulary) else each for each in model.walk())
    extra = (layer.extra_positions for layer in layers if isinstance(layer, Embedding))
    return int(model.ends.input_shape[0]) + max(extra, default=0)


class BatchingEngine:
    """Schedules the forward passes of many requests, for any kind of model.

    A completion does not depend on the other requests, unless the device's kernels make it so.

    Args:
        length: The context length in tokens.
        blocks: The limit of a cache that grows, which only a single sequence may exceed; 0 means
            no limit. It is ignored if `passes` has a cache of fixed size.
        on_error: See `Engine`.
    """

    def __init__(
        self,
        passes: DecodingPasses,
        length: int,
        vocabulary: int,
        blocks: int = 0,
        on_error: Callable[[int, Exception], None] | None = None,
    ) -> None:
        self.length = length
        self.vocabulary = vocabulary
        self.pool = BlockPool(passes.fixed_blocks, BLOCK)
        self.windows: WindowPool | None = None
        if passes.window:
            reserve = partial(passes.reserve, is_window=True)
            self.windows = WindowPool(self.pool, passes.window, reserve)
        self.passes = 0
        self.preempted = 0
        self._passes = passes
        self._on_error = on_error
        self._max_blocks = passes.fixed_blocks or blocks or sys.maxsize
        self._max_input = length - passes.reserved_positions
        self._prefilled = 0  # rows since the last decoding pass
        self._numbers = itertools.count()
        self._waiting: deque[_Sequence] = deque()
        self._running: list[_Sequence] = []  # in the order in which they came
        self._flights: deque[_Flight] = deque()

    @property
    def busy(self) -> bool:
        """Return whether any request is waiting or running."""
        return bool(self._waiting or self._running)

    @property
    def capacity(self) -> int:
        """The number of requests that fill all passes in flight."""
        return self._passes.rows * self._passes.depth

    def expect(self, requests: int) -> None:
        """Announce the size of a job before its first request; see `DecodingPasses.expect`."""
        self._passes.expect(requests)

    def check(self, request: Request) -> None:
        """Raise `ConfigError` if the prompt or `max_tokens` is invalid."""
        check_request(request, self.vocabulary, self._max_input)

    def submit(self, request: Request) -> int:
        """Queue a request and return its id.

        Raises:
            ConfigError: The prompt or `max_tokens` is invalid.
        """
        self.check(request)
        tokens = [int(token) for token in (*request.prompt, *request.written)]
        number = next(self._numbers)
        self._waiting.append(_Sequence(number, request, tokens))
        return number

    def cancel(self, number: int) -> None:
        """Cancel a request and free its cache blocks."""
        for sequence in [s for s in self._running if s.number == number]:
            self._release(sequence)
        self._waiting = deque(s for s in self._waiting if s.number != number)

    def run(self) -> Iterator[Finished]:
        """Run until all requests are done, yielding each as it finishes."""
        while self.busy:
            yield from self.step()[1]

    def step(self) -> tuple[list[tuple[int, int]], list[Finished]]:
        """Finish one pass; return the new (request id, token) pairs and the finished requests."""
        while len(self._flights) < self._passes.depth:
            self._admit()
            entries, kind = self._plan()
            if not entries:
                break
            self._flights.append(self._start(entries, kind))
        if not self._flights:
            return [], []
        entries, tokens = self._finish(self._flights.popleft())
        chosen = iter(tokens)
        written: list[tuple[int, int]] = []
        ended: list[Finished] = []
        for entry in entries:
            sequence = entry.sequence
            token = next(chosen) if entry.samples else None
            if not entry.is_current:
                continue
            self._advance(sequence, entry.tokens)
            if token is None:
                continue
            reason = self._end(sequence, token)
            if reason != "stop":
                sequence.tokens.append(token)
                written.append((sequence.number, token))
            if reason is not None:
                self._release(sequence)
                ended.append(Finished(sequence.number, tuple(sequence.written), reason))
        return written, ended

    def _start(self, entries: list[_Entry], kind: _Kind) -> _Flight:
        self.passes += 1
        wait = self._passes.start(self._rows(entries, kind), self._ask(entries))
        for entry in entries:
            entry.sequence.started += entry.tokens
        return _Flight(entries, kind, wait)

    def _finish(self, flight: _Flight) -> tuple[list[_Entry], list[int]]:
        """Wait for a pass; return the entries that have succeeded, and their sampled tokens."""
        try:
            return flight.entries, flight.wait()
        except Exception:
            self._discard_flights()
            if self._on_error is None:
                raise
        # Repeat the pass for one sequence at a time, and drop the sequences that fail.
        remaining, tokens = [], []
        for entry in filter(lambda entry: entry.is_current, flight.entries):
            try:
                tokens += self._start([entry], flight.kind).wait()
            except Exception as error:
                self._fail(entry.sequence, error)
            else:
                remaining.append(entry)
        return remaining, tokens

    def _discard_flights(self) -> None:
        """Discard the passes after a failed one, whose keys and values they may have needed."""
        while self._flights:
            with suppress(Exception):  # the pass is repeated
                self._flights.popleft().wait()
        for sequence in self._running:
            sequence.started = sequence.computed

    def _fail(self, sequence: _Sequence, error: Exception) -> None:
        self.cancel(sequence.number)
        if self._on_error is None:
            raise error
        self._on_error(sequence.number, error)

    def _end(self, sequence: _Sequence, token: int) -> Reason | None:
        """Return why `token` ends a sequence, or None if it does not."""
        if token in sequence.request.stop:
            return "stop"
        return "length" if len(sequence.written) + 1 >= self._limit(sequence.request) else None

    def _limit(self, request: Request) -> int:
        """Return the number of tokens after which a completion ends."""
        return min(request.max_tokens, self._max_input + 1 - len(request.prompt))

    def _admit(self) -> None:
        """Start waiting requests while there are free rows and cache blocks."""
        while self._waiting and self._has_rows():
            sequence = self._waiting[0]
            needed = -(-len(sequence.tokens) // BLOCK)
            can_grow = self.pool.count < self._max_blocks
            if self._running and self.pool.free < needed and not can_grow:
                return
            self._acquire_prefix(sequence)
            self._running.append(sequence)
            if self._awaits_prefix(sequence):
                self._release(sequence)
                return
            self._waiting.popleft()

    def _acquire_prefix(self, sequence: _Sequence) -> None:
        """Give a sequence the blocks of its longest prefix that is cached for all layers."""
        blocks = self.pool.find(sequence.tokens[: self._known(sequence)])
        if self.windows is not None:
            sequence.window = self.windows.find(blocks)
            self._give_back(blocks[len(sequence.window.blocks) :])
            del blocks[len(sequence.window.blocks) :]
        sequence.blocks = blocks
        sequence.computed = sequence.started = len(blocks) * BLOCK

    def _has_rows(self) -> bool:
        """Return whether a further sequence would get a decoding row, or fill a prefill pass."""
        if len(self._running) < self.capacity:
            return True
        pending = sum(sequence.left("prompts") for sequence in self._running)
        return 0 < pending < self._passes.prompt_rows and len(self._running) < 2 * self.capacity

    def _awaits_prefix(self, sequence: _Sequence) -> bool:
        """Return whether a running sequence is about to compute the next block of this prompt."""
        end = sequence.computed + BLOCK
        return end < len(sequence.request.prompt) and any(
            other.computed < end <= len(other.request.prompt)
            and other.tokens[:end] == sequence.tokens[:end]
            for other in self._running
            if other is not sequence
        )

    def _known(self, sequence: _Sequence) -> int:
        """Return how many of a sequence's tokens may be shared through the prefix cache.

        If prefill runs in separate passes, only the prompt may be shared.
        """
        if len(sequence.request.prompt) > self._passes.dynamic_start:
            return 0
        return len(sequence.request.prompt if self._passes.prompt_rows else sequence.tokens)

    def _plan(self) -> tuple[list[_Entry], _Kind]:
        """Choose the tokens of the next pass. Prefill comes first while decoding rows are free."""
        prompt_rows = self._passes.prompt_rows
        if not prompt_rows:
            return self._fill("all"), "all"
        decoding = sum(not sequence.left("prompts") for sequence in self._running)
        kinds: list[_Kind] = ["prompts", "written"]
        if decoding >= self.capacity or self._prefilled >= PREFILL_TOKENS:
            kinds.reverse()
        for kind in kinds:
            if entries := self._fill(kind):
                self._prefilled = self._prefilled + prompt_rows if kind == "prompts" else 0
                break
        return entries, kind

    def _count_rows(self, kind: _Kind) -> int:
        return self._passes.prompt_rows if kind == "prompts" else self._passes.rows

    def _fill(self, kind: _Kind) -> list[_Entry]:
        """Choose the tokens of a forward pass, giving priority to decoding sequences."""
        rows = self._count_rows(kind)
        entries: list[_Entry] = []
        for sequence in sorted(self._running, key=lambda s: len(s.tokens) - s.started > 1):
            if len(entries) == self._passes.rows:
                break
            count = min(rows, sequence.left(kind))
            end = sequence.started + count
            # It may have been preempted earlier in this loop.
            if count and sequence in self._running and self._make_room(sequence, end, entries):
                entries.append(
                    _Entry(sequence, count, sequence.blocks, end == len(sequence.tokens))
                )
                rows -= count
        return entries

    def _make_room(self, sequence: _Sequence, tokens: int, entries: Sequence[_Entry]) -> bool:
        """Allocate KV cache blocks for `tokens` tokens, preempting newer sequences if necessary.

        Returns:
            False if there are not enough blocks, so that the sequence must wait.
        """
        while len(sequence.blocks) * BLOCK < tokens:
            if self._add_block(sequence):
                continue
            if len(self._running) == 1:
                what = f"out of memory for the KV cache of a sequence of {tokens:,} tokens"
                remedy = "shorten the prompt or the completion, or use more ranks with --parallel"
                self._fail(sequence, BackendError(what, remedy=remedy))
                return False
            last = self._running[-1]
            if last is sequence or any(entry.sequence is last for entry in entries):
                return False  # an older sequence will finish, or preempt this one
            self._release(last)
            self._waiting.appendleft(last)
            self.preempted += 1
        return True

    def _add_block(self, sequence: _Sequence) -> bool:
        """Append a block for all layers to a sequence; return False if the cache is full."""
        if not self.pool.free:
            self._grow()
        if (number := self.pool.take()) is None:
            return False
        if self.windows is not None and not self.windows.extend(sequence.window):
            self.pool.give_back(number)
            return False
        sequence.blocks.append(number)
        return True

    def _grow(self) -> None:
        """Enlarge the cache by a quarter, or by less if memory is short."""
        count = self.pool.count
        extra = max(count // 4, FIRST_BLOCKS)
        if len(self._running) > 1 or count < self._max_blocks:
            extra = min(extra, self._max_blocks - count)
        while extra > 0:
            if self._passes.reserve(count + extra):
                self.pool.grow(count + extra)
                return
            self._max_blocks = count
            extra //= 4

    def _release(self, sequence: _Sequence) -> None:
        """Remove a sequence from the running ones, and free its cache blocks.

        A pass in flight may still use them: each stage runs it before any later pass.
        """
        self._running.remove(sequence)
        self._give_back(sequence.blocks)
        if self.windows is not None:
            self.windows.release(sequence.window)
        sequence.blocks = []
        sequence.computed = sequence.started = 0

    def _give_back(self, blocks: list[int]) -> None:
        for number in reversed(blocks):  # so that a prefix is evicted after its continuations
            self.pool.give_back(number)

    def _advance(self, sequence: _Sequence, count: int) -> None:
        """Mark `count` more tokens as cached, and register newly full blocks."""
        before = sequence.computed
        sequence.computed += count
        until = min(sequence.computed, self._known(sequence))
        for index in range(before // BLOCK, until // BLOCK):
            previous = sequence.blocks[index - 1] if index else ROOT
            tokens = sequence.tokens[index * BLOCK : (index + 1) * BLOCK]
            self.pool.learn(sequence.blocks[index], previous, tokens)
            if self.windows is not None:
                self.windows.learn(sequence.window.blocks[index], sequence.blocks[index])
        if self.windows is not None:
            self.windows.slide(sequence.window, sequence.computed)

    def _ask(self, entries: Sequence[_Entry]) -> list[WantedToken]:
        """Return a sampling request for each sequence that needs a new token after this pass."""
        asked = []
        ends = itertools.accumulate(entry.tokens for entry in entries)
        for (sequence, _, _, samples), end in zip(entries, ends, strict=True):
            request = sequence.request
            if samples:
                position = end - 1, request.sampling, len(sequence.written), sequence.tokens
                asked.append(WantedToken(*position, self._limit(request), request.stop))
        return asked

    def _rows(self, entries: Sequence[_Entry], kind: _Kind) -> dict[str, Indices]:
        if self._passes.fixed_blocks:  # a captured graph needs a table of fixed shape
            columns = -(-self.length // BLOCK)
        else:
            columns = max(len(entry.blocks) for entry in entries)
        trash = self._passes.fixed_blocks * BLOCK
        host = empty_rows(columns, trash, self._count_rows(kind), self._passes.rows)
        if self.windows is not None:
            host["window_table"] = np.zeros_like(host["table"])
        if any(len(entry.sequence.tokens) > self._passes.dynamic_start for entry in entries):
            host["lengths"] = np.zeros_like(host["tokens"])
        row = 0
        for owner, (sequence, count, _, _) in enumerate(entries):
            blocks = np.array(sequence.blocks, np.int64)
            host["table"][owner, : len(blocks)] = blocks
            at = np.arange(sequence.started, sequence.started + count)
            here = slice(row, row + count)
            host["tokens"][here] = sequence.tokens[sequence.started : sequence.started + count]
            host["positions"][here] = at
            host["slots"][here] = blocks[at // BLOCK] * BLOCK + at % BLOCK
            host["owner"][here] = owner
            host["visible"][here] = at + 1
            if "window_table" in host:
                host["window_table"][owner, : len(blocks)] = sequence.window.blocks
            if "lengths" in host:
                host["lengths"][here] = np.maximum(at + 1, len(sequence.request.prompt))
            row += count
        return host


class Engine(BatchingEngine):
    """Generates completions for many requests with continuous batching.

    Args:
        model: A causal language model (gpt).
        blocks: Number of KV cache blocks; 0 allocates enough for 16 full-length sequences.
        cache: KV cache format, "float" or "int8".
        make_decoder: Builds the decoder from the block count, the block size and `cache`. None uses
            a local `Decoder`.
        on_error: Called with the number of a request that fails and its error. The other requests
            of the batch continue. If None, `step` raises the error.

    Attributes:
        length: The context length, in tokens.

    Raises:
        ConfigError: The model does not generate tokens, or the cache cannot hold one sequence.
    """

    def __init__(
        self,
        model: Model,
        *,
        blocks: int = 0,
        cache: CacheKind = "float",
        make_decoder: MakeDecoder | None = None,
        on_error: Callable[[int, Exception], None] | None = None,
    ) -> None:
        length = context_length(model)
        columns = -(-length // BLOCK)
        blocks = blocks or 16 * columns
        if blocks < columns:
            raise ConfigError(
                f"a KV cache of {blocks} blocks cannot hold one sequence of {length} tokens",
                where="blocks",
                remedy=f"use at least {columns} blocks",
            )
        passes: DecodingPasses
        if make_decoder is None:
            decoder = Decoder(model, Cache(model, blocks, BLOCK, cache))
            passes = (DevicePasses if model.ops.captures else HostPasses)(decoder, length, blocks)
        else:
            passes = HostPasses(make_decoder(blocks, BLOCK, cache), length, blocks)
        super().__init__(passes, length, int(model.ends.output_shape[-1]), on_error=on_error)


def generate(
    model: Model, requests: Sequence[Request], *, blocks: int = 0, cache: CacheKind = "float"
) -> list[Finished]:
    """Generate a completion for each request and return them in order; see `Engine`."""
    engine = Engine(model, blocks=blocks, cache=cache)
    for request in requests:
        engine.submit(request)
    return sorted(engine.run(), key=lambda finished: finished.number)
