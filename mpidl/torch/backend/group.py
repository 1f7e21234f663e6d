"""An implementation of PyTorch's `ProcessGroup` interface that communicates through mpidl."""

from __future__ import annotations

import inspect
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from typing import Any, NoReturn

import torch
import torch.distributed as c10d

from mpidl.base.accelerator.gpus import accelerator_kind, device_module
from mpidl.base.log import logger
from mpidl.base.patches import private
from mpidl.base.patches.lookup import torch_at_least
from mpidl.base.patches.untraced import untraced
from mpidl.collectives import Group
from mpidl.comm import mpi
from mpidl.comm.hangs.watchdog import bounded_in_finalize
from mpidl.distributed import devices
from mpidl.torch.backend import arguments, operations
from mpidl.torch.backend.mailbox import Port
from mpidl.torch.backend.tensors import ProcessGroupError, StreamOrder, check_dense
from mpidl.torch.backend.work import GroupWork, StreamWork, WorkQueue, seconds
from mpidl_autoload import BACKEND

Tensors = Sequence[Any]
# A validated call: the function that runs it on the group, its inputs and its outputs.
Call = tuple[Callable[[Group], None], Tensors, Tensors]
BARRIER_TAG = -(1 << 40)  # monitored barriers count down from here; a user's tag is a C int
_c10d = private.c10d_bindings
_OPTIONS = tuple(kind for name, kind in vars(_c10d).items() if name.endswith("Options"))
_FIELDS = {"root": "rootRank", "op": "reduceOp", "timeout": "timeout"}  # keyword -> attribute


def _collective(options_type: Any) -> Callable[[Callable[..., Call]], Callable[..., Any]]:
    """Return a decorator that builds a collective method of `MessageGroup`.

    The decorated method only validates its arguments and returns a `Call`. The wrapper enqueues the
    `Call` and returns a `Work` handle.

    Args:
        options_type: PyTorch's options class for this collective, such as `AllreduceOptions`.
    """

    def decorate(validate: Callable[..., Call]) -> Callable[..., Any]:
        @wraps(validate)
        def start(self: MessageGroup, *args: Any, opts: Any = None, **fields: Any) -> Any:
            if opts is None and args and isinstance(args[-1], _OPTIONS):
                args, opts = args[:-1], args[-1]
            elif opts is None:
                count = validate.__code__.co_argcount - 2  # without self and the options
                args, opts = args[:count], _build_options(options_type, args[count:], fields)
            group = self.connected()
            try:
                if self.unraised:
                    raise self.unraised.pop()
                call = validate(self, *args, opts)
            except ProcessGroupError as error:
                self.reject(group, error, opts)
                raise
            return self.submit(group, call, getattr(opts, "asyncOp", True))

        method = untraced(start)
        return method if torch_at_least("2.7") else _with_native_work(method)

    return decorate


def _with_native_work(method: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a collective for PyTorch before 2.7, whose C++ code drops a Python `Work` object.

    Callers that may be C++ get a native `Work` instead. Its `wait` ignores errors, so an error is
    logged, and the group's next collective raises it.
    """

    @wraps(method)
    def start(self: MessageGroup, *args: Any, **options: Any) -> Any:
        work = method(self, *args, **options)
        caller = getattr(inspect.currentframe(), "f_back", None)
        if caller is not None and caller.f_globals is vars(c10d.distributed_c10d):
            return work

        def report(_: Any) -> Any:
            if work.error is None:
                return work.outputs
            logger.error(str(work.error))
            self.unraised[:] = [work.error]
            raise work.error

        # The base class runs the callback at once, not through the group's queue.
        return private.work_from_future(torch.futures.Future.then(work.get_future(), report))

    return start


def _unsupported(call: str, remedy: str) -> Callable[..., NoReturn]:
    """Return a method that always raises an error saying that `call` is not supported."""

    def reject(*_: Any, **__: Any) -> NoReturn:
        raise ProcessGroupError(f"the mpidl backend does not support {call}", remedy=remedy)

    return reject


def _build_options(options_type: Any, values: Sequence[Any], fields: dict[str, Any]) -> Any:
    """Build PyTorch's options object from plain arguments, as in `broadcast(tensor, root)`."""
    options = options_type()
    names = [name for name, attribute in _FIELDS.items() if hasattr(options, attribute)]
    for name, value in (dict(zip(names, values, strict=False)) | fields).items():
        if value is not None:
            setattr(options, _FIELDS[name], value)
    return options


def _listed(tensors: Any) -> list[Any]:
    """Convert a single tensor or a sequence of tensors to a list of tensors."""
    return [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)


def _only(what: str, items: Any) -> Any:
    """Return the only element of the list `items`. A bare tensor is returned unchanged."""
    if isinstance(items, torch.Tensor):
        return items
    arguments.check_count(what, items, 1)
    return items[0]


def _per_rank(what: str, lists: Any) -> Tensors:
    """Return a list with one tensor per rank, given either that list or `[that list]`."""
    tensors: Tensors = lists if lists and isinstance(lists[0], torch.Tensor) else _only(what, lists)
    return tensors


class MessageGroup(c10d.ProcessGroup):  # type: ignore[misc]
    """A `torch.distributed` process group that communicates through mpidl.

    Args:
        rank: The rank of this process in the group.
        size: Number of ranks.
        name: Name of the group, the same on all ranks.
    """

    supports_splitting = supports_coalescing = supports_time_estimate = False

    split_group = _unsupported("split_group", "call new_group for each subgroup")
    shrink_group = _unsupported("shrink_group", "call new_group with the remaining ranks")
    merge_remote_group = _unsupported("merge_remote_group", "start all ranks in one MPI job")
    _start_coalescing = _end_coalescing = _unsupported(
        "_coalescing_manager with a device", "omit the device argument"
    )
    _register_on_completion_hook = _unsupported(
        "_register_on_completion_hook", "attach a callback to work.get_future()"
    )
    _wait_for_pending_works = _unsupported("_wait_for_pending_works", "call wait() of each work")
    _enable_collectives_timing = _unsupported(
        "_enable_collectives_timing", "time synchronous calls in the script"
    )
    allocate_tensor = _unsupported("allocate_tensor", "allocate the tensor with torch.empty")

    def __init__(self, rank: int, size: int, name: str) -> None:
        super().__init__(rank, size)
        self._rank, self._size = rank, size
        self._name, self._description = name, "undefined"
        self._side_streams: dict[Any, Any] = {}
        self._barriers = 0
        self._has_warned = False
        self.unraised: list[BaseException] = []  # see `_with_native_work`
        self._group: Group | None = None
        self._default_backend = private.set_default_backend(self, BACKEND)

    def connect(self, comm: Any, port: Port, *, threads: bool) -> None:
        """Set up the group's communicators. Collective. Not called in DataLoader workers.

        Args:
            comm: Communicator of the ranks, which is cloned.
            port: The group's port for point-to-point messages.
            threads: Whether a background thread may call MPI.
        """
        self._queue, self._port = WorkQueue(threads=threads), port
        self._group = Group(comm, name=f"process group {self._name}")
        self._group.is_concurrent = True
        self._group.checks_overflow = False  # GradScaler relies on infinite sums
        mpi.before_finalize(self.shutdown)
        # A forked worker maps the shared memory too, and its calls would pass for this rank's.
        os.register_at_fork(after_in_child=partial(setattr, self, "_group", None))

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return self._size

    def getBackendName(self) -> str:
        return BACKEND

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    # Before 2.6, PyTorch does not call the four methods above.
    group_name, _set_group_name = property(getGroupName), setGroupName
    group_desc, _set_group_desc = property(getGroupDesc), setGroupDesc

    def get_group_store(self) -> Any:
        return private.group_store(self)

    @property
    def _device_types(self) -> list[Any]:
        return [torch.device(kind) for kind in dict.fromkeys(("cpu", accelerator_kind() or "cpu"))]

    def _get_backend(self, device: Any) -> MessageGroup:
        return self

    def supports_tensor_alloc(self, device: Any) -> bool:
        return False

    def set_timeout(self, timeout: timedelta | None) -> None:
        """Set how long operations wait for other ranks. None selects the watchdog's timeout."""
        if self._group is not None:
            self._group.timeout = self._port.timeout = seconds(timeout)

    def shutdown(self) -> None:
        """Complete the pending operations, and free the communicators."""
        if self._group is None or mpi.load().Is_finalized():
            return
        with bounded_in_finalize():
            self._queue.close()
        group, self._group = self._group, None
        group.free()

    abort = shutdown

    def connected(self) -> Group:
        """Return the underlying group, or raise if this process cannot communicate."""
        if self._group is None:
            raise ProcessGroupError(
                "cannot communicate: the process group has been destroyed, or this is a worker "
                "process (such as a DataLoader worker)",
                where=f"process group {self._name}",
                remedy='call collectives under if __name__ == "__main__", and before '
                "destroy_process_group",
            )
        return self._group

    def submit(self, group: Group, call: Call, is_async: bool) -> GroupWork:
        """Enqueue a validated collective. Unless `is_async` is set, also wait for it."""
        operation, inputs, outputs = call
        work = GroupWork(self._queue, list(outputs))
        tensors = inputs or outputs
        if tensors and not tensors[0].is_cpu:
            return self._submit_on_device(group, call, work, is_async)
        self._queue.submit(work, partial(operation, group), is_async=is_async)
        if not is_async and work.error is not None:
            raise work.error
        return work

    def _submit_on_device(
        self, group: Group, call: Call, work: GroupWork, is_async: bool
    ) -> GroupWork:
        """Enqueue a collective on accelerator tensors, ordered after the current stream's work.

        NCCL calls are enqueued by the calling thread. With any other transport, the thread that
        runs the collective blocks until it completes.
        """
        operation, inputs, outputs = call
        tensor = (inputs or outputs)[0]

        def connect() -> None:
            devices.uses_nccl(tensor, group)
            devices.report_device(tensor.device, group)

        if is_async and tensor.device not in self._side_streams:
            self._side_streams[tensor.device] = device_module(tensor.device).Stream(tensor.device)
        order = StreamOrder(tensor, self._side_streams[tensor.device] if is_async else None)
        if group.route is None:
            self._run_on_stream(GroupWork(self._queue, None), order, connect)
        if group.size == 1 or (group.route is not None and group.route.by_nccl is not None):
            self._run_on_stream(work, order, partial(operation, group))
            for used in (*inputs, *outputs) if is_async else ():
                getters = private.sparse_indices, private.sparse_values
                for part in [get(used) for get in getters] if used.is_sparse else [used]:
                    part.record_stream(order.stream)
            return StreamWork(order, work.outputs)

        def run() -> None:
            with order.entered():
                operation(group)

        self._queue.submit(work, run, is_async=is_async)
        if not is_async:
            work.wait()
        return work

    def _run_on_stream(
        self, work: GroupWork, order: StreamOrder, enqueue: Callable[[], Any]
    ) -> None:
        """Wait for the group's pending operations, then call `enqueue` on `order.stream`."""

        def run() -> None:
            with order.entered(synchronize=False):
                enqueue()

        self._queue.submit(work, run, is_async=False)
        work.wait()

    def reject(self, group: Group, error: ProcessGroupError, options: Any) -> None:
        """Report this rank's invalid arguments to the other ranks, so that their calls fail too."""
        if group.route is not None and group.route.by_nccl is not None and group.guard != "on":
            return  # NCCL calls are not compared
        compare = partial(operations.compare_calls, group, "invalid call", error.what)
        is_async = getattr(options, "asyncOp", True)
        self._queue.submit(GroupWork(self._queue, None), compare, is_async=is_async)

    @_collective(_c10d.AllreduceOptions)
    def allreduce(self, tensors: Any, opts: Any) -> Call:
        tensors = _listed(tensors)
        op = arguments.reduction("all_reduce", opts, tensors)
        return partial(operations.all_reduce_fused, tensors=tensors, op=op), tensors, tensors

    allreduce_coalesced = allreduce

    @_collective(_c10d.ReduceOptions)
    def reduce(self, tensors: Any, opts: Any) -> Call:
        tensor, root = _only("reduce", tensors), opts.rootRank
        arguments.check_rank("reduce", root, self._size)
        op = arguments.reduction("reduce", opts, [tensor])
        return partial(operations.reduce, tensor=tensor, root=root, op=op), [tensor], [tensor]

    @_collective(_c10d.BroadcastOptions)
    def broadcast(self, tensors: Any, opts: Any) -> Call:
        tensor, root = _only("broadcast", tensors), opts.rootRank
        arguments.check_rank("broadcast", root, self._size)
        check_dense(tensor, "broadcast")
        return partial(operations.broadcast, tensor=tensor, root=root), [tensor], [tensor]

    @_collective(_c10d.AllgatherOptions)
    def allgather(self, outputs: Any, tensors: Any, opts: Any) -> Call:
        outputs, tensor = _per_rank("all_gather", outputs), _only("all_gather", tensors)
        arguments.check_list("all_gather", outputs, tensor, self._rank, self._size)
        gather = partial(operations.all_gather_list, outputs=outputs, tensor=tensor)
        return gather, [tensor], outputs

    @_collective(_c10d.AllgatherOptions)
    def allgather_coalesced(self, outputs: Sequence[Tensors], tensors: Tensors, opts: Any) -> Call:
        what = "all_gather_coalesced"
        arguments.check_count(what, outputs, self._size)
        for of_rank in outputs:
            arguments.check_count(what, of_rank, len(tensors))
        pairs = list(zip(zip(*outputs, strict=True), tensors, strict=True))
        for gathered, tensor in pairs:
            arguments.check_list(what, gathered, tensor, self._rank, self._size)
        results = [output for of_rank in outputs for output in of_rank]
        return _each(operations.all_gather_list, pairs), tensors, results

    @_collective(_c10d.AllgatherOptions)
    def all_gather_single(self, output: Any, tensor: Any, opts: Any) -> Call:
        arguments.check_blocks("all_gather_into_tensor", output, tensor, self._size)
        return partial(operations.all_gather, output=output, tensor=tensor), [tensor], [output]

    _allgather_base = all_gather_single

    @_collective(_c10d.AllgatherOptions)
    def all_gather_single_coalesced(self, outputs: Tensors, tensors: Tensors, opts: Any) -> Call:
        arguments.check_count("all_gather_into_tensor", outputs, len(tensors))
        pairs = list(zip(outputs, tensors, strict=True))
        for output, tensor in pairs:
            arguments.check_blocks("all_gather_into_tensor", output, tensor, self._size)
        return _each(operations.all_gather, pairs), tensors, outputs

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    @_collective(_c10d.ReduceScatterOptions)
    def reduce_scatter(self, outputs: Any, tensors: Any, opts: Any) -> Call:
        output, tensors = _only("reduce_scatter", outputs), _per_rank("reduce_scatter", tensors)
        arguments.check_list("reduce_scatter", tensors, output, self._rank, self._size)
        op = arguments.reduction("reduce_scatter", opts, [output])
        run = partial(operations.reduce_scatter_list, output=output, tensors=tensors, op=op)
        return run, tensors, [output]

    @_collective(_c10d.ReduceScatterOptions)
    def reduce_scatter_single(self, output: Any, tensor: Any, opts: Any) -> Call:
        arguments.check_blocks("reduce_scatter_tensor", tensor, output, self._size)
        op = arguments.reduction("reduce_scatter_tensor", opts, [tensor])
        run = partial(operations.reduce_scatter, output=output, tensor=tensor, op=op)
        return run, [tensor], [output]

    _reduce_scatter_base = reduce_scatter_single

    @_collective(_c10d.ReduceScatterOptions)
    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, tensors: Tensors, opts: Any
    ) -> Call:
        arguments.check_count("reduce_scatter_tensor", outputs, len(tensors))
        pairs = list(zip(outputs, tensors, strict=True))
        for output, tensor in pairs:
            arguments.check_blocks("reduce_scatter_tensor", tensor, output, self._size)
        op = arguments.reduction("reduce_scatter_tensor", opts, tensors)
        return _each(partial(operations.reduce_scatter, op=op), pairs), tensors, outputs

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    @_collective(_c10d.GatherOptions)
    def gather(self, outputs: Any, tensors: Any, opts: Any) -> Call:
        root, tensor = opts.rootRank, _only("gather", tensors)
        to_root, at_root = self._rooted("gather", tensor, outputs, root)
        run = _exchange(f"gather to root {root}", to_root, at_root)
        return run, [tensor], at_root if self._rank == root else []

    @_collective(_c10d.ScatterOptions)
    def scatter(self, outputs: Any, tensors: Any, opts: Any) -> Call:
        root, output = opts.rootRank, _only("scatter", outputs)
        from_root, at_root = self._rooted("scatter", output, tensors, root)
        run = _exchange(f"scatter from root {root}", at_root, from_root)
        return run, at_root if self._rank == root else [], [output]

    def _rooted(self, what: str, local: Any, lists: Any, root: int) -> tuple[Tensors, Tensors]:
        """Validate the arguments of a gather or scatter, and return two lists indexed by rank.

        The first list holds `local` at index `root`. The second list holds the root's tensors on
        the root rank. All other entries are None.
        """
        arguments.check_rank(what, root, self._size)
        check_dense(local, what)
        at_root: Tensors = [None] * self._size
        if self._rank == root:
            at_root = _per_rank(what, lists)
            arguments.check_list(what, at_root, local, root, self._size)
        return [local if rank == root else None for rank in range(self._size)], at_root

    @_collective(_c10d.AllToAllOptions)
    def alltoall(self, outputs: Tensors, tensors: Tensors, opts: Any) -> Call:
        arguments.check_count("all_to_all", outputs, self._size)
        arguments.check_count("all_to_all", tensors, self._size)
        arguments.check_similar("all_to_all", [*tensors, *outputs])
        return _exchange("all_to_all", tensors, outputs), tensors, outputs

    @_collective(_c10d.AllToAllOptions)
    def all_to_all_single(
        self, output: Any, tensor: Any, output_rows: Any, input_rows: Any, opts: Any
    ) -> Call:
        arguments.check_similar("all_to_all_single", (tensor, output))
        sent = arguments.split_rows(tensor, input_rows, self._size)
        received = arguments.split_rows(output, output_rows, self._size)
        return _exchange("all_to_all", sent, received), [tensor], [output]

    alltoall_base = all_to_all_single

    @_collective(_c10d.BarrierOptions)
    def barrier(self, opts: Any) -> Call:
        timeout = seconds(opts.timeout)

        def run(group: Group) -> None:
            default, group.timeout = group.timeout, timeout or group.timeout
            try:
                operations.barrier(group)
            finally:
                group.timeout = default

        return run, [], []

    @untraced
    def send(self, tensors: Tensors, dstRank: int, tag: int) -> GroupWork:
        return self._port_for("send", tensors, dstRank).send(tensors[0], dstRank, tag)

    @untraced
    def recv(self, tensors: Tensors, srcRank: int, tag: int) -> GroupWork:
        return self._port_for("recv", tensors, srcRank).receive(tensors[0], srcRank, tag)

    @untraced
    def recv_anysource(self, tensors: Tensors, tag: int) -> GroupWork:
        return self._port_for("recv", tensors, 0).receive(tensors[0], None, tag)

    def _port_for(self, what: str, tensors: Tensors, peer: int) -> Port:
        self.connected()
        arguments.check_rank(what, peer, self._size)
        check_dense(_only(what, tensors), what)
        if not tensors[0].is_cpu and not self._has_warned:
            self._has_warned = True
            if self._rank == 0:
                logger.warning(
                    "send and recv copy GPU tensors through host memory; to avoid that, give them "
                    'a group from new_group(backend="nccl")'
                )
        return self._port

    @untraced
    def monitored_barrier(self, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        """Wait for all ranks. If some do not arrive in time, raise an error that lists them.

        Args:
            timeout: How long rank 0 waits for the other ranks; by default the group's timeout.
            wait_all_ranks: Ignored, because the error always lists all missing ranks.
        """
        self.connected()
        if isinstance(timeout, float):
            timeout = timedelta(seconds=timeout)
        limit = seconds(timeout) or self._port.timeout or mpi.DEFAULT_LIMIT
        self._barriers += 1
        tag, token = BARRIER_TAG - self._barriers, torch.empty(0, device="cpu")
        missing = torch.zeros(self._size, dtype=torch.bool, device="cpu")
        if self._rank:
            self._port.send(token, 0, tag).wait()
            self._port.receive(missing, 0, tag).wait(timedelta(seconds=2 * limit + 1))
        else:
            deadline, others = time.monotonic() + limit, range(1, self._size)
            arrivals = {rank: self._port.receive(token, rank, tag) for rank in others}
            for rank, arrival in arrivals.items():
                with suppress(ProcessGroupError):
                    arrival.wait(timedelta(seconds=max(deadline - time.monotonic(), 1e-3)))
                missing[rank] = not arrival.is_success()
            replies = {rank: self._port.send(missing, rank, tag) for rank in others}
            for rank, reply in replies.items():
                if not missing[rank]:
                    reply.wait()
        if missing.any():
            ranks = ", ".join(map(str, missing.nonzero().flatten().tolist()))
            raise ProcessGroupError(
                f"ranks {ranks} failed to pass monitored_barrier in {limit:g} s",
                where=f"process group {self._name}",
                remedy="check the state and last output of those ranks",
            )


def _exchange(what: str, sent: Tensors, received: Tensors) -> Callable[[Group], None]:
    return partial(operations.exchange, what=what, sent=sent, received=received)


def _each(operation: Callable[..., None], pairs: Sequence[Any]) -> Callable[[Group], None]:
    """Return a function that runs a collective on each (output, input) pair of a coalesced call."""

    def run(group: Group) -> None:
        if len(pairs) != 1:
            operations.compare_calls(group, "coalesced call", f"{len(pairs)} tensors")
        for output, tensor in pairs:
            operation(group, output, tensor)

    return run
