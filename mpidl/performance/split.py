"""Compares the ways to divide a model among ranks: time of a step, memory, messages.

Each way is the real one: the layers are divided as a run would (`stages`), the schedule of the
pipeline is played (`mpidl.parallel.pipeline.simulate`), messages take what the cost model says
(`links`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

import numpy as np

from mpidl.collectives.algorithms import ALL_GATHER, exchange_pairs
from mpidl.errors import ConfigError, MpidlError
from mpidl.former import provide_former_names
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.pipeline.schedule import SCHEDULES
from mpidl.parallel.pipeline.simulate import Timeline, simulate
from mpidl.parallel.pipeline.wire import WIRES
from mpidl.performance.cost import predict
from mpidl.performance.machine import Machine
from mpidl.performance.stages import Blueprint, Divider, Kind, LayerMessage, Stage
from mpidl.performance.step import USUAL, candidates, expected_slowest

FASTEST_VARYING = ("tensor", "sequence", "pipeline", "expert", "data")

BUCKET = 25 << 18  # elements that are exchanged at once; the usual size of a bucket


class Links:
    """The network between the ranks of each axis.

    Ranks of an axis are apart by the sizes of the axes that vary faster. Those of all groups that
    have ranks on a node talk at the same time and share what leads out of it.
    """

    def __init__(self, machine: Machine, mesh: Mesh) -> None:
        self.sizes: dict[str, int] = vars(mesh)
        self._wait = machine.wait_us * 1e-6 / max(1, machine.ranks_per_node - 1)
        self._machines: dict[str, Machine] = {}
        self._known: dict[tuple[str, Kind, int, int], float] = {}
        apart = 1
        for axis in FASTEST_VARYING:
            size = self.sizes[axis]
            inside = max(1, min(size, machine.ranks_per_node // apart))
            groups = max(1, min(machine.ranks_per_node, apart * size) // inside)
            self._machines[axis] = replace(
                machine,
                ranks_per_node=inside,
                bandwidth_gb_s=machine.bandwidth_gb_s / groups,
                memory_gb_s=machine.memory_gb_s / groups,
            )
            apart *= size

    def leaves_node(self, axis: str) -> bool:
        """Whether ranks of an axis are on several nodes."""
        return self.sizes[axis] > self._machines[axis].ranks_per_node

    def waiting(self, axis: str) -> float:
        """Seconds until all ranks of an axis that compute are ready for an exchange.

        Where few take part, there are few to wait for.
        """
        return self._wait * (self.sizes[axis] - 1)

    def seconds(self, axis: str, kind: Kind, elements: int, itemsize: int = 4) -> float:
        """Of one exchange.

        Args:
            axis: Whose ranks take part.
            kind: What is exchanged, see `LayerMessage`.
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
        if kind == "pass":
            remote, flows = self.leaves_node(axis), machine.ranks_per_node
            return machine.message_seconds(elements * itemsize, remote, 1 if remote else flows)
        if elements > BUCKET:  # these go one after another
            return elements / BUCKET * self.seconds(axis, kind, BUCKET, itemsize)
        if kind == "sum":
            every = candidates(machine, size).values()
            return min(predict(one, elements, size, machine, itemsize) for one in every)
        if kind == "gather":
            return predict(ALL_GATHER["ring"], elements, size, machine, itemsize)
        return predict(exchange_pairs, 2 * elements, size, machine, itemsize)

    def sent(self, axis: str, kind: Kind, elements: float) -> float:
        """Elements that a rank sends in one exchange, at least."""
        size = self.sizes[axis]
        if kind == "pass":
            return elements if size > 1 else 0.0
        return elements * (size - 1) / size * (2 if kind == "sum" else 1)


CALL = 1e-5  # seconds of Python for one pass of a layer
# Of the time in which a rank waits, where ranks share cores: the others compute meanwhile, but MPI
# waits by polling, and so takes some of their time. Measured: 0 to 0.4.
POLLING = 0.2
REAL = 4  # bytes of parameters, gradients and the optimizer's state


@dataclass(frozen=True)
class DividedTraining:
    """A training that is to be divided.

    Attributes:
        global_batch: Samples of a step.
        micro_batches: Number of micro-batches of a step, over all replicas.
        buffers: Number of buffers of the optimizer, each as large as the parameters.
        itemsize: Bytes of an activation.
        zero: Stage of the strategy zero: replicas divide the state of the optimizer (1), gradients
            (2) and parameters too (3); 0: another strategy.
        spread: Relative spread of the time of ranks, see `Work`.
    """

    blueprint: Blueprint
    global_batch: int
    micro_batches: int
    buffers: int
    itemsize: int = 4
    zero: int = 0
    spread: float = USUAL


@dataclass(frozen=True)
class Memory:
    """Bytes on the rank that needs the most.

    Attributes:
        parameters: Parameters with their gradients, the sums of gradients over micro-batches, and
            copies of tied parameters; where replicas divide them, without the buckets that are in
            use.
        state: State of the optimizer.
        activations: Activations and their gradients, of all micro-batches that are kept at once.
    """

    parameters: int = 0
    state: int = 0
    activations: int = 0

    @property
    def total(self) -> int:
        """All of them."""
        return self.parameters + self.state + self.activations


@dataclass(frozen=True)
class MeshPlan:
    """One way to divide a model.

    Attributes:
        refused: Why it is impossible; empty: it is possible.
        seconds: Time of a step; infinite if it is impossible.
        bubble: Share of the passes and exchanges in which a stage waits for others.
        memory: What the fullest rank needs.
        sent: Bytes that a rank sends in a step at least, by axis.
        parts: Seconds of the step: "compute", "waiting" (of stages), "messages" (within passes),
            "gradients" (of replicas), "update".
    """

    mesh: Mesh
    refused: str = ""
    seconds: float = math.inf
    bubble: float = 0.0
    memory: Memory = field(default_factory=Memory)
    sent: dict[str, float] = field(default_factory=dict)
    parts: dict[str, float] = field(default_factory=dict)


def meshes(ranks: int) -> Iterator[Mesh]:
    """All ways to put some ranks on the five axes."""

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
    """All meshes, the fastest first, impossible ones last.

    Args:
        memory_limit: Bytes that a rank may use.
        check: Raises an `MpidlError` for what the run cannot do for other reasons.
    """
    divider = Divider(job.blueprint)
    found = []
    for mesh in meshes(ranks):
        try:
            check(mesh)
            way = plan_mesh(job, machine, mesh, divider)
        except MpidlError as error:
            way = MeshPlan(mesh, error.what)
        if way.memory.total > memory_limit:
            needed = f"more than {memory_limit / 2**30:.3g} GiB on a rank"
            way = replace(way, refused=needed)
        found.append(way)
    return sorted(found, key=lambda way: (bool(way.refused), way.seconds))


def plan_mesh(
    job: DividedTraining, machine: Machine, mesh: Mesh, divider: Divider | None = None
) -> MeshPlan:
    """Time and memory of one mesh.

    Args:
        divider: Cuts the model; saves time where several meshes are planned. None: a new one.

    Raises:
        MpidlError: It is impossible.
    """
    replicas = mesh.data * mesh.expert
    if replicas > job.global_batch:
        raise ConfigError(
            f"the batch has {job.global_batch} sample(s), too few for some replicas",
            setting="train.global_batch",
            remedy=f"use at most {job.global_batch} replicas, or larger batches",
        )
    stages = (divider or Divider(job.blueprint)).stages(mesh)
    return _Plan(job, machine, mesh, stages).way()


class _Plan:
    """The step of one mesh."""

    def __init__(
        self, job: DividedTraining, machine: Machine, mesh: Mesh, stages: list[Stage]
    ) -> None:
        self.job, self.machine, self.mesh, self.stages = job, machine, mesh, stages
        self.links = Links(machine, mesh)
        replicas = mesh.data * mesh.expert
        each, rest = divmod(job.micro_batches, replicas)
        self.micro_batches = 1 if rest else each  # of this replica, as `Feed` has them
        self.samples = job.global_batch / replicas / self.micro_batches

    def way(self) -> MeshPlan:
        """Time, memory and messages."""
        compute = [self._compute(stage) for stage in self.stages]
        talk = [self._talk(stage) for stage in self.stages]
        exchange = [self._gradients(stage) for stage in self.stages]
        timeline = self._play(compute, talk, exchange)
        own = self.micro_batches * sum(map(sum, compute)) / len(compute)
        messages = self.micro_batches * sum(map(sum, talk)) / len(talk)
        gradients = sum(exchange) / len(exchange)
        waiting = timeline.seconds - own - messages - gradients
        if self._shares_cores:
            waiting *= POLLING
        update = max(map(self._update, self.stages))
        return MeshPlan(
            self.mesh,
            seconds=own + messages + waiting + gradients + update,
            bubble=max(0.0, timeline.bubble),
            memory=self._memory(timeline),
            sent=self._sent(),
            parts={
                "compute": own,
                "waiting": max(0.0, waiting),
                "messages": messages,
                "gradients": gradients,
                "update": update,
            },
        )

    @property
    def _shares_cores(self) -> bool:
        """Whether there are more ranks than cores on a node."""
        ranks = min(self.machine.ranks_per_node, self.mesh.data * self.mesh.model)
        return 0 < self.machine.cores_per_node < ranks

    def _compute(self, stage: Stage) -> tuple[float, float]:
        """Seconds of both passes of a micro-batch while all ranks compute, without messages.

        Parameters are read in both; gradients are written, and added to those of the micro-batches
        before. A sum is three such ways through memory.
        """
        ranks = self.mesh.data * self.mesh.model
        slower = 1 + self.job.spread * expected_slowest(ranks)
        calls, rate = stage.layers * CALL, self.machine.gflops * 1e9
        moving = self.machine.reduce_seconds(self.samples * stage.activations * self.job.itemsize)
        weights = self.machine.reduce_seconds(REAL * stage.parameters) / 3
        forward = self.samples * stage.forward / rate + moving + weights + calls
        backward = self.samples * stage.backward / rate + 2 * moving + 5 * weights + calls
        return slower * forward, slower * backward

    def _talk(self, stage: Stage) -> tuple[float, float]:
        """Seconds of the messages within a forward and a backward pass."""
        forward = sum(one.forward * self._exchange(one) for one in stage.messages)
        return forward, sum(one.backward * self._exchange(one) for one in stage.messages)

    def _exchange(self, one: LayerMessage) -> float:
        elements = math.ceil(one.elements * self.samples)
        travel = self.links.seconds(one.axis, one.kind, elements, self.job.itemsize)
        return travel + self.links.waiting(one.axis)

    @property
    def _wire(self) -> float:
        """Bytes of an activation between stages."""
        wire, many = WIRES[self.job.blueprint.config.activations], 1 << 10
        return wire.size((many,), np.dtype(f"u{self.job.itemsize}")) / many

    def _between(self, elements: int) -> float:
        """Seconds until the next stage has the activations of a micro-batch."""
        nbytes = math.ceil(self.samples * elements * self._wire)
        return self.links.seconds("pipeline", "pass", nbytes, 1) + self.links.waiting("pipeline")

    def _play(
        self,
        compute: list[tuple[float, float]],
        talk: list[tuple[float, float]],
        exchange: list[float],
    ) -> Timeline:
        """The passes of all stages, and their exchanges of gradients."""
        blueprint = self.job.blueprint
        largest = max((stage.inputs for stage in self.stages[1:]), default=0)
        return simulate(
            SCHEDULES[blueprint.config.schedule],
            self.micro_batches,
            [own[0] + other[0] for own, other in zip(compute, talk, strict=True)],
            [own[1] + other[1] for own, other in zip(compute, talk, strict=True)],
            self._between(largest),
            chunks=blueprint.chunks(self.mesh),
            exchange=exchange,
        )

    def _sums(self, stage: Stage) -> Iterator[tuple[str, int]]:
        """Gradients that are summed at the end of a step, by axis."""
        yield "sequence", stage.parameters
        yield "expert", stage.parameters - stage.own_experts
        yield "data", stage.parameters

    def _gradients(self, stage: Stage) -> float:
        """Seconds of these sums that the last backward pass does not hide, and of tied parameters.

        Inside a node the cores carry messages, so nothing is hidden. Copies of tied parameters get
        their values, and give back gradients.
        """
        seconds = {axis: self.links.seconds(axis, "sum", n) for axis, n in self._sums(stage)}
        hidden = self._compute(stage)[1] if self.links.leaves_node("data") else 0.0
        copies = 2 * self.links.seconds("pipeline", "pass", stage.copies)
        return sum(seconds.values()) - min(hidden, seconds["data"]) + copies

    def _update(self, stage: Stage) -> float:
        """Seconds of the optimizer, which moves its buffers through memory."""
        own = stage.parameters / (self.mesh.data if self.job.zero else 1)
        return self.machine.reduce_seconds(REAL * own * (1 + self.job.buffers))

    @property
    def _buffers(self) -> float:
        """Memory of parameters and gradients, in buffers as long as the parameters."""
        if self.job.zero:  # whole ones, and a shard of each, in which micro-batches are summed
            return 3 - self.job.zero + 2 / self.mesh.data
        return 1 + self.micro_batches.bit_length()

    def _memory(self, timeline: Timeline) -> Memory:
        """Of the stage that needs the most."""
        found = []
        for stage, kept in zip(self.stages, timeline.in_flight, strict=True):
            state = REAL * stage.parameters * self.job.buffers
            elements = self.samples * (stage.activations + stage.inputs)
            found.append(
                Memory(
                    REAL * (int(stage.parameters * self._buffers) + 2 * stage.copies),
                    state // (self.mesh.data if self.job.zero else 1),
                    int(elements * 2 * kept * self.job.itemsize),
                )
            )
        return max(found, key=lambda memory: memory.total)

    def _sent(self) -> dict[str, float]:
        """Bytes of the stage that sends the most."""
        every = []
        for number, stage in enumerate(self.stages):
            sent = dict.fromkeys(vars(self.mesh), 0.0)
            passes = self.micro_batches * self.samples
            for one in stage.messages:
                times = passes * self.job.itemsize * (one.forward + one.backward)
                sent[one.axis] += times * self.links.sent(one.axis, one.kind, one.elements)
            after = self.stages[number + 1].inputs if number + 1 < len(self.stages) else 0
            sent["pipeline"] = self._wire * passes * (after + (stage.inputs if number else 0))
            sent["pipeline"] += REAL * stage.copies
            for axis, elements in self._sums(stage):
                sent[axis] += REAL * self.links.sent(axis, "sum", elements)
            every.append(sent)
        return max(every, key=lambda sent: sum(sent.values()))


provide_former_names(__name__)
