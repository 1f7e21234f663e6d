"""Passes samples through a model that ranks divide, without a way back."""

from __future__ import annotations

from mpidl.assembly.rank_samples import RankSamples
from mpidl.backend import Array
from mpidl.collectives import broadcast
from mpidl.errors import BackendError
from mpidl.nn import Forward, Model, ModelBackward
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS
from mpidl.parallel.pipeline.schedule import gpipe
from mpidl.parallel.ranks import Division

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
