"""Tied parameters (shared weights) that are used by several pipeline stages.

One stage owns each tied parameter, and the other stages hold copies. The owner sends the values at
the start of a step, and the copies send their gradients back at the end. The optimizer, strategies
and checkpoints therefore see a single parameter. Megatron-LM updates every copy instead, which
keeps them equal only if all stages compute bitwise identical updates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from mpidl.backend import Array
from mpidl.collectives import Group
from mpidl.collectives.group import share_within_run
from mpidl.collectives.schedule import segments
from mpidl.comm import objects
from mpidl.comm.resources import free_with_run
from mpidl.nn import FlatParameters
from mpidl.parallel.pipeline.neighbors import ACTIVATIONS as VALUES
from mpidl.parallel.pipeline.neighbors import GRADIENTS, Neighbors

MAX_MESSAGE_BYTES = 1 << 30  # bytes of one message: MPI libraries count in 32 bits


class TiedCopies:
    """Synchronizes copies of tied parameters. Construction and all methods are collective.

    Args:
        parameters: Parameters of this rank's stages.
        stages: The ranks of the pipeline.

    Attributes:
        names: The parameters of which some stage holds a copy.
        outdated: Whether the copies may differ from the owner's values.
    """

    def __init__(self, parameters: FlatParameters, stages: Group) -> None:
        self.parameters = parameters
        self.rank = stages.rank
        self.outdated = True
        gathered: list[tuple[list[str], list[str]]] = []
        if stages.size > 1:
            local = list(parameters.tied_copies), list(parameters.slots)
            gathered = objects.allgather(stages.comm, local, tuple[list[str], list[str]])
        self.names = sorted({name for copied, _ in gathered for name in copied})
        self._users = [
            [rank for rank, (copied, _) in enumerate(gathered) if name in copied]
            for name in self.names
        ]
        self._owners = [
            next(rank for rank, (_, owned) in enumerate(gathered) if name in owned)
            for name in self.names
        ]
        if self.names:
            group = free_with_run(share_within_run(Group(stages.comm, name="tied parameters")))
            self._messages = Neighbors(group, parameters.ops)

    def renew(self) -> None:
        """Send each tied parameter's value from its owner to the stages that hold a copy."""
        self.outdated = False
        owned = [number for number, owner in enumerate(self._owners) if owner == self.rank]
        if owned:
            self.parameters.refresh()
        for number in owned:
            name = self.names[number]
            self.parameters.storage.enter(name)
            value = self.parameters.compute_value(name)
            for user in self._users[number]:
                self._send(value, user, VALUES, number)
        for number, name in enumerate(self.names):
            if self.rank in self._users[number]:
                copy = self.parameters.tied_copies[name]
                self._take(copy.value, self._owners[number], VALUES, number)

    def give_back(self, chunk: int, finish: Callable[[Array], None]) -> None:
        """Send the gradients of one stage's copies of tied parameters to the owning stages.

        Args:
            chunk: Index of the stage among this rank's stages.
            finish: Called with each gradient before it is sent.
        """
        for spec in self.parameters.ties.copied[chunk] if self.names else ():
            gradient = self.parameters.tied_copies[spec.name].gradient
            number = self.names.index(spec.name)
            finish(gradient)
            self._send(gradient, self._owners[number], GRADIENTS, number)
            gradient[...] = 0

    def collect(self, start: int, stop: int) -> None:
        """Receive and add the copies' gradients for tied parameters in the flat range [start,
        stop).
        """
        for number, name in enumerate(self.names):
            slot = self.parameters.slots.get(name)
            if slot is None or not start <= slot.start < stop:
                continue
            gradient = self.parameters.gradient(name)
            arrived = self.parameters.ops.xp.empty_like(gradient)
            for user in self._users[number]:
                self._take(arrived, user, GRADIENTS, number)
                gradient += arrived

    def finish(self) -> None:
        """Wait until everything has been sent."""
        if self.names:
            self._messages.finish()

    def free(self) -> None:
        """Free the communicator."""
        if self.names:
            self._messages.group.free()

    def _send(self, array: Array, to: int, tag: int, number: int) -> None:
        for piece in _pieces(array):
            self._messages.send(piece, to, tag, number)

    def _take(self, into: Array, source: int, tag: int, number: int) -> None:
        for piece in _pieces(into):
            self._messages.take(piece, source, tag, number)


def _pieces(array: Array) -> Iterator[Array]:
    """Yield views of a contiguous array that each fit in one MPI message."""
    flat = array.reshape(-1)
    for start, stop in segments((0, flat.size), MAX_MESSAGE_BYTES // flat.itemsize):
        yield flat[start:stop]
