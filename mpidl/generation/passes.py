"""How an engine gets the next tokens of its texts: passes of a decoder, and the choice of tokens.

`HostPasses` brings the logits to the host, where tokens are chosen. On a GPU `DevicePasses` draws
them there: only they come to the host. The tokens of a prompt go through long passes then, and
those that are written through short ones, each in one captured graph. Passes of two shapes round
differently, so which of them computes a token depends on its place in its own text alone.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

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

LONG = 512  # rows of a pass over prompts
HOW = 5  # numbers that say how a token is drawn
Host = Mapping[str, Indices]


class WantedToken(NamedTuple):
    """A token that is wanted.

    Attributes:
        row: Row of the pass from whose output it is chosen.
        number: How many tokens of its text have been drawn before.
        previous: The prompt and the tokens generated so far.
    """

    row: int
    sampling: Sampling
    number: int
    previous: Sequence[int] = ()


class DecodingPasses(Protocol):
    """What an engine works with.

    Attributes:
        prompt_rows: Rows of a pass over prompts alone; 0: all passes have `ROWS` rows, of both.
    """

    prompt_rows: int

    def run(self, rows: Host, asked: Sequence[WantedToken]) -> list[int]:
        """One pass; returns the tokens that are asked for.

        Args:
            rows: See `mpidl.generation.decoder.TokenRows`, on the host.
            asked: At most `ROWS`.
        """


class HostPasses:
    """Passes whose logits come to the host.

    Args:
        decoder: Perhaps of layers that several ranks have.
        length: Tokens of the longest text.
    """

    def __init__(self, decoder: PassesTokens, length: int) -> None:
        self.prompt_rows = _rows_of_prompts(length) if decoder.ops.captures else 0
        self._decoder = decoder

    def run(self, rows: Host, asked: Sequence[WantedToken]) -> list[int]:
        """See `DecodingPasses.run`."""
        places = [one.row for one in asked]
        if len(rows["tokens"]) > ROWS:
            rows = {**rows, "wanted": np.array([*places, *[0] * (ROWS - len(places))], np.int64)}
            places = [*range(len(asked))]
        logits = self._decoder.logits(rows_on(self._decoder.ops, rows))
        return [
            one.sampling.choose(logits[place], one.number, one.previous)
            for place, one in zip(places, asked, strict=True)
        ]


def _rows_of_prompts(length: int) -> int:
    return max(min(LONG, -(-length // ROWS) * ROWS), 2 * ROWS)


@dataclass
class _Shape:
    """The memory of passes with so many rows: one array of numbers, with views of its parts.

    Attributes:
        numbers: All that comes from the host.
        rows: Views of it.
        wanted: (ROWS,) int64, the rows from which tokens are drawn.
        how: (ROWS, HOW) int64: seed, number of the token in its text, temperature, top_k, top_p;
            temperature and top_p as the bits of a float64. top_p 0: no token is wanted.
        tokens: (ROWS,) int64, what was drawn.
        launch: Does the pass again; None: it has to be captured.
        allocations: Number of allocations of the backend when it was captured.
        logits: (ROWS, vocabulary), the buffer that the pass writes its logits to.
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
    def make(cls, ops: Ops, rows: Host) -> _Shape:
        """Memory for rows of these shapes."""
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


class DevicePasses:
    """Passes on a GPU.

    Args:
        decoder: Decoder of all layers, on this rank.
        length: Tokens of the longest text.
    """

    def __init__(self, decoder: Decoder, length: int) -> None:
        self.prompt_rows = _rows_of_prompts(length)
        self._decoder = decoder
        self._shapes: dict[int, _Shape] = {}
        self._last = after_attention(decoder.model)  # from here on only the wanted rows matter

    def run(self, rows: Host, asked: Sequence[WantedToken]) -> list[int]:
        """See `DecodingPasses.run`."""
        ops, count = self._decoder.ops, len(rows["tokens"])
        shape = self._shapes.get(count)
        if shape is None:
            shape = self._shapes[count] = _Shape.make(ops, rows)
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

    def _pass(self, shape: _Shape, rows: TokenRows) -> None:
        decoder, x = self._decoder, rows.tokens
        for index, layer in enumerate(decoder.model.layers):
            if index == self._last:
                x = x[shape.wanted]
            x = decoder.step(layer, x, rows)
        shape.logits = x
        decoder.ops.launch("draw_tokens", x, shape.how, shape.tokens, *x.shape)


def _describe(asked: Sequence[WantedToken]) -> tuple[Indices, Indices]:
    """Which rows tokens are drawn from, and how."""
    wanted, how = np.zeros(ROWS, np.int64), np.zeros((ROWS, HOW), np.int64)
    for index, one in enumerate(asked):
        way = one.sampling
        wanted[index] = one.row
        how[index, [1, 3]] = one.number, way.top_k
        how[index, 0] = np.uint64(way.seed).view(np.int64)
        how[index, [2, 4]] = np.array([way.temperature, way.top_p]).view(np.int64)
    return wanted, how
