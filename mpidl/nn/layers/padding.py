"""Circular and reflected padding of convolutions, as copies of slices into a larger array."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from mpidl.backend import Array, Ops, Workspace
from mpidl.errors import ConfigError
from mpidl.nn.specs import Shape

PAD_MODES = "zeros", "circular", "reflect"
SAME = "same", "zero", "zeros", "constant"  # the strings that `pad` accepts


def check_pad_name(name: str, widths: Shape, where: str) -> None:
    """Reject a string for `pad` that does not mean "same", unless the kernel needs no padding."""
    if name.lower() in SAME or not any(widths):
        return
    raise ConfigError(
        f'pad must be "same" or a width, got {name!r}',
        where=where,
        option="pad_mode",
        remedy='choose the boundary with pad_mode="circular" or "reflect", or no padding with '
        f'pad=0. For weights that were trained with pad={name!r}, write pad="same": they were '
        "trained with zeros",
    )


def read_pad_modes(mode: str | Sequence[str], axes: int, where: str) -> tuple[str, ...]:
    """Return the padding mode of each axis."""
    modes = tuple(mode) if isinstance(mode, list | tuple) else (str(mode),) * axes
    if len(modes) != axes or any(name not in PAD_MODES for name in modes):
        raise ConfigError(
            f"pad_mode must be one of {PAD_MODES}, or a tuple of {axes} of them; got {mode!r}",
            where=where,
            option="pad_mode",
            remedy='write "circular" for a periodic axis, and "reflect" for a mirrored one',
        )
    return modes


class GhostCells(NamedTuple):
    """The padding that is copied from the interior of a field.

    Attributes:
        widths: Cells on each side of each spatial axis; 0 if the kernels pad that axis with zeros.
    """

    widths: Shape
    modes: tuple[str, ...]

    @property
    def min_size(self) -> Shape:
        """The smallest field that can be padded. A reflection does not repeat the edge."""
        pairs = zip(self.widths, self.modes, strict=True)
        return tuple(width + (mode == "reflect") for width, mode in pairs)

    def pad(self, x: Array, ops: Ops, workspace: Workspace) -> Array:
        """Return a padded copy of x (n, *size, channels)."""
        size = (n + 2 * width for n, width in zip(x.shape[1:-1], self.widths, strict=True))
        padded = workspace.get("padded", (len(x), *size, x.shape[-1]), x.dtype)
        ops.assign(self._interior(padded), x)
        # Each axis also copies the ghost cells of the axes before it, which fills the corners.
        for ghosts, sources in self._pair_slices(padded):
            ops.assign(ghosts, sources)
        return padded

    def fold(self, dpadded: Array, dx: Array, ops: Ops) -> None:
        """Write the input gradient of `pad` to `dx`. Overwrites `dpadded`."""
        for ghosts, sources in self._pair_slices(dpadded):
            ops.add(sources, ghosts, sources, relu=False)
        ops.assign(dx, self._interior(dpadded))

    def _interior(self, padded: Array) -> Array:
        return padded[(slice(None), *(slice(width, -width or None) for width in self.widths))]

    def _pair_slices(self, padded: Array) -> Iterator[tuple[Array, Array]]:
        """Yield views of ghost cells, each with the cells that they repeat."""
        shape = padded.shape
        for axis, (width, mode) in enumerate(zip(self.widths, self.modes, strict=True), 1):
            if not width:
                continue
            rows = padded.reshape(
                math.prod(shape[:axis]), shape[axis], math.prod(shape[axis + 1 :])
            )
            end = shape[axis] - width
            if mode == "circular":
                yield rows[:, :width], rows[:, end - width : end]
                yield rows[:, end:], rows[:, width : 2 * width]
            else:
                for distance in range(1, width + 1):
                    yield rows[:, width - distance], rows[:, width + distance]
                    yield rows[:, end - 1 + distance], rows[:, end - 1 - distance]
