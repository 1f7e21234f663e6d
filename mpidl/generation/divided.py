"""The decoding pass of a model-parallel language model."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.generation.decoder import ROWS, Cache, Decoder, TokenRows
from mpidl.nn import Model
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS
from mpidl.parallel.ranks import Division


class DividedDecoder(Decoder):
    """Runs this rank's pipeline stage of each decoding pass, with a local KV cache."""

    def __init__(self, model: Model, cache: Cache, division: Division) -> None:
        super().__init__(model, cache)
        self.stages = division.stages
        self.selects = self.stages.rank == self.stages.size - 1
        self.chooses = division.tensor.rank == 0  # the others of a stage have the same logits
        self.neighbors = division.neighbors(model.ops)
        self._space = model.ops.workspace()

    def logits(self, rows: TokenRows) -> NDArray[Any]:
        """Run one pass. Collective; all ranks must pass the same rows.

        Only the first rank's return value holds the logits.
        """
        place, last = self.stages.rank, self.stages.size - 1
        count = len(rows.tokens)
        x = rows.tokens if place == 0 else self._take(count, self.model.input_shape, place - 1, 0)
        y = self.pass_layers(x, rows)
        if place < last:
            self.neighbors.send(y, place + 1, ACTIVATIONS, 0)
        elif last and self.chooses:
            self.neighbors.send(y, 0, ACTIVATIONS, 1)
        if place == 0 and last and self.chooses:
            y = self._take(ROWS, self.model.ends.output_shape, last, 1)
        self.neighbors.finish()
        return np.array(self.ops.to_host(y))

    def _take(self, count: int, shape: tuple[int, ...], source: int, number: int) -> Array:
        """Receive `count` rows of activations from another stage."""
        dtype = self.model.parameters.compute_dtype
        buffer = self._space.get(f"{number}", (count, *shape[1:]), dtype)
        return self.neighbors.take(buffer, source, ACTIVATIONS, number)
