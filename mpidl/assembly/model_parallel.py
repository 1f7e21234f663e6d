"""Inference and data handling for model-parallel models.

`RankSamples` and `LocalRows` select this rank's part of each sample under sequence (spatial)
parallelism, in which each rank has a slice of the sample's first axis. `DividedForward` runs a
forward-only pass through all pipeline stages. A chunk is a run of consecutive layers on one stage.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.backend import Array
from mpidl.collectives import Group, all_reduce, broadcast
from mpidl.data import Reader
from mpidl.data.schema.field import Part
from mpidl.data.storage.mixture import Mixture
from mpidl.errors import BackendError, ConfigError
from mpidl.nn import Forward, Loss, Model, ModelBackward, RelativeL2Loss
from mpidl.nn.layer import Shape
from mpidl.nn.ownership import borrowing
from mpidl.parallel.loss import DividedRelativeL2
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS
from mpidl.parallel.pipeline.schedule import gpipe
from mpidl.parallel.ranks import Division
from mpidl.task import FieldSpec, InputSpec, Task


class RankSamples:
    """This rank's part of each sample under sequence parallelism.

    Args:
        model: This rank's part of the model.

    Attributes:
        divided: The layers that work on slices of a sample; None without sequence parallelism.
        input_shapes: Per-sample shape of this rank's inputs of each chunk.
        output_shapes: Per-sample shape of this rank's outputs of each chunk.
    """

    def __init__(self, model: Model, division: Division) -> None:
        self.ops = model.ops
        self.divided = division.samples
        self.input_shapes = [chunk.input_shape for chunk in model.chunks]
        self.output_shapes = [chunk.output_shape for chunk in model.chunks]
        self._rows = self.local_output_shape(model.ends.output_shape)[:1]
        if self.divided is not None:
            places = {id(layer): place for place, layer in enumerate(self.divided.layers)}
            for index, chunk in enumerate(model.chunks):
                place = places[id(model.layers[chunk.layers[0]])]
                self.input_shapes[index] = self.divided.own_shape(place, chunk.input_shape)
                end = place + chunk.layers[1] - chunk.layers[0]
                self.output_shapes[index] = self.divided.own_shape(end, chunk.output_shape)
                model.accept(self.input_shapes[index])

    @property
    def outputs_apart(self) -> bool:
        """Whether the outputs stay partitioned, so that each rank has only its positions."""
        return self.divided is not None and self.divided.together == len(self.divided.layers)

    def local_output_shape(self, shape: Shape) -> Shape:
        """Return the shape of this rank's part of an output or target."""
        if self.divided is None or not self.outputs_apart:
            return shape
        return (shape[0] // self.divided.parts.group.size, *shape[1:])

    def take_inputs(self, x: Array) -> Array:
        """Return this rank's slice of each input sample, unless `x` is already that slice."""
        if self.divided is None or tuple(x.shape[1:]) == self.input_shapes[0]:
            return x
        local: Array = self.divided.parts.take(x, self.ops)
        return local

    def take_targets(self, targets: Array) -> Array:
        """Return this rank's slice of each target, unless `targets` is already that slice."""
        if self.divided is None or not self.outputs_apart or targets.shape[1:2] == self._rows:
            return targets
        local: Array = self.divided.parts.take(targets, self.ops)
        return local

    def divide_loss(self, loss: Loss) -> Loss:
        """Return a loss that is also correct if each rank has only a slice of the outputs."""
        if self.divided is None or not self.outputs_apart:
            return loss
        if getattr(loss, "whole_samples", False):
            raise ConfigError(
                f"{type(loss).__name__} compares whole samples, but parallel.sequence splits them",
                setting="parallel.sequence",
                remedy="set parallel.sequence = 1, or choose the loss relative_l2",
                agreed=True,
            )
        if type(loss) is not RelativeL2Loss:
            return loss
        return DividedRelativeL2(loss, self.divided.parts.group)

    def gather(self, outputs: Array, whole: Array) -> None:
        """All-gather the partitioned outputs into `whole`, of shape (n, ...). Collective."""
        if self.divided is None or not self.outputs_apart:
            whole[...] = outputs
        else:
            self.divided.parts.gather(outputs, whole, self.ops, "outputs")


@dataclass(frozen=True)
class LocalRows:
    """The slice of each sample (along its first axis) that this rank reads from the dataset.

    Attributes:
        task: The run's task, adapted to samples that have only these rows.
        fields: The partitioned fields: the inputs, and the targets if outputs stay partitioned.
    """

    task: Task
    samples: RankSamples
    fields: tuple[str, ...]

    @property
    def group(self) -> Group:
        """The ranks over which each sample is partitioned."""
        assert self.samples.divided is not None
        return self.samples.divided.parts.group

    def select(self, reader: Reader | Mixture) -> None:
        """Make `reader` return only this rank's slice of each sample."""
        names = [name for name in self.fields if name in reader.fields]
        reader.divide(names, Part(self.group.rank, self.group.size))

    def join(self, sums: NDArray[np.float64]) -> None:
        """Combine evaluation sums over the ranks that each hold a slice of a sample. Collective.

        Args:
            sums: The sums of `Task.add`. Modified in place.
        """
        if self.samples.outputs_apart:
            sums[0] /= self.group.size  # the loss of a sample is the mean over its parts
            sums[1] *= self.group.rank == 0
            all_reduce(sums, comm=self.group, name="sums over rows")


def find_local_rows(task: Task, samples: RankSamples) -> LocalRows | None:
    """Return which slice of each sample this rank reads; None if it reads whole samples.

    Token sequences are always read whole: they are small, and each token is also a target.
    """
    divided, apart = samples.divided, samples.outputs_apart
    if divided is None or divided.parts.balanced or task.gives_tokens:
        return None
    spec, parts = task.spec, divided.parts
    fields = [*spec.features, *(spec.target.fields if apart else ())]
    is_moved = any(field.order != tuple(sorted(field.order)) for field in fields)
    is_cut_evenly = all(field.shape[:1] == (parts.length,) for field in fields)
    if (apart and not task.has_rows) or is_moved or spec.has_constants or not is_cut_evenly:
        return None
    local_task = type(task)(task.options, _cut(spec, parts.group.size, targets=apart))
    if apart:
        for metric in local_task.metrics:
            metric.join = partial(all_reduce, comm=parts.group, name="numbers of samples")
    return LocalRows(local_task, samples, tuple(field.name for field in fields))


def _cut(spec: InputSpec, parts: int, *, targets: bool) -> InputSpec:
    """Return `spec` for samples that are split along their first axis into `parts` slices."""

    def cut(field: FieldSpec) -> FieldSpec:
        return replace(field, shape=Part(0, parts).shape(field.shape))

    target = spec.target
    if targets:
        shape = Part(0, parts).shape(target.shape) if target.shape else ()
        target = replace(target, fields=tuple(map(cut, target.fields)), shape=shape)
    return replace(spec, features=tuple(map(cut, spec.features)), target=target)


PIECES = 4  # micro-batches per stage; the bubble of p stages and m of them is (p-1)/(m+p-1)


class DividedForward(Forward):
    """A forward-only pass through a model-parallel model, pipelined over micro-batches.

    Args:
        model: This rank's part of the model.
        apart: With sequence parallelism, return only this rank's positions of the outputs.

    Attributes:
        output_shape: Output shape of a whole sample.
        own_shape: Shape of the part of an output that one rank of the last stage computes.
        pieces: Maximum number of micro-batches per pass.
    """

    def __init__(self, model: Model, division: Division, *, apart: bool = False) -> None:
        self.model = model
        self.division = division
        self.samples = RankSamples(model, division)
        self.output_shape = model.ends.output_shape
        self.own_shape = self.samples.local_output_shape(self.output_shape)
        self.apart = apart
        # ranks with other samples, perhaps fewer, take part in each pass of such models
        is_collective = model.always_collective or model.parameters.gathers_in_passes
        self.pieces = (
            1 if division.stages.size == 1 or is_collective else PIECES * division.stages.size
        )
        self.neighbors = division.neighbors(model.ops)
        self.tied_copies = division.copy_tied_parameters(model)
        self._space = model.ops.workspace()
        self._interrupted: tuple[Array | None, list[int], list[tuple[int, int]]] | None = None

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """Run the model, and return the outputs on all ranks of the model replica. Collective.

        Args:
            x: Whole inputs of shape (n, ...), or this rank's part of them.
            train: Ignored; there is no backward pass.
        """
        stages, dtype = self.division.stages, self.model.parameters.compute_dtype
        local = self._space.get("own", (len(x), *self.own_shape), dtype)
        self.run(x, local)
        broadcast(local.reshape(-1), comm=stages, root=stages.size - 1, name="outputs")
        if self.apart or self.own_shape == self.output_shape:
            return local, _no_backward
        whole = self._space.get("whole", (len(x), *self.output_shape), dtype)
        self.samples.gather(local, whole)
        return whole, _no_backward

    def run(self, x: Array | None, outputs: Array) -> None:
        """Run this rank's pipeline stages. Collective within the model replica.

        Args:
            x: See `forward`; None on ranks that do not have the first stage.
            outputs: (n, *own_shape), filled on the ranks of the last stage.
        """
        stages, chunks = self.division.stages, len(self.model.chunks)
        if self.tied_copies.outdated:
            self.tied_copies.renew()
        edges = self._cut(len(outputs))
        schedule = gpipe(stages.rank, stages.size, len(edges) - 1, chunks)
        steps = [(index, chunk) for what, index, chunk in schedule if what == "forward"]
        for position, (index, chunk) in enumerate(steps):
            inputs = self._take(x, edges, index, chunk)
            try:
                with borrowing:
                    activations, _ = self.model.forward(inputs, chunk=chunk)
            except Exception:
                self._interrupted = x, edges, steps[position:]
                raise
            if not self._send(activations, edges, index, chunk):
                outputs[edges[index] : edges[index + 1]] = activations
        self.neighbors.finish()

    def drain(self) -> None:
        """After an error in `run`, send zeros to the pipeline stages that wait for this rank.

        The other pipeline stages then finish their pass, and all ranks can agree on the error.
        """
        if self._interrupted is None:
            return
        (x, edges, steps), self._interrupted = self._interrupted, None
        for position, (index, chunk) in enumerate(steps):
            if position:  # the failed step has received its inputs already
                self._take(x, edges, index, chunk)
            shape = (edges[index + 1] - edges[index], *self.samples.output_shapes[chunk])
            zeros = self.model.ops.xp.zeros(shape, self.model.parameters.compute_dtype)
            self._send(zeros, edges, index, chunk)
        self.neighbors.finish()

    def _cut(self, count: int) -> list[int]:
        """Return the micro-batch boundaries for `count` samples."""
        pieces = max(1, min(count, self.pieces))
        return [count * index // pieces for index in range(pieces + 1)]

    def _send(self, activations: Array, edges: list[int], index: int, chunk: int) -> bool:
        """Send a micro-batch to the next stage. Return False in the last stage."""
        stages = self.division.stages
        following = chunk * stages.size + stages.rank + 1
        if following == len(self.model.chunks) * stages.size:
            return False
        number = following * len(edges) + index
        self.neighbors.send(activations, following % stages.size, ACTIVATIONS, number)
        return True

    def _take(self, x: Array | None, edges: list[int], index: int, chunk: int) -> Array:
        """Return a stage's inputs for a micro-batch: samples, or the previous stage's outputs."""
        stages = self.division.stages
        low, high = edges[index : index + 2]
        stage = chunk * stages.size + stages.rank
        if stage == 0:
            if x is None:
                raise BackendError("the ranks of the first pipeline stage need the samples")
            return self.samples.take_inputs(x[low:high])
        shape, number = self.samples.input_shapes[chunk], stage * len(edges) + index
        buffer = self._space.get("input", (high - low, *shape), self.model.parameters.compute_dtype)
        return self.neighbors.take(buffer, (stage - 1) % stages.size, ACTIVATIONS, number)


def _no_backward(dy: Array, ready: object = None) -> None:
    raise BackendError(
        "an evaluation pass of a model-parallel model has no backward pass",
        remedy="train with DividedStep",
    )
