"""The part of the parameter server protocol that moves the rows of embedding tables.

Pull: at a lookup, a worker sends a ROWS request and the ids to each server that has some of the
rows, and receives their values. Push: each PUSH request is followed by the row count of every
table, and then by ids and gradients. All ids count from the first row of the server's block.
"""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import Group
from mpidl.collectives.schedule import block_range
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.nn.rows import (
    ABSENT,
    DENSE,
    RowIds,
    SparseTables,
    TableRows,
    check_ids,
    count_rows,
    unique_ids,
)
from mpidl.optim import Optimizer
from mpidl.sync.asynchronous.parameter_server.layout import narrow_optimizer, narrow_shard
from mpidl.sync.asynchronous.parameter_server.requests import TAG, RequestKind, await_transfer
from mpidl.sync.asynchronous.progress import ProgressEngine, Transfer

PULL_TAG = TAG + 1
PUSH_TAG = TAG + 2


class RowServer:
    """Holds one block of each table, and updates its rows.

    Args:
        shard: All parameters of this server.
        counts: Number of updates of each table so far, which this object increments.

    Attributes:
        sent: Number of bytes that this rank has sent.
    """

    def __init__(
        self, tables: SparseTables, shard: ParameterShard, group: Group, counts: Counter[str]
    ) -> None:
        self._shard = shard
        self._group = group
        self._counts = counts
        self._names = list(tables.slots)
        self._tables = SparseTables({name: shard.slots[name] for name in self._names})
        self._optimizers: dict[str, Optimizer] = {}
        self._pushed: dict[int, dict[str, TableRows]] = {}  # by worker
        self._lr = 0.0
        self.sent = 0

    def attach(self, optimizer: Optimizer) -> None:
        """Update the rows with the rule and the state of the shard's optimizer."""
        for name, slot in self._tables.slots.items():
            block = narrow_shard(self._shard, slot.start, slot.stop)
            block.slots = {name: block.slots[name]}
            block.tables = SparseTables(block.slots)
            self._optimizers[name] = narrow_optimizer(optimizer, block, slot.start)

    def answer(self, worker: int, head: NDArray[np.float64]) -> None:
        """Send the rows that a ROWS request with this header asks for."""
        _, table, count = map(int, head)
        values = self._tables.view(self._names[table], self._shard.values)
        with self._group.during(f"worker {worker} to take its rows"):
            if count != DENSE:
                values = values.take(self._receive_ids(count, len(values), worker, PULL_TAG), 0)
            self._group.comm.Send(values, worker, PULL_TAG)
        self.sent += values.nbytes

    def receive(self, worker: int, lr: float) -> None:
        """Receive the gradients that follow a PUSH request, and keep them until `update`."""
        comm = self._group.comm
        counts = np.empty(len(self._names), np.int64)
        gradients = self._pushed[worker] = {}
        self._lr = lr
        with self._group.during(f"gradient rows from worker {worker}"):
            comm.Recv(counts, worker, PUSH_TAG)
            for name, count in zip(self._names, counts.tolist(), strict=True):
                if count == ABSENT:
                    continue
                height, width = self._tables.view(name, self._shard.values).shape
                ids = None if count == DENSE else self._receive_ids(count, height, worker, PUSH_TAG)
                values = np.empty((min(count, height), width), self._shard.dtype)
                if values.size:
                    comm.Recv(values, worker, PUSH_TAG)
                gradients[name] = TableRows(ids, values)

    def _receive_ids(self, count: int, height: int, worker: int, tag: int) -> RowIds:
        ids = np.empty(min(count, height), np.int64)
        if count:
            self._group.comm.Recv(ids, worker, tag)
        check_ids(ids, height)
        return ids

    def sum_pushed(self) -> list[NDArray[Any]]:
        """Sum the gradients since the last update; return their values, which may be scaled."""
        total = self._tables
        total.gradients = {}
        for worker in sorted(self._pushed):
            total.add(self._pushed[worker].items(), self._shard.ops)
        return [rows.values for rows in total.gradients.values()]

    def update(self, divisor: int) -> None:
        """Apply the result of `sum_pushed`, at the pushed learning rate / `divisor`."""
        for name, rows in self._tables.gradients.items():
            optimizer = self._optimizers[name]
            optimizer.parameters.tables.gradients = {name: rows}
            optimizer.parameters.tables.rate_divisor = divisor
            optimizer.count = self._counts[name]
            optimizer.step(self._lr / divisor)
            self._counts[name] += 1
        self._pushed.clear()


class RowClient:
    """Pulls rows into a worker's copy of the tables, and pushes their gradients.

    Args:
        servers: The ranks of the servers.

    Attributes:
        sent: Number of bytes that this rank has sent.
    """

    def __init__(self, parameters: FlatParameters, engine: ProgressEngine, servers: range) -> None:
        self._parameters = parameters
        self._tables = parameters.tables
        self._engine = engine
        self._servers = servers
        self._names = list(self._tables.slots)
        self._edges: dict[str, list[int]] = {}  # the first row of each server, then the height
        for name, slot in self._tables.slots.items():
            blocks = [block_range(i, len(servers), slot.spec.shape[0]) for i in range(len(servers))]
            self._edges[name] = [0, *(stop for _, stop in blocks)]
        self._whole: set[str] = set()  # tables that the module has read without a lookup
        self._current: dict[str, RowIds] = {}  # for all other tables, the rows of this step
        self.sent = 0

    def begin_step(self) -> None:
        """Mark all rows as outdated."""
        self._current = {n: np.empty(0, np.int64) for n in self._names if n not in self._whole}
        for name in self._whole:  # the module may have kept a NumPy view, whose use is invisible
            self._pull(name, None)

    def fetch(self, name: str, ids: NDArray[Any] | None) -> None:
        """Pull rows, each once per step. Outside of steps, the servers do not answer."""
        if (current := self._current.get(name)) is None:
            return
        if ids is None:
            self._tables.note_direct_use(name)
            self._whole.add(name)
            del self._current[name]
        else:
            ids = unique_ids(ids)
            if current.size:
                ids = ids[current.take(np.searchsorted(current, ids), mode="clip") != ids]
            self._current[name] = np.sort(np.concatenate([current, ids]), kind="stable")
        self._pull(name, ids)

    def _split(self, name: str, ids: RowIds | None) -> list[tuple[slice, RowIds | None]]:
        """Return each server's part of the rows `ids`, and their ids within its block.

        An id outside the table belongs to no server. The lookup then raises PyTorch's error.
        """
        edges = self._edges[name]
        if ids is None:
            return [(slice(*block), None) for block in pairwise(edges)]
        parts = [slice(*part) for part in pairwise(np.searchsorted(ids, edges))]
        return [(part, ids[part] - first) for part, first in zip(parts, edges, strict=False)]

    def _pull(self, name: str, ids: RowIds | None) -> None:
        # A transfer runs under the engine's lock, which an encrypted communicator requires.
        running = self._engine.start(self._request(name, ids))
        await_transfer(self._engine, running, "rows from the servers")

    def _request(self, name: str, ids: RowIds | None) -> Transfer[None]:
        comm = self._engine.group.comm
        table = self._tables.view(name, self._parameters.values)
        values = table if ids is None else np.empty((ids.size, table.shape[1]), table.dtype)
        parts = self._split(name, ids)
        requests = []
        for server, (part, local) in zip(self._servers, parts, strict=True):
            if part.start == part.stop:
                continue
            count = DENSE if local is None else local.size
            head = np.array([RequestKind.ROWS, self._names.index(name), count], np.float64)
            requests += [comm.Irecv(values[part], server, PULL_TAG), comm.Isend(head, server, TAG)]
            if local is not None:
                requests.append(comm.Isend(local, server, PULL_TAG))
                self.sent += local.nbytes
        yield requests
        if ids is not None:
            for part, _ in parts:
                table[ids[part]] = values[part]

    def push(self) -> list[Any]:
        """End the step, start sending its gradients, and return the MPI requests."""
        self._current = {}
        counts = np.full((len(self._servers), len(self._names)), ABSENT, np.int64)
        messages = [[row] for row in counts]
        for column, name in enumerate(self._names):
            if (gradient := self._tables.gradients.get(name)) is None:
                continue
            for index, (part, local) in enumerate(self._split(name, gradient.ids)):
                values = gradient.values[part]
                counts[index, column] = count_rows(TableRows(local, values))
                if values.size:
                    messages[index] += [values] if local is None else [local, values]
        self.sent += sum(array.nbytes for arrays in messages for array in arrays)
        return [
            self._engine.group.comm.Isend(array, server, PUSH_TAG)
            for server, arrays in zip(self._servers, messages, strict=True)
            for array in arrays
        ]
