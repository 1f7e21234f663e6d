"""Places thread ranks on nodes, so that groups, strategies and staging run on them unchanged.

Windows, shared arrays, background threads and their clock are simulated. One seed therefore fixes
the order of all events, and a rank can be slow without costing time.
"""

import math
from copy import copy
from dataclasses import replace
from importlib import import_module
from types import SimpleNamespace

import numpy as np
import pytest

from mpidl.collectives import Group
from mpidl.comm import mpi
from tests.support.thread_ranks import ThreadComm, ThreadGroup, ThreadJob, run_job

ASYNCHRONOUS = "mpidl.sync.asynchronous"


class _Window:
    """Replaces `collectives.Window`. Another rank may run before each access."""

    def __init__(self, comm, count, dtype):
        self._comm = comm.Clone()
        own = np.zeros(count, dtype)
        self._arrays = comm.allgather(own)
        self.win = SimpleNamespace(tomemory=lambda: own, Sync=lambda: None)
        self.free = self._comm.Free

    def _reach(self, rank, offset, count):
        self._comm.job.sleep(0)
        return self._arrays[rank][offset : offset + count]

    def get(self, rank, out, offset):
        out[...] = self._reach(rank, offset, out.size)

    def accumulate(self, rank, values, offset):
        elements = self._reach(rank, offset, values.size)
        elements += values

    def reset(self, rank):
        self._reach(rank, 0, 1)[:] = 0

    def fetch_and_add(self, rank, offset=0, increment=1):
        counter = self._reach(rank, offset, 1)
        counter += increment
        return int(counter[0]) - increment


def _simulate_threading(job):
    class Thread:
        ident = None

        def __init__(self, target, name, daemon):
            self._target = target

        def start(self):
            self.ident = job.spawn(job.current.rank, self._target)

        def join(self):
            job.wait(lambda: self.ident.has_ended)

    class Event:
        flag = False

        def set(self):
            self.flag = True

        def clear(self):
            self.flag = False

        def wait(self, seconds=math.inf):
            job.wait(lambda: self.flag, seconds)
            return self.flag

    class Lock:
        is_held = False

        def __enter__(self):
            job.wait(lambda: not self.is_held)
            self.is_held = True

        def __exit__(self, *error):
            self.is_held = False
            job.sleep(0)

    return SimpleNamespace(Thread=Thread, Event=Event, Lock=Lock)


def _simulate_groups(patch, piece):
    def connect(group, comm):
        if not isinstance(comm, ThreadComm):
            return connect_process(group, comm)
        group.forget()
        group.__class__ = ThreadGroup
        group.mixed = False
        group.nobody = mpi.load().PROC_NULL
        group.comm = comm.Clone()
        group.node_comm = group.comm.Split_type(None, group.rank)
        hosts = [comm.job.nodes[rank] for rank in comm.world]
        group.nodes = tuple(map(list(dict.fromkeys(hosts)).index, hosts))
        group.node_count = len(set(hosts))
        group.piece = piece if group.node_count > 1 else 0

    connect_process = Group._connect
    patch.setattr(Group, "_connect", connect)


def _share_array(comm, count, dtype):
    return comm.allgather(np.zeros(count, dtype))[0]


def _simulate_machines(patch, job):
    clock = SimpleNamespace(sleep=job.sleep, monotonic=lambda: job.now)
    threads = _simulate_threading(job)
    for module, name, value in [
        (f"{ASYNCHRONOUS}.progress", "threading", threads),
        (f"{ASYNCHRONOUS}.progress", "time", clock),
        (f"{ASYNCHRONOUS}.progress", "os", SimpleNamespace(cpu_count=lambda: 2)),
        (f"{ASYNCHRONOUS}.progress", "drive_mpi", lambda: job.poll(False)),
        (f"{ASYNCHRONOUS}.parameter_server.one_sided", "time", clock),
        (f"{ASYNCHRONOUS}.memory", "Window", _Window),
        (f"{ASYNCHRONOUS}.memory", "clone", ThreadComm.Clone),
        (f"{ASYNCHRONOUS}.hogwild", "map_one_array", _share_array),
        (f"{ASYNCHRONOUS}.node_rows", "map_one_array", _share_array),
        ("mpidl.inference.jobs.counter", "Window", _Window),
        ("mpidl.data.staging.stage", "threading", threads),
        ("mpidl.data.staging.stage", "time", clock),
    ]:
        patch.setattr(import_module(module), name, value)


def _separate_state(job, local):
    """Give each rank its own values of some attributes, as a process would have."""

    def switch(old, new):
        if old != new:
            saved[old] = [getattr(owner, name) for owner, name, _ in local]
            for (owner, name, _), value in zip(local, saved[new], strict=True):
                setattr(owner, name, value)

    saved = {rank: [copy(value) for *_, value in local] for rank in range(len(job.nodes))}
    job.on_switch = switch


def on_nodes(nodes, function, seed=0, *, threads=True, piece=0, latency=0.002, local=()):
    """Do as `on_ranks`. A rank takes simulated time with `context.comm.job.sleep(seconds)`.

    Args:
        nodes: The node of each rank, such as (0, 0, 1).
        threads: Whether MPI provides MPI_THREAD_MULTIPLE.
        piece: Bytes per piece of a message between nodes, as over TCP.
        local: (owner, name, initial value) of each attribute that belongs to one process.
    """

    def run(context):
        MPI, node = mpi.load(), nodes[context.rank]
        placed = replace(
            context,
            node=node,
            nodes=len(set(nodes)),
            local_rank=nodes[: context.rank].count(node),
            local_size=nodes.count(node),
            thread_level=MPI.THREAD_MULTIPLE if threads else MPI.THREAD_FUNNELED,
        )
        return function(placed)

    job = ThreadJob(nodes, seed, latency)
    _separate_state(job, local)
    with pytest.MonkeyPatch.context() as patch:
        _simulate_groups(patch, piece)
        _simulate_machines(patch, job)
        return run_job(job, run)
