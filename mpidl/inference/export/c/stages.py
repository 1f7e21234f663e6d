"""Writes the stages of a point's graph as the body of `run_layers`, for grid.c.in.

The C file always has three axes. It sweeps along the first, and divides the others into tiles. A
model on a line has only the last axis, and a model on a plane has the first and the last.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

import numpy as np

from mpidl.inference.chain.graph import NotDenseError
from mpidl.inference.export.c.layout import ResultSlot
from mpidl.inference.export.c.local import AxisWindow, Keep, PointGraph, Stencil
from mpidl.inference.export.c.network import TILE_ROWS, NetworkCode, format_list

T = TypeVar("T")
C_AXES = {1: (2,), 2: (0, 2), 3: (0, 1, 2)}
C_MODES = {"": "NONE", "circular": "NONE", "zeros": "ZEROS"}
C_MODES |= {"reflect": "REFLECT", "replicate": "REPLICATE"}
MIN_TILE = 128  # points along an axis, if the stack allows them
TILE_HALOS = 32  # a tile that is this many halos wide repeats about 3 % of its neighbors' work


class StagedCode(NetworkCode):
    """The C code of a local model.

    Attributes:
        halo: The width of the halo along each axis of the model.
        margins: (stages, 3) by how many points each stage exceeds a tile.
    """

    def __init__(self, graph: PointGraph, dtype: np.dtype[np.generic], is_loadable: bool) -> None:
        self.graph = graph
        self.halo = graph.measure_halo(graph.outputs)
        stencils = graph.stencils
        self.margins = np.zeros((1 + max((each.stage for each in stencils), default=0), 3), int)
        for stencil in reversed(stencils):
            margin = self.margins[stencil.source.stage]
            np.maximum(margin, self.margins[stencil.stage] + self._reach(stencil), out=margin)
        # A ring holds the planes from the newest of its stage to the oldest that is still read.
        self._planes: dict[Keep, int] = {}
        for stencil in sorted(stencils, key=lambda each: each.source.stage):
            lag = self.margins[stencil.source.stage] - self.margins[stencil.stage]
            planes = int(1 + lag[0] + self._reach(stencil)[0])
            self._planes[stencil.source] = max(planes, self._planes.get(stencil.source, 0))
        self._unwritten = set(self._planes)
        super().__init__(graph, dtype, is_loadable)
        self.saved = 0
        self.forward = [line for line in self.forward if not line.startswith(("SAVE_", "KEEP("))]
        self.parts |= {"rings"} if stencils else set()
        for axis, overhang in enumerate(graph.overhang):
            if self._has_walls(axis) and (overhang or "" in graph.list_modes(axis)):
                self.parts.add("reads_beyond_walls")

    def _spread(self, values: Iterable[T], default: T) -> list[T]:
        """Return a value for each of the three axes of the C file."""
        given = dict(zip(C_AXES[len(self.halo)], values, strict=True))
        return [given.get(axis, default) for axis in range(3)]

    def _has_walls(self, axis: int) -> bool:
        return bool(self.graph.list_modes(axis) - {"", "circular"})

    def _reach(self, stencil: Stencil) -> list[int]:
        """Return how far a stencil reads. From beyond a wall, a mirrored point is further away."""
        pairs = zip(stencil.windows, self.graph.overhang.tolist(), strict=True)
        mirrors = "reflect", "replicate"
        return self._spread((w.reach + 2 * over * (w.mode in mirrors) for w, over in pairs), 0)

    def _write_step(self, slot: ResultSlot) -> list[str]:
        operation = slot.operation
        if isinstance(operation, Keep):
            ring = f"rings + {list(self._planes).index(operation)}"
            self.forward.append(f"keep({ring}, at, w[0] + {self._at(slot.operands[0])});")
            self._unwritten.remove(operation)
            if all(other.stage != operation.stage for other in self._unwritten):
                self.forward.append(f"break; case {operation.stage + 1}:")
        elif isinstance(operation, Stencil):
            ring = f"rings + {list(self._planes).index(operation.source)}"
            arguments = f"{ring}, at, w[0] + {slot.start}"
            if operation.matmul is None:
                self.forward.append(f"recall({arguments});")
                return []
            layer = self._define_layer(slot, operation.matmul)
            windows = self._spread(operation.windows, AxisWindow())
            members = format_list(format_list([*w[:3], C_MODES[w.mode]]) for w in windows)
            self.definitions.append(f"static const window {layer}_windows[3] = {members};")
            self.forward.append(f"convolve(&{layer}, {layer}_windows, {arguments});")
            self.parts.add("convolve")
        else:
            super()._write_step(slot)
        return []

    def _measure_rings(self, tile: list[int]) -> list[int]:
        """Return the number of values in each ring buffer."""
        return [
            planes * keep.channels * int(np.prod((tile + 2 * self.margins[keep.stage])[1:]))
            for keep, planes in self._planes.items()
        ]

    def plan_tiles(self, max_bytes: int) -> tuple[dict[str, object], int]:
        """Return the placeholders of grid.c.in, and the size of the ring buffers in bytes.

        Raises:
            NotDenseError: The smallest tile needs more than `max_bytes`.
        """
        wanted = max(MIN_TILE, TILE_HALOS * int(self.halo.max()))
        for side in range(wanted + -wanted % TILE_ROWS, 0, -TILE_ROWS):
            tile = [0, side if len(self.halo) == 3 else 1, side]
            sizes = self._measure_rings(tile)
            if (size := sum(sizes) * self._dtype.itemsize) <= max_bytes:
                return self.describe_geometry(tile), size
        raise NotDenseError(f"its hidden fields need {size >> 10:,} KiB of stack, over the limit")

    def describe_geometry(self, tile: list[int]) -> dict[str, object]:
        """Return the placeholders of grid.c.in for tiles of this size."""
        graph, axes = self.graph, range(len(self.halo))
        starts = np.cumsum([0, *self._measure_rings(tile)])
        rings = (
            [keep.stage, start, keep.channels, planes, C_MODES[keep.mode]]
            for (keep, planes), start in zip(self._planes.items(), starts, strict=False)
        )
        by_axis: dict[str, Iterable[object]] = {
            "halo": self.halo,
            "trim": graph.trim,
            "overhang": graph.overhang,
            "is_periodic": [int("circular" in graph.list_modes(axis)) for axis in axes],
            "has_walls": [int(self._has_walls(axis)) for axis in axes],
        }
        kernels = (np.prod([window.size for window in each.windows]) for each in graph.stencils)
        return {name: format_list(self._spread(each, 0)) for name, each in by_axis.items()} | {
            "c_axes": format_list(C_AXES[len(axes)]),
            "stages": len(self.margins),
            "margins": format_list(map(format_list, self.margins)),
            "tile_y": tile[1],
            "tile_x": tile[2],
            "rings": ",\n    ".join(map(format_list, rings)),
            "ring_values": max(1, starts[-1]),
            "taps": max(kernels, default=1),
        }
