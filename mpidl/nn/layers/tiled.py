"""Applies a model for small fields to a large one, in overlapping tiles."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import product

import numpy as np

from mpidl.backend import Array
from mpidl.errors import ConfigError
from mpidl.nn.layers.skip_path import SkipPath, outer_dtype
from mpidl.nn.model import Model, ModelBackward
from mpidl.nn.specs import Shape

NEGLIGIBLE = 1e-5  # a change of an output, relative to the largest one
TileMap = Callable[[Callable[[Array], Array], Iterator[Array]], Iterator[Array]]


def cut_axis(length: int, size: int, margin: int) -> list[tuple[int, range]]:
    """Return the start of each tile along an axis, and the positions whose outputs it gives."""
    starts = [*range(0, length - size, max(1, size - 2 * margin)), length - size]
    borders = [0, *(start + size - margin for start in starts[:-1]), length]
    return [(start, range(*borders[n : n + 2])) for n, start in enumerate(starts)]


def measure_margins(model: Model | SkipPath, space: Shape, size: Shape) -> Shape:
    """Return margins that cover the model's receptive field, and at least an eighth of a tile.

    Raises:
        ConfigError: Such a margin would leave nothing of a tile.
    """
    margins = [length // 8 for length in size]
    for axis, length in enumerate(size):
        if length == space[axis]:
            continue
        # A tile begins at the border of a pooling window, so the reach is measured from one.
        reach = _measure_reach(model, size, axis, _find_factor(length, length // 2))
        if 2 * reach >= length:
            tile = f"{','.join(map(str, size))}:{min(size) // 8}"
            raise ConfigError(
                f"an output depends on inputs that are {reach} or more points away, so tiles of "
                f"{list(size)} cannot give the result of a whole sample",
                setting="data.tile_margin",
                remedy="choose larger tiles; to accept the difference, set data.tile_margin = "
                f"{min(size) // 8}, or predict with --tile {tile}",
            )
        # Pooling gives equal results only if the tiles begin at multiples of its factor, which
        # exceeds the reach of a single point by at most 1.
        step = length - 2 * max(reach, margins[axis])
        factor = _find_factor(length, min(_measure_reach(model, size, axis, 1) + 1, step))
        margins[axis] = (length - step // factor * factor) // 2
    return tuple(margins)


def _find_factor(length: int, limit: int) -> int:
    """Return the largest power of two up to `limit` that divides `length`."""
    return math.gcd(length, 1 << max(0, limit.bit_length() - 1))


def _measure_reach(model: Model | SkipPath, size: Shape, axis: int, width: int) -> int:
    """Return how far a change of `width` points at either end of an axis spreads beyond them."""
    network = model.model if isinstance(model, SkipPath) else model
    random = np.random.default_rng(0)
    shape = (1, *size, network.input_shape[-1])

    def predict(x: np.ndarray) -> np.ndarray:
        x = (x > 0).astype(np.int64) if network.takes_ids else x.astype(outer_dtype(model))
        outputs = model.ops.to_host(model.forward(model.ops.to_device(x))[0])
        return np.moveaxis(outputs.astype(np.float64), 1 + axis, 0).reshape(size[axis], -1)

    inputs = random.normal(size=shape)
    before = predict(inputs)
    reach = 0
    for direction in (1, -1):
        changed = inputs.copy()
        np.moveaxis(changed, 1 + axis, 0)[::direction][:width] *= -8
        change = np.abs(predict(changed) - before).max(axis=1)[::direction]
        places = np.flatnonzero(change > NEGLIGIBLE * change.max())
        reach = max(reach, int(places.max(initial=0)) + 1 - width)
    return reach


class Tiled:
    """A model that runs on one tile at a time, so that its activations are those of a tile.

    Args:
        space: The spatial shape of whole samples.
        size: The spatial shape of a tile, which the model must accept.
        margins: The points at each inner edge of a tile whose outputs are discarded; None to
            measure them before the first pass.

    Attributes:
        map_tiles: Takes `forward_tile` and the inputs of all tiles, and yields their outputs in
            order. A batch job replaces it to divide the tiles among ranks.
    """

    def __init__(
        self, model: Model | SkipPath, space: Shape, size: Shape, margins: Shape | None
    ) -> None:
        self.model = model
        self.output_shape = (*space, model.output_shape[-1])
        self.map_tiles: TileMap = map
        self._size = size
        self._margins = margins
        self._space = model.ops.workspace()

    @cached_property
    def margins(self) -> Shape:
        """The margin along each axis."""
        return self._margins or measure_margins(self.model, self.output_shape[:-1], self._size)

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Return the outputs (n, *space, channels), which are valid until the next call."""
        assert not train
        shape = (len(x), *self.output_shape)
        outputs = self._space.get("outputs", shape, outer_dtype(self.model))
        results = self.map_tiles(self.forward_tile, (x[taken] for taken, *_ in self.list_tiles()))
        for (_, inner, outer), values in zip(self.list_tiles(), results, strict=False):
            outputs[outer] = values[inner]
        return outputs, self._backward

    def forward_tile(self, x: Array) -> Array:
        """Return the outputs of one tile, which are valid until the next call."""
        tile = self._space.get("tile", x.shape, x.dtype)
        tile[...] = x
        values, self._backward = self.model.forward(tile)
        return values

    def list_tiles(self) -> Iterator[list[tuple[slice, ...]]]:
        """Yield the indices of each tile, and of its kept part in the tile and in the batch."""
        for parts in product(*map(cut_axis, self.output_shape[:-1], self._size, self.margins)):
            taken = (slice(s, s + size) for (s, _), size in zip(parts, self._size, strict=True))
            inner = (slice(kept.start - start, kept.stop - start) for start, kept in parts)
            outer = (slice(kept.start, kept.stop) for _, kept in parts)
            yield [(slice(None), *index) for index in (taken, inner, outer)]
