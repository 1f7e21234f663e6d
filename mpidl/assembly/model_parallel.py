"""Passes samples through a model that ranks divide, without a way back."""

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
from mpidl.parallel.loss import DividedRelativeL2
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS
from mpidl.parallel.pipeline.schedule import gpipe
from mpidl.parallel.ranks import Division
from mpidl.task import FieldSpec, InputSpec, Task


class RankSamples:
    """This rank's part of samples, where several ranks divide them.

    Args:
        model: The part of this rank.

    Attributes:
        input_shapes: What each chunk of this rank gets of a sample.
        output_shapes: Per-sample shape of this rank's outputs of each chunk.
    """

    def __init__(self, model: Model, division: Division) -> None:
        self.ops = model.ops
        self.divided = division.samples
        self.input_shapes = [chunk.input_shape for chunk in model.chunks]
        self.output_shapes = [chunk.output_shape for chunk in model.chunks]
        self._rows = self.own_outputs(model.ends.output_shape)[:1]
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
        """Whether each rank has the outputs of its positions only."""
        return self.divided is not None and self.divided.together == len(self.divided.layers)

    def own_outputs(self, shape: Shape) -> Shape:
        """What this rank has of outputs, or of targets, of a shape."""
        if self.divided is None or not self.outputs_apart:
            return shape
        return (shape[0] // self.divided.parts.group.size, *shape[1:])

    def take_inputs(self, x: Array) -> Array:
        """This rank's part of inputs (n, ...), which are whole unless the reader has cut them."""
        if self.divided is None or tuple(x.shape[1:]) == self.input_shapes[0]:
            return x
        own: Array = self.divided.parts.take(x, self.ops)
        return own

    def take_targets(self, targets: Array) -> Array:
        """The targets for the outputs of this rank; see `take_inputs`."""
        if self.divided is None or not self.outputs_apart or targets.shape[1:2] == self._rows:
            return targets
        own: Array = self.divided.parts.take(targets, self.ops)
        return own

    def divide_loss(self, loss: Loss) -> Loss:
        """The loss of this rank's outputs, where that of a sample is no mean over them."""
        if self.divided is None or not self.outputs_apart:
            return loss
        if getattr(loss, "whole_samples", False):
            raise ConfigError(
                f"{type(loss).__name__} compares whole samples, which ranks divide here",
                setting="parallel.sequence",
                remedy="set parallel.sequence = 1, or choose the loss relative_l2",
                agreed=True,
            )
        if type(loss) is not RelativeL2Loss:
            return loss
        return DividedRelativeL2(loss, self.divided.parts.group)

    def gather(self, outputs: Array, whole: Array) -> None:
        """Fill whole outputs (n, ...) with those of all ranks. Collective."""
        if self.divided is None or not self.outputs_apart:
            whole[...] = outputs
        else:
            self.divided.parts.gather(outputs, whole, self.ops, "outputs")


@dataclass(frozen=True)
class OwnRows:
    """The rows of samples that a rank has.

    Attributes:
        task: The task of the run, for samples that have these rows only.
        fields: Those that are divided: inputs, and targets where outputs stay apart.
    """

    task: Task
    samples: RankSamples
    fields: tuple[str, ...]

    @property
    def group(self) -> Group:
        """The ranks that divide the samples."""
        assert self.samples.divided is not None
        return self.samples.divided.parts.group

    def select(self, reader: Reader | Mixture) -> None:
        """Let a reader read nothing else."""
        names = [name for name in self.fields if name in reader.fields]
        reader.divide(names, Part(self.group.rank, self.group.size))

    def join(self, sums: NDArray[np.float64]) -> None:
        """Make the sums of an evaluation over own rows those over whole samples. Collective.

        Args:
            sums: What `Task.add` has summed up; changed in place.
        """
        if self.samples.outputs_apart:
            sums[0] /= self.group.size  # the loss of a sample is the mean of those of its parts
            sums[1] *= self.group.rank == 0
            all_reduce(sums, comm=self.group, name="sums over rows")


def find_own_rows(task: Task, samples: RankSamples) -> OwnRows | None:
    """What a rank reads of samples that several divide; None: whole samples.

    Tokens are read whole: they are small, and each is an input and a target.
    """
    divided, apart = samples.divided, samples.outputs_apart
    if divided is None or divided.parts.balanced or task.gives_tokens:
        return None
    spec, parts = task.spec, divided.parts
    fields = [*spec.features, *(spec.target.fields if apart else ())]
    if (apart and not task.has_rows) or any(f.shape[:1] != (parts.length,) for f in fields):
        return None
    own = type(task)(task.options, _cut(spec, parts.group.size, targets=apart))
    if apart:
        for metric in own.metrics:
            metric.join = partial(all_reduce, comm=parts.group, name="numbers of samples")
    return OwnRows(own, samples, tuple(field.name for field in fields))


def _cut(spec: InputSpec, parts: int, *, targets: bool) -> InputSpec:
    """What is known of one of several equal parts of the samples."""

    def cut(field: FieldSpec) -> FieldSpec:
        return replace(field, shape=Part(0, parts).shape(field.shape))

    target = spec.target
    if targets:
        shape = Part(0, parts).shape(target.shape) if target.shape else ()
        target = replace(target, fields=tuple(map(cut, target.fields)), shape=shape)
    return replace(spec, features=tuple(map(cut, spec.features)), target=target)


PIECES = 4  # micro-batches for each stage: of m of them, p stages wait (p - 1) / (m + p - 1)


class DividedForward(Forward):
    """Passes samples through all parts of a model, in micro-batches, so that all stages compute.

    Args:
        model: The part of this rank.
        apart: Where ranks divide the samples, each gets the outputs of its own positions; else all
            get all outputs.

    Attributes:
        output_shape: The shape of the outputs for a whole sample.
        own_shape: The shape of what a rank of the last stage computes of them.
        pieces: Micro-batches of a pass, at most.
    """

    def __init__(self, model: Model, division: Division, *, apart: bool = False) -> None:
        self.model = model
        self.division = division
        self.samples = RankSamples(model, division)
        self.output_shape = model.ends.output_shape
        self.own_shape = self.samples.own_outputs(self.output_shape)
        self.apart = apart
        # ranks with other samples, perhaps fewer, take part in each pass of such models
        meet = model.always_collective or model.parameters.gathers_in_passes
        self.pieces = 1 if division.stages.size == 1 or meet else PIECES * division.stages.size
        self.neighbors = division.neighbors(model.ops)
        self.lending = division.lend(model)
        self._space = model.ops.workspace()
        self._interrupted: tuple[Array | None, list[int], list[tuple[int, int]]] | None = None

    def forward(self, x: Array, *, train: bool = False) -> tuple[Array, ModelBackward]:
        """See `Model.forward`; collective in the replica, whose ranks all have the samples `x`.

        Args:
            x: Whole inputs (n, ...), or what this rank has of them.
            train: Not possible.
        """
        stages, dtype = self.division.stages, self.model.parameters.compute_dtype
        own = self._space.get("own", (len(x), *self.own_shape), dtype)
        self.run(x, own)
        broadcast(own.reshape(-1), comm=stages, root=stages.size - 1, name="outputs")
        if self.apart or self.own_shape == self.output_shape:
            return own, _no_way_back
        whole = self._space.get("whole", (len(x), *self.output_shape), dtype)
        self.samples.gather(own, whole)
        return whole, _no_way_back

    def run(self, x: Array | None, outputs: Array) -> None:
        """Let this rank's stages do their part. Collective in the replica.

        Args:
            x: See `forward`; None on ranks that do not have the first stage.
            outputs: (n, *own_shape), filled on the ranks of the last stage.
        """
        stages, chunks = self.division.stages, len(self.model.chunks)
        if self.lending.outdated:
            self.lending.renew()
        edges = self._cut(len(outputs))
        schedule = gpipe(stages.rank, stages.size, len(edges) - 1, chunks)
        steps = [(index, chunk) for what, index, chunk in schedule if what == "forward"]
        for position, (index, chunk) in enumerate(steps):
            inputs = self._take(x, edges, index, chunk)
            try:
                activations, _ = self.model.forward(inputs, chunk=chunk)
            except Exception:
                self._interrupted = x, edges, steps[position:]
                raise
            if not self._send(activations, edges, index, chunk):
                outputs[edges[index] : edges[index + 1]] = activations
        self.neighbors.finish()

    def drain(self) -> None:
        """Complete the messages of a `run` in which a layer raised, with zeros as activations.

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
        """Where samples are cut into micro-batches."""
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
                raise BackendError("the ranks of the first stage need the samples")
            return self.samples.take_inputs(x[low:high])
        shape, number = self.samples.input_shapes[chunk], stage * len(edges) + index
        held = self._space.get("input", (high - low, *shape), self.model.parameters.compute_dtype)
        return self.neighbors.take(held, (stage - 1) % stages.size, ACTIVATIONS, number)


def _no_way_back(dy: Array, ready: object = None) -> None:
    raise BackendError(
        "the outputs of a divided model were computed for evaluation",
        remedy="train with DividedStep",
    )
