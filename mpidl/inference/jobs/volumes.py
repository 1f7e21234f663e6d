"""The work of a batch job with tiles, whose samples may exceed memory and differ in size."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from itertools import product, repeat
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from mpidl.assembly.evaluate import preserving_key
from mpidl.backend import Array
from mpidl.comm import phases
from mpidl.data.schema.field import Shape
from mpidl.data.volumes import SampleBox
from mpidl.errors import MpidlError
from mpidl.inference.inputs.samples import RawSamples, StoredSamples
from mpidl.inference.jobs.arrays import ArrayWork
from mpidl.inference.jobs.team import Message, TileTeam
from mpidl.inference.jobs.work import Computed, Failed, attempt
from mpidl.inference.outputs import Output, Passed, compute
from mpidl.inference.predict import Predictor
from mpidl.inference.results import spilled
from mpidl.inference.results.layout import LENGTHS, SIZES
from mpidl.nn import Loss
from mpidl.nn.layers.tiled import Tiled, TileMap, cut_axis, measure_margins
from mpidl.task import Task
from mpidl.task.base import fit_sample
from mpidl.task.classification import Segmentation


class VolumeWork(ArrayWork):
    """Computes one sample after another, each in its own size.

    Predictions are read, computed and written one tile at a time. Metrics and forecasts of several
    steps need whole samples, so for them the tiles bound only the model's activations.

    In the first case, the helpers of a `TileTeam` get the box of a tile, read it, and return its
    finished outputs. In the second, they get the model's inputs, and only run the model.
    """

    has_tiles = True

    def __init__(
        self,
        predictor: Predictor,
        samples: RawSamples | StoredSamples,
        data: str,
        outputs: Sequence[Output],
        loss: Loss | None = None,
        where: str = "",
    ) -> None:
        task = self._task = predictor.task
        self._volumes = samples
        self._margins: dict[tuple[Shape, Shape], Shape] = {}  # those that were measured
        part = task.for_model()
        self._rank = len(part.input_shape) - 1
        self._axes = {field.name: field.order[: self._rank] for field in task.spec.gridded_features}
        # A target whose last axis is space has statistics by position, which a tile would misplace.
        has_channels = getattr(part, "channels", 0) == getattr(task, "channels", 0)
        self._streams = has_channels and loss is None and not any(each.steps for each in outputs)
        if any(grid.restoration for grid in samples.grids.values()):
            self._streams = False  # only a whole output can return to the order of its file
        super().__init__(predictor, samples, data, outputs, loss, where)
        self.at_once = 1
        self.prefetches = False

    def _choose_chunk(self) -> int:
        return 1

    def _probe(self, rows: range) -> Computed:
        return self._compute_sample(rows, is_probe=True)

    def probe(self, inputs: Any) -> None:
        assert self.good_row is not None
        self._probe(range(self.good_row, self.good_row + 1))

    def _plan_layout(self, **more: bool) -> None:
        super()._plan_layout(**more)
        if not self._volumes.varies:
            return
        layout = self.layout
        columns, ragged = dict(layout.columns), {}
        for name in self._gridded:
            shape, dtype = columns.pop(name)
            ragged[name] = (), dtype
            columns[name + LENGTHS] = (), "<i8"
            columns[name + SIZES] = (len(shape),), "<i8"
        notes = replace(layout.notes, units={})
        self.layout = replace(
            layout, columns=columns, ragged=ragged, ragged_bytes=layout.row_bytes, notes=notes
        )

    def read(self, rows: range) -> None:
        return None  # `compute` reads each tile when it needs it

    def digest(self, rows: range, inputs: Any) -> bytes:
        ((_, digest),) = attempt(rows, self._digest_sample)
        if isinstance(digest, MpidlError):
            return b"unreadable"
        return digest

    def _digest_sample(self, rows: range) -> bytes:
        if not self._streams:
            return super().digest(rows, None)
        digest = hashlib.sha256()
        for box, _ in self._cut_tiles(self._fit(rows.start), overlaps=False):
            phases.note_progress()
            for _, array in sorted(self._volumes.read_box(rows.start, box).items()):
                digest.update(array.tobytes())
        return digest.digest()

    def compute(self, rows: range, inputs: Any) -> Iterator[Computed | Failed]:
        ((_, outcome),) = attempt(rows, self._compute_sample)
        if self.team is not None:
            self.team.dismiss()
        if isinstance(outcome, MpidlError):
            yield Failed.of_sample(rows.start, outcome, self._where)
            return
        columns = dict(outcome.columns)
        for name in self.layout.ragged:
            columns[name + SIZES] = np.array([columns[name].shape[1:]], np.int64)
            columns[name + LENGTHS] = columns[name + SIZES].prod(axis=1)
            if isinstance(columns[name], np.ndarray):
                columns[name] = columns[name].ravel()
        yield replace(outcome, columns=columns, is_assembled=True)

    def assist(self, rows: range, team: TileTeam) -> None:
        with ExitStack() as stack:
            # It may fail, and a helper can tell its leader so only in reply to a request.
            fit = cache(lambda: stack.enter_context(self._following(rows)))

            def reply(request: Message) -> Message:
                fit()
                if self._streams:
                    return self._predict_tile(rows, request)
                return self._forward_tile(request)

            # The leader meets a bad sample's error too, and reports it.
            list(attempt(rows, lambda _: team.serve(reply)))

    def _fit(self, sample: int) -> Task:
        return fit_sample(self._task, self._volumes.measure(sample), self._where)

    def _follow(self, task: Task) -> None:
        self.predictor.follow({field.name: field.shape for field in task.spec.features})
        if self._loss is not None:  # the new task must know how the loss is weighted
            self.predictor.task.loss_of_evaluation(self._loss)

    @contextmanager
    def _following(self, rows: range) -> Iterator[Task]:
        """Fit the predictor to a sample or to its tiles, and yield the task of the whole sample."""
        task = self._fit(rows.start)
        try:
            self._follow(task.for_model() if self._streams else task)
            yield task
        finally:
            self._follow(self._task)  # which the caller's predictor had

    def _compute_sample(self, rows: range, *, is_probe: bool = False) -> Computed:
        """Return a sample's results. A probe computes one tile, to find shapes and dtypes."""
        with self._following(rows) as task:
            if self._streams:
                return self._predict_tiles(rows, task, is_probe=is_probe)
            with self._mapping_tiles(_repeat_first if is_probe else self._divide_tiles):
                computed = self._predict(rows, self._read(rows), scores=not is_probe)
            self._gridded = [name for name, array in computed.columns.items() if array.ndim > 1]
            return computed

    @contextmanager
    def _mapping_tiles(self, map_tiles: TileMap) -> Iterator[None]:
        with ExitStack() as stack:
            if isinstance(tiled := self.predictor.through, Tiled):  # a rollout has no such loop
                stack.callback(setattr, tiled, "map_tiles", tiled.map_tiles)
                tiled.map_tiles = map_tiles
            yield

    def _divide_tiles(
        self, forward: Callable[[Array], Array], tiles: Iterator[Array]
    ) -> Iterator[Array]:
        if self.team is None or not self.team.helpers:
            return map(forward, tiles)
        ops, key = self.predictor.ops, np.array(self.predictor.model.runtime.key, np.int64)
        requests = ({"inputs": ops.to_host(tile), "key": key} for tile in tiles)
        replies = self.team.map(self._forward_tile, requests)
        return (ops.to_device(reply["outputs"]) for reply in replies)

    def _forward_tile(self, request: Message) -> Message:
        ops, runtime = self.predictor.ops, self.predictor.model.runtime
        tiled = cast(Tiled, self.predictor.through)
        with preserving_key(runtime):
            runtime.key = tuple(request["key"].tolist())  # for a module that draws random numbers
            outputs = tiled.forward_tile(ops.to_device(request["inputs"]))
        return {"outputs": ops.to_host(outputs)}

    def _cut_tiles(self, task: Task, *, overlaps: bool) -> Iterator[tuple[SampleBox, list[range]]]:
        """Yield each tile of a sample, and the positions whose outputs it gives."""
        assert task.spec.tiles
        space, size = task.input_shape[:-1], task.for_model().input_shape[:-1]
        margins = task.spec.tiles.margins if overlaps else (0,) * self._rank
        if margins is None:
            key = size, tuple(axis for axis in range(self._rank) if size[axis] < space[axis])
            if key not in self._margins:
                model = task.with_skip(self.predictor.model)
                self._margins[key] = measure_margins(model, space, size)
            margins = self._margins[key]
        for parts in product(*map(cut_axis, space, size, margins)):
            corner = tuple(start for start, _ in parts)
            yield SampleBox(self._axes, corner, size), [kept for _, kept in parts]

    def _predict_tiles(self, rows: range, task: Task, *, is_probe: bool) -> Computed:
        """Assemble a sample's outputs from the outputs of its tiles."""
        columns: dict[str, Any] = {}
        tiles = list(self._cut_tiles(task, overlaps=True))
        requests = (
            {"corner": np.array(box.corner), "size": np.array(box.size)} for box, _ in tiles
        )
        map_tiles = map if is_probe or self.team is None else self.team.map
        results = map_tiles(partial(self._predict_tile, rows), requests)
        for (box, kept), parts in zip(tiles, results, strict=True):
            phases.note_progress()
            axes = {name: _find_spatial_axes(task, name, self._rank) for name in parts}
            if not columns:
                self._gridded = list(parts)
                arrays = self._volumes.read_box(rows.start, box)
                columns.update(self._volumes.ids(rows.start, arrays))
                for name, part in parts.items():
                    shape = np.array(part.shape)
                    shape[np.add(axes[name], 1)] = task.input_shape[:-1]
                    columns[name] = self._allocate(tuple(shape.tolist()), part.dtype, is_probe)
            if is_probe:
                break
            in_sample = SampleBox(axes, tuple(part.start for part in kept), tuple(map(len, kept)))
            in_tile = in_sample._replace(corner=tuple(np.subtract(in_sample.corner, box.corner)))
            for name, part in in_tile.cut(parts).items():
                columns[name][in_sample.slices(name, part.ndim)] = part
        return Computed(rows, columns)

    def _predict_tile(self, rows: range, request: Message) -> Message:
        corner, size = (tuple(request[key].tolist()) for key in ("corner", "size"))
        arrays = self._volumes.read_box(rows.start, SampleBox(self._axes, corner, size))
        return compute(self._outputs, Passed(self.predictor, arrays, 1, rows.start))

    def _allocate(
        self, shape: Shape, dtype: np.dtype[Any], is_probe: bool
    ) -> NDArray[Any] | spilled.SpilledArray:
        if is_probe:
            return np.broadcast_to(np.zeros((), dtype), shape)
        if self.scratch is None or math.prod(shape) * dtype.itemsize <= spilled.BLOCK_BYTES:
            return np.empty(shape, dtype)
        return spilled.SpilledArray(shape, dtype, self.scratch)


def _repeat_first(forward: Callable[[Array], Array], tiles: Iterator[Array]) -> Iterator[Array]:
    return repeat(forward(next(tiles)))


def _find_spatial_axes(task: Task, output: str, rank: int) -> tuple[int, ...]:
    """Return the axis of an output for each of the model's spatial axes."""
    labels = task.spec.target.fields
    if isinstance(task, Segmentation) and task.stored_order and output != "raw":
        return tuple(map(task.stored_order.index, range(rank)))
    for label in labels:
        if output == f"value_{label.name}" or (output == "value" and len(labels) == 1):
            return label.order[:rank]
    return tuple(range(rank))
