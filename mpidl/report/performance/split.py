"""Compare model-parallel layouts by predicted step time, memory and communication volume.

The prediction uses the code of a real run: `mpidl.report.performance.stages` partitions the layers
and `mpidl.parallel.pipeline.simulate` simulates the pipeline schedule. Message times come from the
cost model.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from mpidl.collectives.algorithms import exchange_pairs
from mpidl.errors import ConfigError, MpidlError
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.neighbors import WIRES
from mpidl.parallel.pipeline.schedule import SCHEDULES
from mpidl.parallel.pipeline.simulate import Timeline, simulate
from mpidl.report.performance.cost import predict
from mpidl.report.performance.machine import Machine
from mpidl.report.performance.pricing import price_all_gather, price_all_reduce
from mpidl.report.performance.stages import Blueprint, Divider, Kind, LayerMessage, Stage
from mpidl.report.performance.step import USUAL, expected_slowest
from mpidl.step import passes_per_rank

FASTEST_VARYING = ("tensor", "sequence", "pipeline", "expert", "data")

# Longer buffers are priced as several collectives of this length (25 MiB of float32).
MAX_ELEMENTS = 25 << 18


class Links:
    """The cost model of the communication along each mesh axis.

    The rank stride of an axis is the product of the sizes of the faster-varying axes. All groups
    with ranks on a node communicate at the same time and share its bandwidth.
    """

    def __init__(self, machine: Machine, mesh: Mesh) -> None:
        self.sizes: dict[str, int] = vars(mesh)
        self._wait = machine.wait_us * 1e-6 / max(1, machine.ranks_per_node - 1)
        self._machines: dict[str, Machine] = {}
        self._known: dict[tuple[str, Kind, int, int], float] = {}
        stride = 1
        for axis in FASTEST_VARYING:
            size = self.sizes[axis]
            on_node = max(1, min(size, machine.ranks_per_node // stride))
            groups = max(1, min(machine.ranks_per_node, stride * size) // on_node)
            self._machines[axis] = replace(
                machine,
                ranks_per_node=on_node,
                bandwidth_gb_s=machine.bandwidth_gb_s / groups,
                memory_gb_s=machine.memory_gb_s / groups,
            )
            stride *= size

    def leaves_node(self, axis: str) -> bool:
        """Return whether the ranks of an axis span several nodes."""
        return self.sizes[axis] > self._machines[axis].ranks_per_node

    def waiting(self, axis: str) -> float:
        """Return the seconds that a collective on a mesh axis waits for its slowest rank."""
        return self._wait * (self.sizes[axis] - 1)

    def seconds(self, axis: str, kind: Kind, elements: int, itemsize: int = 4) -> float:
        """Return the predicted time of one collective or point-to-point message.

        Args:
            axis: The mesh axis whose ranks take part.
            kind: The kind of communication; see `LayerMessage`.
            elements: Length of the buffer on each rank.
            itemsize: Bytes of an element.
        """
        key = axis, kind, elements, itemsize
        if key not in self._known:
            self._known[key] = self._predict(*key)
        return self._known[key]

    def _predict(self, axis: str, kind: Kind, elements: int, itemsize: int) -> float:
        size, machine = self.sizes[axis], self._machines[axis]
        if size == 1 or not elements:
            return 0.0
        if kind == "send":
            if self.leaves_node(axis):
                return machine.message_seconds(elements * itemsize, True, 1)
            # Within a node, all ranks send at once and share the memory bandwidth.
            return machine.message_seconds(elements * itemsize, False, machine.ranks_per_node)
        if elements > MAX_ELEMENTS:  # buckets are sent sequentially
            return elements / MAX_ELEMENTS * self.seconds(axis, kind, MAX_ELEMENTS, itemsize)
        if kind == "sum":
            return price_all_reduce(machine, size, elements * itemsize, itemsize=itemsize).seconds
        if kind == "gather":
            return price_all_gather(machine, size, elements * itemsize).seconds
        return predict(exchange_pairs, 2 * elements, size, machine, itemsize)

    def sent(self, axis: str, kind: Kind, elements: float) -> float:
        """Return the minimum number of elements that a rank sends in one collective."""
        size = self.sizes[axis]
        if size == 1:
            return 0.0
        if kind == "send":
            return elements
        one_phase = elements * (size - 1) / size
        if kind == "sum":  # a reduce-scatter and an all-gather
            return 2 * one_phase
        return one_phase


CALL_SECONDS = 1e-5  # Python overhead in seconds per forward or backward pass of a layer
# Fraction of a rank's idle time that is lost if ranks share cores. Other ranks compute meanwhile,
# but MPI's busy polling takes some of their CPU time. Measured: 0 to 0.4.
POLLING = 0.2
FLOAT_BYTES = 4  # bytes per element of parameters, gradients and optimizer state


@dataclass(frozen=True)
class DividedTraining:
    """The training job for which model-parallel layouts are compared.

    Attributes:
        global_batch: Samples per step, over all replicas.
        micro_batches: Micro-batches per step, over all replicas.
        buffers: Number of parameter-sized buffers of the optimizer.
        itemsize: Bytes per activation element.
        zero: ZeRO stage (1 to 3), or 0 if ZeRO is not used.
        spread: Relative standard deviation of the compute time of ranks.
        rounds_up: The setting `train.round_micro_batches`.
        has_one_pass: Whether only a pipeline uses `micro_batches`, and other meshes one pass.
    """

    blueprint: Blueprint
    global_batch: int
    micro_batches: int
    buffers: int
    itemsize: int = 4
    zero: int = 0
    spread: float = USUAL
    rounds_up: bool = False
    has_one_pass: bool = False


@dataclass(frozen=True)
class Memory:
    """Predicted memory use in bytes of the rank that needs the most.

    Attributes:
        parameters: Parameters, gradients, gradient accumulators and copies of tied parameters. With
            ZeRO, the buckets in flight are not counted.
        state: Optimizer state.
        activations: Activations and their gradients, for all micro-batches in flight.
    """

    parameters: int = 0
    state: int = 0
    activations: int = 0

    @property
    def total(self) -> int:
        return self.parameters + self.state + self.activations


@dataclass(frozen=True)
class MeshPlan:
    """The prediction for one model-parallel layout.

    Attributes:
        refused: Why the layout is infeasible, or empty if it is feasible.
        seconds: Step time. Infinite if the model cannot be partitioned this way.
        bubble: Pipeline bubble: the fraction of time in which a stage waits for other stages.
        memory: Memory use of the rank that needs the most.
        sent: Minimum bytes that a rank sends per step, by mesh axis.
        parts: Step time in seconds, split into "compute", "waiting" (pipeline bubble), "messages"
            (within layers), "gradients" (all-reduce) and "update".
    """

    mesh: Mesh
    refused: str = ""
    seconds: float = math.inf
    bubble: float = 0.0
    memory: Memory = field(default_factory=Memory)
    sent: dict[str, float] = field(default_factory=dict)
    parts: dict[str, float] = field(default_factory=dict)


def meshes(ranks: int) -> Iterator[Mesh]:
    """Yield every factorization of `ranks` into the five mesh axes."""

    def factors(rest: int, axes: int) -> Iterator[tuple[int, ...]]:
        if axes == 1:
            yield (rest,)
            return
        for size in range(1, rest + 1):
            if rest % size == 0:
                for others in factors(rest // size, axes - 1):
                    yield (size, *others)

    for sizes in factors(ranks, 5):
        yield Mesh(*sizes)


def compare_meshes(
    job: DividedTraining,
    machine: Machine,
    ranks: int,
    memory_limit: float = math.inf,
    check: Callable[[Mesh], None] = lambda mesh: None,
) -> list[MeshPlan]:
    """Return a plan for every mesh, fastest first and infeasible meshes last.

    Args:
        memory_limit: Bytes that a rank may use.
        check: Raises `MpidlError` for a mesh that the run cannot use for other reasons.
    """
    divider = Divider(job.blueprint)
    plans = []
    for mesh in meshes(ranks):
        try:
            check(mesh)
            plan = plan_mesh(job, machine, mesh, divider)
        except MpidlError as error:
            plan = MeshPlan(mesh, error.what)
        if plan.memory.total > memory_limit:
            needed = f"more than {memory_limit / 2**30:.3g} GiB on a rank"
            plan = replace(plan, refused=needed)
        plans.append(plan)
    return sorted(plans, key=lambda plan: (bool(plan.refused), plan.seconds))


def plan_mesh(
    job: DividedTraining, machine: Machine, mesh: Mesh, divider: Divider | None = None
) -> MeshPlan:
    """Predict the step time and memory use of one mesh.

    Args:
        divider: Partitions the model. Pass the same one for several meshes to reuse its cache.

    Raises:
        MpidlError: The mesh is infeasible.
    """
    replicas = mesh.data * mesh.expert
    if replicas > job.global_batch:
        raise ConfigError(
            f"the batch has {job.global_batch} sample(s), too few for {replicas} replicas",
            setting="train.global_batch",
            remedy=f"use at most {job.global_batch} replicas, or larger batches",
        )
    stages = (divider or Divider(job.blueprint)).stages(mesh)
    return _Plan(job, machine, mesh, stages).estimate()


class _Plan:
    """The performance model of one training step on one mesh."""

    def __init__(
        self, job: DividedTraining, machine: Machine, mesh: Mesh, stages: list[Stage]
    ) -> None:
        self.job, self.machine, self.mesh, self.stages = job, machine, mesh, stages
        self.links = Links(machine, mesh)
        replicas = mesh.data * mesh.expert
        self.micro_batches = passes_per_rank(job.micro_batches, replicas, round_up=job.rounds_up)
        if job.has_one_pass and mesh.pipeline == 1:
            self.micro_batches = 1
        self.samples = job.global_batch / replicas / self.micro_batches
        self.state_shards = 1
        if job.zero:  # every stage of ZeRO shards the optimizer's state and work
            self.state_shards = mesh.data

    def estimate(self) -> MeshPlan:
        """Return the predicted time, memory use and communication volume."""
        compute = [self._compute(stage) for stage in self.stages]
        traffic = [self._communication(stage) for stage in self.stages]
        exchange = [self._gradients(stage) for stage in self.stages]
        timeline = self._simulate(compute, traffic, exchange)
        computing = self.micro_batches * sum(map(sum, compute)) / len(compute)
        messages = self.micro_batches * sum(map(sum, traffic)) / len(traffic)
        gradients = sum(exchange) / len(exchange)
        waiting = timeline.seconds - computing - messages - gradients
        if self._shares_cores:
            waiting *= POLLING
        update = max(map(self._update, self.stages))
        return MeshPlan(
            self.mesh,
            seconds=computing + messages + waiting + gradients + update,
            bubble=max(0.0, timeline.bubble),
            memory=self._memory(timeline),
            sent=self._sent(),
            parts={
                "compute": computing,
                "waiting": max(0.0, waiting),
                "messages": messages,
                "gradients": gradients,
                "update": update,
            },
        )

    @property
    def _shares_cores(self) -> bool:
        """True if there are more ranks than cores on a node."""
        ranks = min(self.machine.ranks_per_node, self.mesh.data * self.mesh.model)
        return 0 < self.machine.cores_per_node < ranks

    def _compute(self, stage: Stage) -> tuple[float, float]:
        """Return the compute times of one micro-batch's forward pass and backward pass.

        Both passes read the parameters. The backward pass also writes the gradients and adds them
        to the accumulator. The time of one sweep over memory is taken as a third of
        `reduce_seconds`, because a reduction makes three sweeps.
        """
        ranks = self.mesh.data * self.mesh.model
        slower = 1 + self.job.spread * expected_slowest(ranks)
        calls, rate = stage.layers * CALL_SECONDS, self.machine.gflops * 1e9
        moving = self.machine.reduce_seconds(self.samples * stage.activations * self.job.itemsize)
        weights = self.machine.reduce_seconds(FLOAT_BYTES * stage.parameters) / 3
        forward = self.samples * stage.forward / rate + moving + weights + calls
        backward = self.samples * stage.backward / rate + 2 * moving + 5 * weights + calls
        return slower * forward, slower * backward

    def _communication(self, stage: Stage) -> tuple[float, float]:
        """Return the layers' communication times in the forward pass and in the backward pass."""
        forward = sum(message.forward * self._exchange(message) for message in stage.messages)
        return forward, sum(
            message.backward * self._exchange(message) for message in stage.messages
        )

    def _exchange(self, message: LayerMessage) -> float:
        elements = math.ceil(message.elements * self.samples)
        travel = self.links.seconds(message.axis, message.kind, elements, self.job.itemsize)
        return travel + self.links.waiting(message.axis)

    @property
    def _wire(self) -> float:
        """Bytes per activation element sent between pipeline stages."""
        wire, many = WIRES[self.job.blueprint.config.activations], 1 << 10
        return wire.size((many,), np.dtype(f"u{self.job.itemsize}")) / many

    def _between(self, elements: int) -> float:
        """Return the time to send the activations of a micro-batch to the next stage."""
        nbytes = math.ceil(self.samples * elements * self._wire)
        return self.links.seconds("pipeline", "send", nbytes, 1) + self.links.waiting("pipeline")

    def _simulate(
        self,
        compute: list[tuple[float, float]],
        traffic: list[tuple[float, float]],
        exchange: list[float],
    ) -> Timeline:
        """Simulate the pipeline schedule, including the gradient all-reduce."""
        blueprint = self.job.blueprint
        largest = max((stage.inputs for stage in self.stages[1:]), default=0)
        return simulate(
            SCHEDULES[blueprint.config.schedule],
            self.micro_batches,
            [busy[0] + other[0] for busy, other in zip(compute, traffic, strict=True)],
            [busy[1] + other[1] for busy, other in zip(compute, traffic, strict=True)],
            self._between(largest),
            chunks=blueprint.chunks(self.mesh),
            exchange=exchange,
        )

    def _sums(self, stage: Stage) -> Iterator[tuple[str, int]]:
        """Yield (mesh axis, number of gradient elements that are all-reduced along it per step)."""
        yield "sequence", stage.parameters
        yield "expert", stage.parameters - stage.own_experts
        yield "data", stage.parameters

    def _gradients(self, stage: Stage) -> float:
        """Return the gradient communication time that does not overlap with the last backward pass.

        Within a node there is no overlap, because the cores that compute also copy the data. Tied
        parameters add two messages: the owning stage sends their values to the stage that holds a
        copy, and receives the gradients of that copy.
        """
        seconds = {axis: self.links.seconds(axis, "sum", n) for axis, n in self._sums(stage)}
        hidden = 0.0
        if self.links.leaves_node("data"):
            _, hidden = self._compute(stage)
        copies = 2 * self.links.seconds("pipeline", "send", stage.copies)
        return sum(seconds.values()) - min(hidden, seconds["data"]) + copies

    def _update(self, stage: Stage) -> float:
        """Return the time of the optimizer step, which is memory-bound."""
        local = stage.parameters / self.state_shards
        return self.machine.reduce_seconds(FLOAT_BYTES * local * (1 + self.job.buffers))

    @property
    def _buffers(self) -> float:
        """Memory for parameters and gradients, as a multiple of the parameter size."""
        if self.job.zero:  # the unsharded buffers, plus one parameter and one gradient shard
            return 3 - self.job.zero + 2 / self.mesh.data
        return 2 + (self.micro_batches - 1).bit_length()

    def _memory(self, timeline: Timeline) -> Memory:
        """Return the memory use of the stage that needs the most."""
        per_stage = []
        for stage, kept in zip(self.stages, timeline.in_flight, strict=True):
            state = FLOAT_BYTES * stage.parameters * self.job.buffers
            elements = self.samples * (stage.activations + stage.inputs)
            per_stage.append(
                Memory(
                    FLOAT_BYTES * (int(stage.parameters * self._buffers) + 2 * stage.copies),
                    state // self.state_shards,
                    int(elements * 2 * kept * self.job.itemsize),
                )
            )
        return max(per_stage, key=lambda memory: memory.total)

    def _sent(self) -> dict[str, float]:
        """Return the bytes sent along each mesh axis by the pipeline stage that sends the most."""
        per_stage = []
        for number, stage in enumerate(self.stages):
            sent = dict.fromkeys(vars(self.mesh), 0.0)
            passes = self.micro_batches * self.samples
            for message in stage.messages:
                times = passes * self.job.itemsize * (message.forward + message.backward)
                sent[message.axis] += times * self.links.sent(
                    message.axis, message.kind, message.elements
                )
            boundary = 0
            if number + 1 < len(self.stages):  # activations go to the next stage
                boundary += self.stages[number + 1].inputs
            if number > 0:  # their gradients go to the previous stage
                boundary += stage.inputs
            sent["pipeline"] = self._wire * passes * boundary
            sent["pipeline"] += FLOAT_BYTES * stage.copies
            for axis, elements in self._sums(stage):
                sent[axis] += FLOAT_BYTES * self.links.sent(axis, "sum", elements)
            per_stage.append(sent)
        return max(per_stage, key=lambda sent: sum(sent.values()))
