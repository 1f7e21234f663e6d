"""Runs the decoder's forward passes and samples the next tokens, on the host or on the GPU.

`HostPasses` copies the logits to the host. `DevicePasses` samples on the GPU, with long prefill
passes and short decode passes that are replayed as a CUDA graph. Prefill and decode passes have
different matmul shapes and therefore different rounding errors. To keep results independent of
batching, the choice between them depends only on a token's position in its own sequence.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array, Ops
from mpidl.generation.decoder import (
    ROWS,
    Decoder,
    Indices,
    PassesTokens,
    SpanRows,
    TokenRows,
    after_attention,
    find_spans,
    rows_on,
)
from mpidl.generation.sampling import Sampling, non_finite_logits

LONG = 512  # maximum rows of a prefill pass
HOW = 5  # sampling parameters per row
Host = Mapping[str, Indices]


class WantedToken(NamedTuple):
    """A request to sample one token.

    Attributes:
        row: The row whose logits are sampled.
        number: Number of tokens already generated for the sequence.
        previous: The prompt and the tokens generated so far.
        limit: The number of tokens after which the completion ends.
        stop: The tokens that end it.
    """

    row: int
    sampling: Sampling
    number: int
    previous: Sequence[int] = ()
    limit: int = 0
    stop: frozenset[int] = frozenset()


class DecodingPasses(ABC):
    """The interface through which `BatchingEngine` runs forward passes and samples tokens.

    Attributes:
        rows: Rows of a decoding pass, and the maximum number of sequences in any pass.
        prompt_rows: Rows of a prefill pass; 0 if prefill and decode share their passes.
        depth: The number of passes that may be in flight.
        fixed_blocks: The size of the KV cache; 0 if it grows with `reserve`.
        reserved_positions: 1 if the last token of a completion must fit into the context too.
        window: The number of keys that sliding-window layers need; 0 if all layers keep all keys.
            The rows of a pass then include "window_table", the block table of these layers.
        dynamic_start: The length beyond which the keys of a prompt depend on its length. The rows
            of a pass with a longer sequence include "lengths"; see `scaling_by_length`.
    """

    rows = ROWS
    prompt_rows = 0
    depth = 1
    fixed_blocks = 0
    reserved_positions = 0
    window = 0
    dynamic_start = sys.maxsize

    @abstractmethod
    def start(self, rows: Host, asked: Sequence[WantedToken]) -> Callable[[], list[int]]:
        """Start a pass; return a function that returns its sampled tokens or raises its error.

        Args:
            rows: The fields of `TokenRows` as host arrays, by name.
            asked: The tokens to sample; at most one for each sequence.
        """

    def expect(self, requests: int) -> None:
        """Prepare for a job that has only this number of requests, on all ranks together."""

    def reserve(self, blocks: int, *, is_window: bool = False) -> bool:
        """Enlarge the KV cache to `blocks` blocks; return False if there is no memory for that.

        Args:
            is_window: Enlarge the cache of the sliding-window layers instead.
        """
        return False


class HostPasses(DecodingPasses):
    """Copies the logits to the host and samples there; `length` is the context length."""

    def __init__(self, decoder: PassesTokens, length: int, blocks: int) -> None:
        self.prompt_rows = _rows_of_prompts(length) if decoder.ops.captures else 0
        self.fixed_blocks = blocks
        self._decoder = decoder

    def start(self, rows: Host, asked: Sequence[WantedToken]) -> Callable[[], list[int]]:
        return partial(self.run, rows, asked)

    def run(self, rows: Host, asked: Sequence[WantedToken]) -> list[int]:
        places = [wanted.row for wanted in asked]
        if len(rows["tokens"]) > ROWS:
            rows = {**rows, "wanted": np.array([*places, *[0] * (ROWS - len(places))], np.int64)}
            places = [*range(len(asked))]
        logits = self._decoder.logits(rows_on(self._decoder.ops, rows))
        return [
            wanted.sampling.choose(logits[place], wanted.number, wanted.previous)
            for place, wanted in zip(places, asked, strict=True)
        ]


def _rows_of_prompts(length: int) -> int:
    return max(min(LONG, -(-length // ROWS) * ROWS), 2 * ROWS)


@dataclass
class _PassBuffers:
    """The device buffers of decoding passes that have a given number of tokens (rows).

    Attributes:
        numbers: One array that holds all inputs, so that a single copy uploads them.
        rows: Views of `numbers`.
        wanted: (ROWS,) int64, the rows to sample from.
        how: (ROWS, HOW) int64: seed, token index, temperature, top_k and top_p, with the floats
            stored as float64 bits. A top_p of 0 marks an unused entry.
        tokens: (ROWS,) int64, the sampled tokens.
        launch: Replays the captured graph; None before capture.
        allocations: The backend's allocation count at capture time.
        logits: (ROWS, vocabulary), the output buffer of the pass.
    """

    numbers: Array
    rows: TokenRows
    wanted: Array
    how: Array
    tokens: Array
    launch: Callable[[], None] | None = None
    allocations: int = -1
    logits: Any = None

    @classmethod
    def make(cls, ops: Ops, rows: Host) -> _PassBuffers:
        parts = {name: array.shape for name, array in rows.items()}
        parts |= {"wanted": (ROWS,), "how": (ROWS, HOW)}
        ends = np.cumsum([int(np.prod(shape)) for shape in parts.values()])
        numbers = ops.xp.zeros(int(ends[-1]), np.int64)
        views = {
            name: numbers[end - int(np.prod(shape)) : end].reshape(shape)
            for (name, shape), end in zip(parts.items(), ends.tolist(), strict=True)
        }
        wanted, how = views.pop("wanted"), views.pop("how")
        return cls(numbers, TokenRows(**views), wanted, how, ops.xp.zeros(ROWS, np.int64))


class DevicePasses(DecodingPasses):
    """Runs passes and samples on a single GPU; `length` is the context length."""

    def __init__(self, decoder: Decoder, length: int, blocks: int) -> None:
        self.fixed_blocks = blocks
        self.prompt_rows = _rows_of_prompts(length)
        self._decoder = decoder
        self._shapes: dict[int, _PassBuffers] = {}
        self._last = after_attention(decoder.model)  # from here on only the wanted rows matter

    def start(self, rows: Host, asked: Sequence[WantedToken]) -> Callable[[], list[int]]:
        return partial(self.run, rows, asked)

    def run(self, rows: Host, asked: Sequence[WantedToken]) -> list[int]:
        ops, count = self._decoder.ops, len(rows["tokens"])
        shape = self._shapes.get(count)
        if shape is None:
            shape = self._shapes[count] = _PassBuffers.make(ops, rows)
        parts = [*rows.values(), *_describe(asked)]
        shape.numbers[...] = ops.to_device(np.concatenate([part.reshape(-1) for part in parts]))
        if count > ROWS:
            self._decoder.model.parameters.refresh()  # each text begins with such a pass
            self._pass(shape, SpanRows(**vars(shape.rows), spans=find_spans(rows)))
        elif shape.launch is None or shape.allocations != ops.allocations:
            shape.launch = ops.capture(lambda: self._pass(shape, shape.rows))
            shape.allocations = ops.allocations
        else:
            shape.launch()
        drawn: NDArray[Any] = ops.to_host(shape.tokens)
        tokens = [int(token) for token in drawn[: len(asked)]]
        if min(tokens, default=0) < 0:
            raise non_finite_logits()
        for index, wanted in enumerate(asked):
            if wanted.sampling.repetition_penalty != 1:  # the kernel does not see earlier tokens
                logits = np.asarray(ops.to_host(shape.logits[index]))
                tokens[index] = wanted.sampling.choose(logits, wanted.number, wanted.previous)
        return tokens

    def _pass(self, shape: _PassBuffers, rows: TokenRows) -> None:
        decoder, x = self._decoder, rows.tokens
        for index, layer in enumerate(decoder.model.layers):
            if index == self._last:
                x = x[shape.wanted]
            x = decoder.step(layer, x, rows)
        shape.logits = x
        decoder.ops.launch("draw_tokens", x, shape.how, shape.tokens, *x.shape)


def _describe(asked: Sequence[WantedToken]) -> tuple[Indices, Indices]:
    """Pack the row indices and sampling parameters for the sampling kernel."""
    wanted, how = np.zeros(ROWS, np.int64), np.zeros((ROWS, HOW), np.int64)
    for index, request in enumerate(asked):
        sampling = request.sampling
        wanted[index] = request.row
        how[index, [1, 3]] = request.number, sampling.top_k
        how[index, 0] = np.uint64(sampling.seed).view(np.int64)
        how[index, [2, 4]] = np.array([sampling.temperature, sampling.top_p]).view(np.int64)
    return wanted, how
