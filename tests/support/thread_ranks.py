"""Runs any number of ranks as threads of this process, with a stand-in for their communicator.

One rank runs at a time, in a seeded order, so a deadlock fails at once. As MPI may do, the
communicator buffers no message, and copies one at any time between its match and its wait.
`thread_nodes.py` adds what strategies need.
"""

import operator
from collections import defaultdict
from dataclasses import replace
from functools import partial, reduce

import numpy as np
import pytest

import mpidl
from mpidl.collectives import Group
from mpidl.comm import activity, mpi
from mpidl.comm.context import using_ranks
from tests.support.turns import Deadlock, Scheduler


class ThreadJob(Scheduler):
    """The ranks of one job, and their pending calls.

    Args:
        nodes: The node of each rank.
        latency: The longest simulated time until `Test` sees a message. With None, `Test` waits.
    """

    def __init__(self, nodes, seed, latency=None):
        super().__init__(seed)
        self.nodes = nodes
        self.latency = latency
        self.rounds = defaultdict(dict)
        self.unmatched = defaultdict(list)
        self.communicators = set()  # that were created and not freed, on any rank


def _as_bytes(buffer):
    return np.frombuffer(buffer, np.uint8)


class _Message(dict):
    def deliver(self):
        if "done" not in self:
            assert self["receive"].size == self["send"].size
            self["receive"][:] = self["send"]
            self["done"] = True


class ThreadRequest:
    def __init__(self, complete=lambda: None, poll=lambda: True):
        self.Wait = complete
        self._poll = poll

    def Test(self):
        if is_complete := self._poll():
            self.Wait()
        return is_complete

    @staticmethod
    def Waitall(requests):
        for request in requests:
            request.Wait()


class ThreadComm:
    """The part of mpi4py's communicator that mpidl needs. `sent` lists (method, elements)."""

    activity = None

    def __init__(self, job, rank, world, name=()):
        self.sent = []
        self.job = job
        self.world = world  # its members, as ranks of the job
        self.rank = rank
        self._name = name
        self._count = 0

    def Get_rank(self):
        return self.rank

    def Get_size(self):
        return len(self.world)

    def _exchange(self, call, value=None):
        self._count += 1
        values = self.job.rounds[self._name, self._count, call]
        values[self.rank] = value
        self.job.wait(lambda: len(values) == len(self.world))
        return [values[rank] for rank in sorted(values)]

    def allgather(self, value):
        return self._exchange("allgather", value)

    def bcast(self, value):
        return self._exchange("bcast", value)[0]

    def allreduce(self, value):
        return reduce(operator.add, self._exchange("allreduce", value))

    def Split(self, color, key=0):
        own = self.world[self.rank]
        choices = sorted(self._exchange("Split", (key, self.rank, own, color)))
        world = [rank for *_, rank, other in choices if other == color]
        part = ThreadComm(self.job, world.index(own), world, (*self._name, self._count, color))
        part.sent = self.sent
        self.job.communicators.add(part)
        return part

    def Split_type(self, kind, key):
        return self.Split(self.job.nodes[self.world[self.rank]], key)

    def Clone(self):
        return self.Split(0, self.rank)

    def Free(self):
        self.job.communicators.discard(self)

    def Barrier(self):
        self._exchange("Barrier")

    def Ibarrier(self):
        return ThreadRequest(self.Barrier)

    def Bcast(self, array, root=0):
        value = self._exchange(("Bcast", root), array.copy())[root]
        if self.rank != root:
            array[...] = value

    def Allgather(self, local, whole):
        whole.flat = np.concatenate(self._exchange("Allgather", local.flatten()))

    def Allgatherv(self, local, target):
        self.Allgather(local, target[0])

    def Allreduce(self, local, total, op=None):
        MPI = mpi.load()
        index = [MPI.SUM, MPI.PROD, MPI.MIN, MPI.MAX].index(op or MPI.SUM)
        combine = (np.add, np.multiply, np.fmin, np.fmax)[index]  # Open MPI may drop a NaN
        if local is MPI.IN_PLACE:
            local = total
        total[...] = reduce(combine, self._exchange(("Allreduce", index), local.copy()))

    def _post(self, side, buffer, source, dest, tag):
        if mpi.load().PROC_NULL in (source, dest):
            return ThreadRequest()
        assert 0 <= tag < 2**15  # the range that every MPI library supports
        queue = self.job.unmatched[self._name, source, dest, tag]
        if queue and side not in queue[0]:
            message = queue.pop(0)
        else:
            queue.append(message := _Message())
        message[side] = _as_bytes(buffer)
        if len(message) > 1 and self.job.rng.random() < 0.5:
            message.deliver()

        def complete():
            self.job.wait(lambda: len(message) > 1)
            message.deliver()

        if self.job.latency is None:
            return ThreadRequest(complete)
        arrival = self.job.now + self.job.rng.choice([0, 0, self.job.latency])
        return ThreadRequest(
            complete, lambda: self.job.poll(len(message) > 1 and self.job.now >= arrival)
        )

    def Isend(self, buffer, dest, tag=0, *, method="Isend"):
        self.sent.append((method, len(buffer)))
        return self._post("send", buffer, self.rank, dest, tag)

    def Irecv(self, buffer, source, tag=0):
        return self._post("receive", buffer, source, self.rank, tag)

    def Send(self, buffer, dest, tag=0):
        self.Isend(buffer, dest, tag, method="Send").Wait()

    def Recv(self, buffer, source, tag=0, status=None):
        if status is not None:  # only then may the source be unknown, or the message shorter
            self.Probe(source, tag, status)
            source, buffer = status.Get_source(), _as_bytes(buffer)[: status.Get_count()]
        self.Irecv(buffer, source, tag).Wait()

    def Sendrecv(self, outgoing, dest, send_tag, incoming, source, receive_tag):
        sending = self.Isend(outgoing, dest, send_tag, method="Sendrecv")
        self.Recv(incoming, source, receive_tag)
        sending.Wait()

    def _list_arrived(self, source, tag):
        sources = range(len(self.world)) if source == mpi.load().ANY_SOURCE else [source]
        queues = {rank: self.job.unmatched[self._name, rank, self.rank, tag] for rank in sources}
        return [(rank, q[0]["send"]) for rank, q in queues.items() if q and "send" in q[0]]

    def Probe(self, source, tag, status):
        self.job.wait(lambda: self._list_arrived(source, tag))
        source, message = self.job.rng.choice(self._list_arrived(source, tag))
        status.Set_source(source)
        status.Set_elements(mpi.load().BYTE, message.size)

    def Iprobe(self, source, tag, status):
        if has_arrived := self.job.poll(bool(self._list_arrived(source, tag))):
            self.Probe(source, tag, status)
        return has_arrived


class ThreadGroup(Group):
    """A group without shared memory. With `piece`, each rank is a node of a TCP network."""

    protected = shares = _may_become_mixed = False
    shared = fast = _unequal = _backends = None
    mixed = True  # device arrays go through the host
    requests = ThreadRequest

    def __init__(self, context, piece=0):
        self.piece = piece
        super().__init__(context.comm, name="threads")
        self.forget()

    def _connect(self, comm):
        self.comm = comm
        self.nobody = mpi.load().PROC_NULL
        self.nodes = tuple(range(self.size)) if self.piece else (0,) * self.size
        self.node_count = len(set(self.nodes))


def on_ranks(size, function, seed=0):
    """Return `function(context)` of each rank, or raise the error that all ranks raise."""
    return run_job(ThreadJob([0] * size, seed), function)


def run_job(job, function):
    """Do as `on_ranks` for a `ThreadJob`."""
    size = len(job.nodes)
    results = [None] * size
    errors = job.errors

    def run(rank):
        comm = ThreadComm(job, rank, list(range(size)))
        results[rank] = function(replace(process, comm=comm, rank=rank, size=size))

    def number_ranks(comm, original=activity.numbers_in_world):
        return comm.world if isinstance(comm, ThreadComm) else original(comm)

    # `using_ranks` restores the default, which the ranks share.
    with using_ranks(mpidl.init()) as process, pytest.MonkeyPatch.context() as patch:
        patch.setattr(activity, "numbers_in_world", number_ranks)
        patch.setattr(activity, "_meetings", {})
        for rank in range(size):
            job.spawn(rank, partial(run, rank))
        job.run()
    if errors and isinstance(errors[-1], Deadlock):
        raise AssertionError("ranks were left waiting") from errors[0]
    if errors:
        is_shared = len(errors) == size and len(set(map(str, errors))) == 1
        if not (is_shared or isinstance(errors[0], AssertionError)):
            raise AssertionError(f"the ranks have not raised one error: {errors}") from errors[0]
        raise errors[0]
    return results
