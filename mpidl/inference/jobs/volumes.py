"""The work of a batch job with tiles, whose samples may exceed memory and differ in size."""

from __future__ import annotations

import hashlib
import math
from abc import abstractmethod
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


def choose_volume_work(
    predictor: Predictor,
    samples: RawSamples | StoredSamples,
    data: str,
    outputs: Sequence[Output],
    loss: Loss | None = None,
    where: str = "",
) -> VolumeWork:
    """Return the work for a model with tiles, which streams them if it can. See `ArrayWork`."""
    task = predictor.task
    has_metrics = loss is not None
    has_forecasts = any(output.steps for output in outputs)
    # A target whose last axis is space has statistics by position, which a tile would misplace.
    scales_by_position = getattr(task.for_model(), "channels", 0) != getattr(task, "channels", 0)
    # Only a whole output can return to the order of its file.
    restores_order = any(grid.restoration for grid in samples.grids.values())
    if has_metrics or has_forecasts or scales_by_position or restores_order:
        return WholeVolumeWork(predictor, samples, data, outputs, loss, where)
    return StreamedVolumeWork(predictor, samples, data, outputs, loss, where)


class VolumeWork(ArrayWork):
    """Computes one sample after another, each in its own size.

    The rank that has claimed a sample runs `compute`. It leads a `TileTeam`, whose helpers run
    `assist`. A subclass decides how much of the sample is in memory, and what the helpers do.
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
        self._task = predictor.task
        self._volumes = samples
        self._gridded: list[str] = []  # the outputs that have the sample's spatial axes
        super().__init__(predictor, samples, data, outputs, loss, where)
        self.at_once = 1
        self.prefetches = False

    def choose_chunk(self) -> int:
        return 1

    def predict_probe(self, rows: range) -> Computed:
        return self._compute_sample(rows, is_probe=True)

    def probe(self, inputs: Any) -> None:
        assert self.good_row is not None
        self.predict_probe(range(self.good_row, self.good_row + 1))

    def plan_layout(self, **more: bool) -> None:
        super().plan_layout(**more)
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
        return None  # `compute` reads a sample or a tile when it needs it

    def digest(self, rows: range, inputs: Any) -> bytes:
        ((_, digest),) = attempt(rows, self._digest_sample)
        if isinstance(digest, MpidlError):
            return b"unreadable"
        return digest

    @abstractmethod
    def _digest_sample(self, rows: range) -> bytes:
        """Return the digest of a sample's inputs."""

    def compute(self, rows: range, inputs: Any) -> Iterator[Computed | Failed]:
        ((_, outcome),) = attempt(rows, self._compute_sample)
        if self.team is not None:
            self.team.dismiss()
        if isinstance(outcome, MpidlError):
            yield Failed.of_sample(rows.start, outcome, self.where)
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
                return self._answer(rows, request)

            # The leader meets a bad sample's error too, and reports it.
            list(attempt(rows, lambda _: team.serve(reply)))

    def _fit(self, sample: int) -> Task:
        """Return the task with the size of this sample."""
        return fit_sample(self._task, self._volumes.measure(sample), self.where)

    def _follow(self, task: Task) -> None:
        self.predictor.follow({field.name: field.shape for field in task.spec.features})
        if self.loss is not None:  # the new task must know how the loss is weighted
            self.predictor.task.loss_of_evaluation(self.loss)

    @contextmanager
    def _following(self, rows: range) -> Iterator[Task]:
        """Fit the predictor to a sample or to its tiles, and yield the task of the whole sample."""
        task = self._fit(rows.start)
        try:
            self._follow(self._task_of_pass(task))
            yield task
        finally:
            self._follow(self._task)  # which the caller's predictor had

    @abstractmethod
    def _task_of_pass(self, task: Task) -> Task:
        """Return the task that the predictor needs for a sample whose own task is `task`."""

    @abstractmethod
    def _compute_sample(self, rows: range, *, is_probe: bool = False) -> Computed:
        """Return a sample's results. A probe computes one tile, to find shapes and dtypes."""

    @abstractmethod
    def _answer(self, rows: range, request: Message) -> Message:
        """Compute the tile of a sample that the team's leader requests."""


class WholeVolumeWork(VolumeWork):
    """Holds a whole sample in memory, so that the tiles bound only the model's activations.

    A helper gets the model's inputs for a tile, and only runs the model.
    """

    def _task_of_pass(self, task: Task) -> Task:
        return task

    def _digest_sample(self, rows: range) -> bytes:
        return ArrayWork.digest(self, rows, None)

    def _compute_sample(self, rows: range, *, is_probe: bool = False) -> Computed:
        map_tiles = _repeat_first if is_probe else self._divide_tiles
        with self._following(rows), self._mapping_tiles(map_tiles):
            computed = self.predict_arrays(rows, self.read_arrays(rows), scores=not is_probe)
        self._gridded = [name for name, array in computed.columns.items() if array.ndim > 1]
        return computed

    def _answer(self, rows: range, request: Message) -> Message:
        return self._forward_tile(request)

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


class StreamedVolumeWork(VolumeWork):
    """Reads, computes and writes one tile at a time, so that a sample may exceed memory.

    A helper gets the box of a tile, reads it, and returns its finished outputs.
    """

    def __init__(
        self,
        predictor: Predictor,
        samples: RawSamples | StoredSamples,
        data: str,
        outputs: Sequence[Output],
        loss: Loss | None = None,
        where: str = "",
    ) -> None:
        task = predictor.task
        self._margins: dict[tuple[Shape, Shape], Shape] = {}  # those that were measured
        self._rank = len(task.for_model().input_shape) - 1  # the number of spatial axes
        self._axes = {field.name: field.order[: self._rank] for field in task.spec.gridded_features}
        super().__init__(predictor, samples, data, outputs, loss, where)

    def _task_of_pass(self, task: Task) -> Task:
        return task.for_model()  # which has the size of a tile

    def _digest_sample(self, rows: range) -> bytes:
        digest = hashlib.sha256()
        for box, _ in self._cut_tiles(self._fit(rows.start), overlaps=False):
            phases.note_progress()
            for _, array in sorted(self._volumes.read_box(rows.start, box).items()):
                digest.update(array.tobytes())
        return digest.digest()

    def _compute_sample(self, rows: range, *, is_probe: bool = False) -> Computed:
        with self._following(rows) as task:
            return self._predict_tiles(rows, task, is_probe=is_probe)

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
        results = map_tiles(partial(self._answer, rows), requests)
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

    def _answer(self, rows: range, request: Message) -> Message:
        corner, size = (tuple(request[key].tolist()) for key in ("corner", "size"))
        arrays = self._volumes.read_box(rows.start, SampleBox(self._axes, corner, size))
        return compute(self.outputs, Passed(self.predictor, arrays, 1, rows.start))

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
