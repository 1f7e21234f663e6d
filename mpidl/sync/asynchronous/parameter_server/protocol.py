"""The parameter server protocol: messages, staleness clocks, and the server and worker loops."""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.collectives import Group, all_reduce
from mpidl.comm import mpi
from mpidl.comm.transport import host_view
from mpidl.nn import FlatParameters, ParameterShard
from mpidl.optim import Optimizer
from mpidl.sync.asynchronous.corrections import UpdateCorrections, WorkerMomentum
from mpidl.sync.asynchronous.parameter_server.layout import ServerLayout, pair_slices
from mpidl.sync.asynchronous.parameter_server.requests import TAG, RequestKind, await_transfer
from mpidl.sync.asynchronous.parameter_server.rows import RowClient, RowServer
from mpidl.sync.asynchronous.progress import ProgressEngine, RunningTransfer, Transfer
from mpidl.sync.strategy import StepScalars

OUTBOX_BYTES = 64 << 20  # a server waits if its responses in flight are larger
HEAD = 5  # numbers of 8 bytes; float64 is exact for counts up to 2^53


class ServerMessage:
    """A message buffer. It is sent as 8-byte words, because MPI counts are limited to 32 bits.

    Attributes:
        words: The whole message.
        head: View of the header, (HEAD,) float64.
        body: View of the payload, (count,).
    """

    def __init__(self, count: int, dtype: np.dtype[Any]) -> None:
        self.words = np.zeros(HEAD + -(-count * dtype.itemsize // 8), np.float64)
        self.head: NDArray[np.float64] = self.words[:HEAD]
        self.body: NDArray[Any] = self.words[HEAD:].view(dtype)[:count]

    # --- from a worker ---
    def say(self, kind: RequestKind, number: int, lr: float) -> None:
        """Fill the header of a request."""
        self.head[:3] = kind, number, lr

    @property
    def kind(self) -> RequestKind:
        return RequestKind(int(self.head[0]))

    @property
    def number(self) -> int:
        """Return the sequence number of the gradient."""
        return int(self.head[1])

    @property
    def lr(self) -> float:
        return float(self.head[2])

    @property
    def weights(self) -> NDArray[np.float64]:
        """With staleness 0, a view of the worker's `StepScalars.count` and `present`."""
        return self.head[3:]

    # --- from a server ---
    @property
    def step(self) -> int | None:
        """Return the number of the step that the worker may take, or None if the epoch is over."""
        return None if self.head[0] < 0 else int(self.head[0])

    @step.setter
    def step(self, number: int | None) -> None:
        self.head[0] = -1 if number is None else number


@dataclass
class Clocks:
    """Stale synchronous parallel (SSP) bookkeeping (Ho et al., 2013).

    A worker may start a step if its clock is at most `staleness` ahead of the slowest active
    worker: 0 is bulk-synchronous and None is fully asynchronous. Gradients have sequence numbers,
    so that duplicates are ignored.

    Attributes:
        clocks: Number of finished steps of each active worker.
        used: Sequence number of the last applied gradient of each worker, active or not.
        waiting: Workers that are waiting for their next step.
        applied: Number of applied gradients of each worker.
    """

    staleness: int | None
    clocks: dict[int, int] = field(default_factory=dict)
    used: dict[int, int] = field(default_factory=dict)
    waiting: set[int] = field(default_factory=set)
    applied: Counter[int] = field(default_factory=Counter)

    def restart(self, workers: Iterable[int]) -> None:
        """Start an epoch with these workers at equal clocks."""
        self.clocks.clear()
        self.waiting.clear()
        for worker in workers:
            self.join(worker)

    def join(self, worker: int) -> int:
        """Add a worker, level with the slowest; return the number of its last applied gradient."""
        self.clocks[worker] = min(self.clocks.values(), default=0)
        self.waiting.discard(worker)
        return self.used.setdefault(worker, 0)

    def leave(self, worker: int) -> None:
        """Remove a worker, so that the others no longer wait for it."""
        self.clocks.pop(worker, None)
        self.waiting.discard(worker)

    def accept(self, worker: int, number: int) -> bool:
        """Register a gradient and mark its worker as waiting; return False for a duplicate."""
        self.ask(worker)
        if number <= self.used.get(worker, 0):
            return False
        self.used[worker] = number
        self.applied[worker] += 1
        self.clocks[worker] += 1
        return True

    def skip(self, worker: int) -> None:
        """Count a step without a gradient, and mark its worker as waiting."""
        self.ask(worker)
        self.clocks[worker] += 1

    def ask(self, worker: int) -> None:
        """Mark a worker as waiting, adding it if necessary."""
        if worker not in self.clocks:
            self.join(worker)
        self.waiting.add(worker)

    def release(self) -> list[int]:
        """Remove and return the waiting workers that may continue, in ascending order."""
        slowest = min(self.clocks.values(), default=0)
        free = [
            worker
            for worker in sorted(self.waiting)
            if self.staleness is None or self.clocks[worker] - slowest <= self.staleness
        ]
        self.waiting.difference_update(free)
        return free

    @property
    def complete(self) -> bool:
        """Whether all active workers have finished the same number of steps."""
        return len(set(self.clocks.values())) <= 1


class ShardServer:
    """A server rank, which holds and updates one shard of the parameters.

    Args:
        staleness: Maximum lead of a worker over the slowest, in steps; None is unbounded.
        delay_compensation: Strength of the DC-ASGD correction of stale gradients; 0 disables it.

    Attributes:
        staleness: Histogram of the number of updates between a worker's pull and its push.
        sent: Number of bytes that this rank has sent.
        rows: Serves the tables with sparse gradients, which are not part of `shard`.
        clip_norm: With staleness 0, the maximum global norm of a round's gradient, or 0.
        servers: With staleness 0, all servers if there are several.
    """

    def __init__(
        self,
        shard: ParameterShard,
        engine: ProgressEngine,
        corrections: UpdateCorrections,
        staleness: int | None,
        delay_compensation: float,
    ) -> None:
        self.shard = shard
        self.engine = engine
        self.group = engine.group
        self.workers = corrections.workers
        self._corrections = corrections
        self._momentum: WorkerMomentum | None = None  # during an epoch with stale gradients
        self.delay_compensation = delay_compensation
        self.clocks = Clocks(staleness)
        self.staleness: Counter[int] = Counter()
        self.sent = 0
        self.rows: RowServer | None = None
        self.clip_norm = 0.0
        self.servers: Group | None = None
        self._weights = np.zeros(2)  # sum of the `ServerMessage.weights` of a round
        self._version = 0  # updates so far
        # Per worker, the pulls whose gradients are outstanding (two with overlap): their version
        # and, for compensation, their parameters
        self._pulled: dict[int, deque[tuple[int, NDArray[Any] | None]]] = defaultdict(deque)
        self._sum = np.zeros(shard.length, shard.dtype)  # of the gradients of a round
        self._summed = 0  # gradients in it
        self._lr = 0.0  # of the round
        self._budget = 0  # steps of the epoch
        self._taken = 0
        self._incoming = ServerMessage(shard.length, shard.dtype)
        self._outbox: deque[tuple[RunningTransfer[None], ServerMessage]] = deque()  # oldest first

    def begin_epoch(self, budget: int) -> None:
        """Reset the clocks for an epoch of `budget` steps."""
        self._budget = budget
        self._taken = 0
        self.clocks.restart(range(self.workers))

    def serve(
        self,
        optimizer: Optimizer,
        on_push: Callable[[int], None] = lambda count: None,
        must_cancel: Callable[[], bool] = bool,
    ) -> None:
        """Handle requests until all workers have finished the epoch.

        Args:
            on_push: Called for each gradient, with the number that have arrived in this epoch.
            must_cancel: Returns whether the workers should get no further steps.
        """
        pushes = 0
        left = set(range(self.workers))
        message = self._incoming
        if self.clocks.staleness != 0:
            self._momentum = WorkerMomentum(optimizer, self._corrections)
        while left:
            worker = self._receive_request()
            if message.kind is RequestKind.ROWS and self.rows is not None:
                self.rows.answer(worker, message.head[:3])
                continue
            if message.kind is RequestKind.PUSH:
                pushes += 1
                on_push(pushes)
                if self.rows is not None:
                    self.rows.receive(worker, message.lr)
                self._use(worker, message)
            elif message.kind is RequestKind.ASK:
                self.clocks.ask(worker)
            elif message.kind is RequestKind.SKIP:
                pushes += 1
                on_push(pushes)
                self.clocks.skip(worker)
                self._pulled[worker].popleft()
            else:
                self.clocks.leave(worker)
                self._pulled[worker].clear()
                if message.kind in (RequestKind.DONE, RequestKind.CANCEL):
                    left.discard(worker)
            if message.kind is RequestKind.CANCEL or must_cancel():
                self._budget = 0
            self._finish_round(optimizer)
            if self.rows is not None and self._momentum is not None:
                self.rows.sum_pushed()
                self.rows.update(self.workers)
            for free in self.clocks.release():
                self._answer(free)
        while self._outbox:
            self._complete_response()
        if self._momentum is not None:
            self._momentum.merge()
            self._momentum = None

    def _receive_request(self) -> int:
        """Wait for the next message, and return its worker."""
        MPI = mpi.load()
        status = MPI.Status()
        with self.group.during("gradients from the workers"):
            source = MPI.ANY_SOURCE
            if self.group.node_count > 1:  # sleep instead of spinning in Recv
                self.engine.wait(lambda: self.group.comm.Iprobe(MPI.ANY_SOURCE, TAG, status))
                source = status.Get_source()  # MPICH 5.0 over TCP hangs with ANY_SOURCE
            self.group.comm.Recv(self._incoming.words, source, TAG, status)
        return int(status.Get_source())

    def _use(self, worker: int, message: ServerMessage) -> None:
        """Apply or accumulate a gradient, unless it is a duplicate."""
        if not self.clocks.accept(worker, message.number):
            return
        gradient = message.body
        pulls = self._pulled[worker]
        version, then = pulls.popleft() if pulls else (self._version, None)
        self.staleness[self._version - version] += 1
        if self._momentum is None:
            self._sum += gradient
            self._summed += 1
            self._weights += message.weights
            self._lr = message.lr
            return
        if then is not None:
            moved = self.shard.ops.to_host(self.shard.values) - then
            gradient += gradient.dtype.type(self.delay_compensation) * gradient * gradient * moved
        self._stage(gradient)
        self._momentum.step(worker, message.lr / self.workers)

    def _finish_round(self, optimizer: Optimizer) -> None:
        """With staleness 0, apply the mean gradient once all workers have sent their gradients."""
        if not (self._summed and self.clocks.complete):
            return
        parts = [self._sum, *(self.rows.sum_pushed() if self.rows is not None else ())]
        count, present = self._weights.tolist()
        factor = 1 / (present or count or 1)
        if self.clip_norm:
            squares = np.array([sum(np.square(part, dtype=np.float64).sum() for part in parts)])
            if self.servers is not None:
                all_reduce(squares, comm=self.servers, name="norms")
            factor /= max(1, factor * math.sqrt(squares[0]) / self.clip_norm)
        for part in parts:
            part *= part.dtype.type(factor)
        self._stage(self._sum)
        optimizer.step(self._lr)
        if self.rows is not None:
            self.rows.update(1)
        self._sum[...] = 0
        self._weights[...] = 0
        self._summed = 0

    def _stage(self, gradient: NDArray[Any]) -> None:
        """Copy the gradient of the next update into the shard."""
        self.shard.gradients[...] = self.shard.ops.to_device(gradient)
        self._version += 1

    def _answer(self, worker: int) -> None:
        """Send a worker the parameters and its next step number, or the end of the epoch."""
        answer = self._free_message()
        answer.step = self._taken if self._taken < self._budget else None
        self._taken += 1
        answer.body[...] = self.shard.ops.to_host((self._momentum or self.shard).values)
        pulled = answer.body.copy() if self.delay_compensation else None
        self._pulled[worker].append((self._version, pulled))
        request = self.group.comm.Isend(answer.words, dest=worker, tag=TAG)
        self._outbox.append((self.engine.start(_complete([request])), answer))
        self.sent += answer.words.nbytes

    def _free_message(self) -> ServerMessage:
        """Return a buffer for a response, without waiting for a worker if memory allows it."""
        outbox = self._outbox
        limit = min(2 * self.workers, OUTBOX_BYTES / self._incoming.words.nbytes)
        self.engine.poll()
        if outbox and (outbox[0][0].is_done or len(outbox) >= limit):
            return self._complete_response()
        return ServerMessage(self.shard.length, self.shard.dtype)

    def _complete_response(self) -> ServerMessage:
        sending, message = self._outbox.popleft()
        await_transfer(self.engine, sending, "a worker to take its parameters")
        return message


@dataclass(eq=False)
class GradientWorker:
    """A worker rank, which pushes gradients to all servers and pulls parameters.

    Args:
        parameters: The model's parameters, which each pull overwrites.
        first: Rank of the first server; all higher ranks are servers too.
        layouts: The elements that each server holds.
        overlap: Whether a push and its pull continue during the next pass.
        rows: Pulls and pushes the tables with sparse gradients.
    """

    parameters: FlatParameters
    engine: ProgressEngine
    first: int
    layouts: Sequence[ServerLayout]
    overlap: bool = False
    rows: RowClient | None = None

    def __post_init__(self) -> None:
        self.group = self.engine.group
        self.sent = 0
        dtype = self.parameters.dtype
        self._slices = [pair_slices(layout.dense) for layout in self.layouts]
        self._outbox = [ServerMessage(layout.dense_length, dtype) for layout in self.layouts]
        self._inbox = [ServerMessage(layout.dense_length, dtype) for layout in self.layouts]
        self._gradients = 0  # sent so far: their numbers
        self._deliveries = 0  # results of `next_step` since the latest request
        self._asked = False  # for parameters, in this epoch
        self._exchange: RunningTransfer[None] | None = None  # a request and its responses
        self._step: int | None = None  # from the latest response

    def begin_epoch(self) -> None:
        self._asked = False
        self.engine.open()

    def next_step(self) -> int | None:
        """Wait for new parameters; return the next step's number, or None if the epoch is over.

        A previous step without a `push` is used up.
        """
        if self._deliveries and self._step is not None:
            self._send(RequestKind.SKIP)
        if not self._asked:
            self._asked = True
            self._send(RequestKind.ASK)
            if self.overlap:  # from now on, one request is in flight during each pass
                self._send(RequestKind.ASK)
        if not self.overlap:
            self._receive()
        if self.rows is not None and self._step is not None:
            self.rows.begin_step()
        self._deliveries += 1
        return self._step

    def push(self, lr: float, local: StepScalars | None = None) -> None:
        """Send the gradients, to be used at the learning rate `lr`.

        Args:
            local: With staleness 0, the step's counts. The sum over the samples is then sent.
        """
        self._gradients += 1
        if local is None:
            self._send(RequestKind.PUSH, lr)
            return
        for message in self._outbox:
            message.weights[:] = local.count, local.present
        for rows in self.parameters.tables.gradients.values():
            rows.values[...] *= local.count
        self._send(RequestKind.PUSH, lr, float(local.count))

    def end_epoch(self, *, cancels: bool = False) -> None:
        """Notify the servers that this worker has finished the epoch."""
        self._send(RequestKind.CANCEL if cancels else RequestKind.DONE)
        self.engine.close()

    def pause(self) -> None:
        """Notify the servers not to wait for this worker until its next step."""
        self._send(RequestKind.PAUSE)
        self._asked = False

    def _send(self, kind: RequestKind, lr: float = 0.0, factor: float = 1.0) -> None:
        """Complete the previous request, and send one to all servers; PUSH has the gradients."""
        self._receive()
        self._deliveries = 0
        comm = self.group.comm
        expects_answer = kind in (RequestKind.PUSH, RequestKind.ASK, RequestKind.SKIP)
        # Posted first, so that one server's response never waits for another server
        receives = [
            comm.Irecv(message.words, source=server, tag=TAG)
            for server, message in enumerate(self._inbox if expects_answer else (), self.first)
        ]
        requests = []
        with host_view(self.parameters.gradients) as gradients:
            for index, slices in enumerate(self._slices):
                message = self._outbox[index]
                message.say(kind, self._gradients, lr)
                if kind is RequestKind.PUSH:
                    for flat, packed in slices:
                        np.multiply(gradients[flat], factor, out=message.body[packed])
                outgoing = message.words if kind is RequestKind.PUSH else message.head
                requests.append(comm.Isend(outgoing, dest=self.first + index, tag=TAG))
                self.sent += outgoing.nbytes
        if self.rows is not None and kind is RequestKind.PUSH:
            requests += self.rows.push()
        if not (expects_answer and self.engine.is_open):
            await_transfer(self.engine, self.engine.start(_complete(requests)), "the servers")
            requests = []
        if expects_answer:
            self._exchange = self.engine.start(_complete(receives + requests))

    def _receive(self) -> None:
        """Wait for the servers' outstanding responses, if any, and use their parameters."""
        if self._exchange is None:
            return
        await_transfer(self.engine, self._exchange, "parameters from the servers")
        self._exchange = None
        for message, slices in zip(self._inbox, self._slices, strict=True):
            for flat, packed in slices:
                self.parameters.values[flat] = self.parameters.ops.to_device(message.body[packed])
        self._step = self._inbox[0].step  # servers may number steps differently; use the first


def _complete(requests: list[Any]) -> Transfer[None]:
    yield requests
