"""Applies a model for small fields to a large one, in overlapping tiles."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

from mpidl.backend import Array
from mpidl.nn.layers.skip_path import SkipPath, outer_dtype
from mpidl.nn.model import Model, ModelBackward
from mpidl.nn.specs import Shape


def cut_axis(length: int, size: int, margin: int) -> list[tuple[int, range]]:
    """Return the start of each tile along an axis, and the positions whose outputs it gives."""
    starts = [*range(0, length - size, max(1, size - 2 * margin)), length - size]
    borders = [0, *(start + size - margin for start in starts[:-1]), length]
    return [(start, range(*borders[n : n + 2])) for n, start in enumerate(starts)]


class Tiled:
    """A model that runs on one tile at a time, so that its activations are those of a tile.

    Args:
        space: The spatial shape of whole samples.
        size: The spatial shape of a tile, which the model must accept.
        margins: The points at each inner edge of a tile whose outputs are discarded.
    """

    def __init__(self, model: Model | SkipPath, space: Shape, size: Shape, margins: Shape) -> None:
        self.model = model
        self.output_shape = (*space, model.output_shape[-1])
        self._size = size
        self._axes = list(map(cut_axis, space, size, margins))
        self._space = model.ops.workspace()

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Return the outputs (n, *space, channels), which are valid until the next call."""
        assert not train
        tile = self._space.get("tile", (len(x), *self._size, x.shape[-1]), x.dtype)
        shape = (len(x), *self.output_shape)
        outputs = self._space.get("outputs", shape, outer_dtype(self.model))
        for taken, inner, outer in self.list_tiles():
            tile[...] = x[taken]
            values, backward = self.model.forward(tile)
            outputs[outer] = values[inner]
        return outputs, backward

    def list_tiles(self) -> Iterator[list[tuple[slice, ...]]]:
        """Yield the indices of each tile, and of its kept part in the tile and in the batch."""
        for parts in product(*self._axes):
            taken = (slice(s, s + size) for (s, _), size in zip(parts, self._size, strict=True))
            inner = (slice(kept.start - start, kept.stop - start) for start, kept in parts)
            outer = (slice(kept.start, kept.stop) for _, kept in parts)
            yield [(slice(None), *index) for index in (taken, inner, outer)]
