"""Runs any number of ranks as threads of this process, with a stand-in for their communicator.

One rank runs at a time, in a seeded order, so a deadlock fails at once. As MPI may do, the
communicator buffers no message, and copies one at any time between its match and its wait.
"""

import random
import threading
from collections import defaultdict
from dataclasses import replace
from functools import reduce

import numpy as np

import mpidl
from mpidl.collectives import Group
from mpidl.comm import mpi
from mpidl.comm.context import using_ranks


class Deadlock(BaseException):
    """All ranks that have not ended are waiting."""


class _Job:
    def __init__(self, size, seed):
        self.size = size
        self.rng = random.Random(seed)
        self.turns = [threading.Semaphore(0) for _ in range(size)]
        self.waiting = dict.fromkeys(range(size), lambda: True)
        self.rounds = defaultdict(dict)
        self.unmatched = defaultdict(list)

    def pass_turn(self):
        ready = [rank for rank, is_ready in self.waiting.items() if is_ready()]
        if self.waiting:
            rank = self.rng.choice(ready or list(self.waiting))
            del self.waiting[rank]
            self.turns[rank].release()

    def wait(self, rank, is_ready):
        if not is_ready():
            self.waiting[rank] = is_ready
            self.pass_turn()
            self.turns[rank].acquire()
        if not is_ready():
            raise Deadlock


def _as_bytes(buffer):
    return np.frombuffer(buffer, np.uint8)


class _Message(dict):
    def deliver(self):
        if "done" not in self:
            assert self["receive"].size == self["send"].size
            self["receive"][:] = self["send"]
            self["done"] = True


class ThreadRequest:
    def __init__(self, complete=lambda: None):
        self.Wait = complete

    def Test(self):
        self.Wait()
        return True

    @staticmethod
    def Waitall(requests):
        for request in requests:
            request.Wait()


class ThreadComm:
    """The part of mpi4py's communicator that mpidl needs. `sent` lists (method, elements)."""

    activity = None

    def __init__(self, job, rank):
        self.sent = []
        self._job = job
        self._rank = rank
        self._count = 0

    def Get_rank(self):
        return self._rank

    def Get_size(self):
        return self._job.size

    def _exchange(self, call, value=None):
        self._count += 1
        values = self._job.rounds[self._count, call]
        values[self._rank] = value
        self._job.wait(self._rank, lambda: len(values) == self._job.size)
        return [values[rank] for rank in sorted(values)]

    def allgather(self, value):
        return self._exchange("allgather", value)

    def Split(self, color, key):
        assert len(set(self._exchange("Split", color))) == 1
        return self

    def Free(self):
        pass

    def Barrier(self):
        self._exchange("Barrier")

    def Ibarrier(self):
        return ThreadRequest(self.Barrier)

    def Bcast(self, array, root=0):
        value = self._exchange(("Bcast", root), array.copy())[root]
        if self._rank != root:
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
        queue = self._job.unmatched[source, dest, tag]
        if queue and side not in queue[0]:
            message = queue.pop(0)
        else:
            queue.append(message := _Message())
        message[side] = _as_bytes(buffer)
        if len(message) > 1 and self._job.rng.random() < 0.5:
            message.deliver()

        def complete():
            self._job.wait(self._rank, lambda: len(message) > 1)
            message.deliver()

        return ThreadRequest(complete)

    def Isend(self, buffer, dest, tag=0, *, method="Isend"):
        self.sent.append((method, len(buffer)))
        return self._post("send", buffer, self._rank, dest, tag)

    def Irecv(self, buffer, source, tag=0):
        return self._post("receive", buffer, source, self._rank, tag)

    def Send(self, buffer, dest, tag=0):
        self.Isend(buffer, dest, tag, method="Send").Wait()

    def Recv(self, buffer, source, tag=0):
        self.Irecv(buffer, source, tag).Wait()

    def Sendrecv(self, outgoing, dest, send_tag, incoming, source, receive_tag):
        sending = self.Isend(outgoing, dest, send_tag, method="Sendrecv")
        self.Recv(incoming, source, receive_tag)
        sending.Wait()

    def Probe(self, source, tag, status):
        queue = self._job.unmatched[source, self._rank, tag]
        self._job.wait(self._rank, lambda: queue)
        status.Set_elements(mpi.load().BYTE, queue[0]["send"].size)


class ThreadGroup(Group):
    """A group without shared memory. With `piece`, each rank is a node of a TCP network."""

    protected = shares = _may_become_mixed = False
    shared = fast = _unequal = None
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
    job = _Job(size, seed)
    results = [None] * size
    errors = []

    def run(rank):
        job.turns[rank].acquire()
        try:
            comm = ThreadComm(job, rank)
            results[rank] = function(replace(process, comm=comm, rank=rank, size=size))
        except BaseException as error:
            errors.append(error)
        job.pass_turn()

    threads = [threading.Thread(target=run, args=[rank], daemon=True) for rank in range(size)]
    with using_ranks(mpidl.init()) as process:  # restores the default, which the ranks share
        for thread in threads:
            thread.start()
        job.pass_turn()
        for thread in threads:
            thread.join()
    if errors and isinstance(errors[-1], Deadlock):
        raise AssertionError("ranks were left waiting") from errors[0]
    if errors:
        is_shared = len(errors) == size and len(set(map(str, errors))) == 1
        if not (is_shared or isinstance(errors[0], AssertionError)):
            raise AssertionError(f"the ranks have not raised one error: {errors}") from errors[0]
        raise errors[0]
    return results
