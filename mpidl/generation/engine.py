"""Continuous batching: sequences join and leave between tokens.

A pass has `ROWS` tokens: one each of the sequences that are being written, and what is left of the
prompts of those that have just come. On a GPU prompts have longer passes of their own
(`mpidl.generation.passes`). Where the cache is full, the sequence that came last gives its
blocks back and is computed again later (Kwon et al., 2023).
"""

from __future__ import annotations

import itertools
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from mpidl.errors import ConfigError
from mpidl.generation.decoder import (
    ROWS,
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

Key = tuple[int, tuple[int, ...]]  # the contents before, and the tokens of this block
ROOT = -1


class BlockPool:
    """Hands out numbers of blocks of `block` tokens, and finds those that hold known tokens.

    A full block is known by its tokens and the contents before it, so by all tokens up to its end.
    Contents have numbers that are never used again, as those of blocks are: what stood behind a
    block that holds something else by now is not found any more. A block is shared by the sequences
    that begin with its tokens, and stays known when nobody uses it, until its memory is needed.

    Args:
        block: Tokens of a block.
    """

    def __init__(self, count: int, block: int) -> None:
        self.count = count
        self.block = block
        self._users = [0] * count
        self._empty = list(range(count - 1, -1, -1))
        self._unused: OrderedDict[int, None] = OrderedDict()  # known, without users; oldest first
        self._known: dict[Key, int] = {}
        self._keys: dict[int, Key] = {}
        self._contents: dict[int, int] = {}  # block -> number of what it holds
        self._numbers = itertools.count()

    @property
    def free(self) -> int:
        """Blocks that can be taken."""
        return len(self._empty) + len(self._unused)

    def take(self) -> int | None:
        """A block with arbitrary contents; None: all are used."""
        if self._empty:
            number = self._empty.pop()
        elif self._unused:
            number, _ = self._unused.popitem(last=False)
        else:
            return None
        self._forget(number)
        self._users[number] = 1
        return number

    def _forget(self, number: int) -> None:
        self._contents.pop(number, None)
        key = self._keys.pop(number, None)
        if key is not None and self._known.get(key) == number:
            del self._known[key]

    def give_back(self, number: int) -> None:
        """One user fewer."""
        self._users[number] -= 1
        if self._users[number]:
            return
        if number in self._keys:
            self._unused[number] = None
        else:
            self._empty.append(number)

    def learn(self, number: int, before: int, tokens: Sequence[int]) -> None:
        """Say what a full block holds.

        Args:
            before: The block before it; ROOT: it is the first.
        """
        key = (ROOT if before == ROOT else self._contents[before]), tuple(tokens)
        known = self._known.get(key)
        if known is not None:
            self._contents[number] = self._contents[known]
        elif number not in self._keys:
            self._contents[number] = next(self._numbers)
            self._known[key] = number
            self._keys[number] = key

    def find(self, tokens: Sequence[int]) -> list[int]:
        """Take the blocks that hold the beginning of a sequence; the caller is one more user.

        At least one token is left to be computed, whose output is needed.
        """
        found: list[int] = []
        before = ROOT
        for start in range(0, len(tokens) - self.block, self.block):
            number = self._known.get((before, tuple(tokens[start : start + self.block])))
            if number is None:
                break
            self._users[number] += 1
            self._unused.pop(number, None)
            found.append(number)
            before = self._contents[number]
        return found


BLOCK = 16  # tokens
MakeDecoder = Callable[[int, int, CacheKind], PassesTokens]
Reason = Literal["length", "stop", "cancelled"]
_Kind = Literal["all", "prompts", "written"]  # of tokens that a pass computes


@dataclass(frozen=True)
class Request:
    """A text to go on with.

    Attributes:
        prompt: Tokens; at least one.
        max_tokens: Tokens to be written, at most; fewer where the context of the model ends.
        stop: Tokens that end the text, which are not part of it.
        written: Tokens that were written before, by another engine: they count as if this one had.
    """

    prompt: Sequence[int]
    max_tokens: int = 100
    sampling: Sampling = field(default_factory=Sampling)
    stop: frozenset[int] = frozenset()
    written: Sequence[int] = ()


@dataclass(frozen=True)
class Finished:
    """A text that has ended.

    Attributes:
        tokens: Those that were written.
        reason: "length": as many as were wanted, or as fit; "stop": a stop token came.
    """

    number: int
    tokens: tuple[int, ...]
    reason: Reason


@dataclass(eq=False)
class _Sequence:
    """A request that is being served.

    Attributes:
        tokens: Prompt and what was written.
        computed: Tokens whose keys and values are in the cache.
        blocks: Where they are.
    """

    number: int
    request: Request
    tokens: list[int]
    computed: int = 0
    blocks: list[int] = field(default_factory=list)

    @property
    def written(self) -> list[int]:
        """Tokens after the prompt."""
        return self.tokens[len(self.request.prompt) :]

    def left(self, kind: _Kind) -> int:
        """Tokens that a pass of this kind may compute."""
        of_prompt = max(len(self.request.prompt) - self.computed, 0)
        if kind == "prompts":
            return of_prompt
        return 0 if kind == "written" and of_prompt else len(self.tokens) - self.computed


def context_length(model: Model) -> int:
    """Return the number of tokens that a language model can attend to in generation."""
    layers = (each.layer if isinstance(each, DividedVocabulary) else each for each in model.walk())
    extra = (layer.extra_positions for layer in layers if isinstance(layer, Embedding))
    return int(model.ends.input_shape[0]) + max(extra, default=0)


class Engine:
    """Generates texts for many requests at once.

    Args:
        model: A causal language model (gpt).
        blocks: Blocks of the cache; 0: for 16 sequences of full length.
        cache: See `Cache`.
        make_decoder: Makes what passes tokens through the model, from the number of blocks, the
            tokens of a block and `cache`; None: `Decoder`, on this rank.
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
        self.length = context_length(model)
        self._on_error = on_error
        columns = -(-self.length // BLOCK)
        blocks = blocks or 16 * columns
        if blocks < columns:
            raise ConfigError(
                f"a cache of {blocks} blocks cannot hold one sequence of {self.length} tokens",
                where="blocks",
                remedy=f"use at least {columns}",
            )
        self.vocabulary = int(model.ends.output_shape[-1])
        self.pool = BlockPool(blocks, BLOCK)
        if make_decoder is None:
            decoder = Decoder(model, Cache(model, blocks, BLOCK, cache))
            on_device = model.ops.captures
            self._passes: DecodingPasses = (
                DevicePasses(decoder, self.length)
                if on_device
                else HostPasses(decoder, self.length)
            )
        else:
            self._passes = HostPasses(make_decoder(blocks, BLOCK, cache), self.length)
        self._last: _Kind = "written"  # of the passes, where there are two
        self._columns = columns
        self._trash = blocks * BLOCK
        self._numbers = itertools.count()
        self._waiting: deque[_Sequence] = deque()
        self._running: list[_Sequence] = []  # in the order in which they came
        self.passes = 0
        self.preempted = 0

    @property
    def busy(self) -> bool:
        """Whether there is something to do."""
        return bool(self._waiting or self._running)

    def submit(self, request: Request) -> int:
        """Add a request; returns its number.

        Raises:
            ConfigError: It can never be served.
        """
        prompt = [int(token) for token in request.prompt]
        tokens = [*prompt, *(int(token) for token in request.written)]
        check_tokens(tokens, self.vocabulary)
        if not 1 <= len(prompt) <= len(tokens) <= self.length:
            raise ConfigError(
                f"the prompt must have 1 to {self.length} tokens (the context length of the "
                f"model), got {len(tokens)}",
                where="prompt",
                remedy="shorten the prompt" if prompt else "give a prompt that is not empty",
            )
        if request.max_tokens <= len(request.written):
            raise ConfigError(
                f"max_tokens must be at least {len(request.written) + 1}, got {request.max_tokens}",
                where="max_tokens",
                remedy="raise max_tokens",
            )
        number = next(self._numbers)
        self._waiting.append(_Sequence(number, request, tokens))
        return number

    def cancel(self, number: int) -> None:
        """Forget a request; its blocks are free again."""
        for sequence in [s for s in self._running if s.number == number]:
            self._release(sequence)
            self._running.remove(sequence)
        self._waiting = deque(s for s in self._waiting if s.number != number)

    def run(self) -> Iterator[Finished]:
        """Work until all requests are served."""
        while self.busy:
            yield from self.step()[1]

    def step(self) -> tuple[list[tuple[int, int]], list[Finished]]:
        """One pass.

        Returns:
            (number of the request, token) for each token that was written, and the requests that
            have ended.
        """
        self._admit()
        planned = self._plan()
        if not planned:
            return [], []
        try:
            tokens = self._run_pass(planned)
        except Exception:
            if self._on_error is None:
                raise
            planned, tokens = self._run_separately(planned, self._on_error)
        chosen = iter(tokens)
        written: list[tuple[int, int]] = []
        ended: list[Finished] = []
        for sequence, count in planned:
            self._advance(sequence, count)
            if sequence.computed < len(sequence.tokens):
                continue
            token = next(chosen)
            reason = self._end(sequence, token)
            if reason != "stop":
                sequence.tokens.append(token)
                written.append((sequence.number, token))
            if reason is not None:
                self._release(sequence)
                self._running.remove(sequence)
                ended.append(Finished(sequence.number, tuple(sequence.written), reason))
        return written, ended

    def _run_pass(self, planned: Sequence[tuple[_Sequence, int]]) -> list[int]:
        """Run one forward pass and return the sampled tokens. No sequence is advanced."""
        self.passes += 1
        return self._passes.run(self._rows(planned), self._ask(planned))

    def _run_separately(
        self, planned: Sequence[tuple[_Sequence, int]], on_error: Callable[[int, Exception], None]
    ) -> tuple[list[tuple[_Sequence, int]], list[int]]:
        """Repeat a failed pass for one sequence at a time, and drop the sequences that fail.

        Returns:
            The remaining entries of `planned`, and their sampled tokens.
        """
        remaining, tokens = [], []
        for entry in planned:
            try:
                tokens += self._run_pass([entry])
            except Exception as error:
                self.cancel(entry[0].number)
                on_error(entry[0].number, error)
            else:
                remaining.append(entry)
        return remaining, tokens

    def _end(self, sequence: _Sequence, token: int) -> Reason | None:
        """Why a sequence ends with this token; None: it goes on."""
        if token in sequence.request.stop:
            return "stop"
        written = len(sequence.written) + 1
        if written >= sequence.request.max_tokens or len(sequence.tokens) >= self.length:
            return "length"
        return None

    def _admit(self) -> None:
        """Let requests in for which there are rows and blocks."""
        while self._waiting and len(self._running) < ROWS:
            sequence = self._waiting[0]
            needed = -(-len(sequence.tokens) // BLOCK)
            if self._running and self.pool.free < needed:
                return
            self._waiting.popleft()
            sequence.blocks = self.pool.find(sequence.tokens[: self._known(sequence)])
            sequence.computed = len(sequence.blocks) * BLOCK
            self._running.append(sequence)

    def _known(self, sequence: _Sequence) -> int:
        """Tokens that other sequences may share: where passes differ, those of the prompt."""
        return len(sequence.request.prompt if self._passes.prompt_rows else sequence.tokens)

    def _plan(self) -> list[tuple[_Sequence, int]]:
        """Which sequences get how many rows; prompts and written tokens take turns on a GPU."""
        if not self._passes.prompt_rows:
            return self._fill("all", ROWS)
        kinds: tuple[_Kind, _Kind] = ("prompts", "written")
        for kind in kinds if self._last == "written" else kinds[::-1]:
            planned = self._fill(kind, self._passes.prompt_rows if kind == "prompts" else ROWS)
            if planned:
                self._last = kind
                return planned
        return []

    def _fill(self, kind: _Kind, rows: int) -> list[tuple[_Sequence, int]]:
        """Those that are being written come first."""
        order = sorted(self._running, key=lambda s: len(s.tokens) - s.computed > 1)
        planned: list[tuple[_Sequence, int]] = []
        for sequence in order:
            if sequence not in self._running:  # it has given its blocks to another one
                continue
            count = min(rows, sequence.left(kind))
            if count and self._make_room(sequence, sequence.computed + count, planned):
                planned.append((sequence, count))
                rows -= count
        return planned

    def _make_room(
        self, sequence: _Sequence, tokens: int, planned: Sequence[tuple[_Sequence, int]]
    ) -> bool:
        """Blocks for the first `tokens` of a sequence; False: it has to wait for others."""
        busy = {id(other) for other, _ in planned}
        while len(sequence.blocks) * BLOCK < tokens:
            number = self.pool.take()
            if number is not None:
                sequence.blocks.append(number)
                continue
            last = self._running[-1]
            if last is sequence or id(last) in busy:
                return False  # an earlier one goes on, or takes the blocks of this one
            self._preempt(last)
        return True

    def _preempt(self, sequence: _Sequence) -> None:
        self._release(sequence)
        self._running.remove(sequence)
        self._waiting.appendleft(sequence)
        self.preempted += 1

    def _release(self, sequence: _Sequence) -> None:
        for number in sequence.blocks:
            self.pool.give_back(number)
        sequence.blocks, sequence.computed = [], 0

    def _advance(self, sequence: _Sequence, count: int) -> None:
        """Note that rows are in the cache; full blocks can be found from now on."""
        before = sequence.computed
        sequence.computed += count
        until = min(sequence.computed, self._known(sequence))
        for index in range(before // BLOCK, until // BLOCK):
            previous = sequence.blocks[index - 1] if index else ROOT
            tokens = sequence.tokens[index * BLOCK : (index + 1) * BLOCK]
            self.pool.learn(sequence.blocks[index], previous, tokens)

    def _ask(self, planned: Sequence[tuple[_Sequence, int]]) -> list[WantedToken]:
        """For the next token of each sequence that is computed to its end."""
        ends = itertools.accumulate(count for _, count in planned)
        return [
            WantedToken(end - 1, sequence.request.sampling, len(sequence.written), sequence.tokens)
            for (sequence, count), end in zip(planned, ends, strict=True)
            if sequence.computed + count == len(sequence.tokens)
        ]

    def _rows(self, planned: Sequence[tuple[_Sequence, int]]) -> dict[str, Indices]:
        count = self._passes.prompt_rows if self._last == "prompts" else ROWS
        host = empty_rows(self._columns, self._trash, count)
        row = 0
        for owner, (sequence, count) in enumerate(planned):
            blocks = np.array(sequence.blocks, np.int64)
            host["table"][owner, : len(blocks)] = blocks
            at = np.arange(sequence.computed, sequence.computed + count)
            here = slice(row, row + count)
            host["tokens"][here] = sequence.tokens[sequence.computed : sequence.computed + count]
            host["positions"][here] = at
            host["slots"][here] = blocks[at // BLOCK] * BLOCK + at % BLOCK
            host["owner"][here] = owner
            host["visible"][here] = at + 1
            row += count
        return host


def generate(
    model: Model, requests: Sequence[Request], *, blocks: int = 0, cache: CacheKind = "float"
) -> list[Finished]:
    """Texts for some requests, in their order.

    Args:
        model: See `Engine`.
        blocks: See `Engine`.
        cache: See `Engine`.
    """
    engine = Engine(model, blocks=blocks, cache=cache)
    for request in requests:
        engine.submit(request)
    return sorted(engine.run(), key=lambda finished: finished.number)
