"""A mock of `ProcessGroupNCCL` for the emulated device. Gloo moves the data.

It rejects what NCCL rejects, and is asynchronous like NCCL: a result reaches its tensor only when a
stream that waits for the call runs an operator, or when the host waits for such a stream. A missing
wait therefore gives stale values, and a missing rank blocks the host only at a later point.
"""

import ctypes
import itertools
import threading
from collections import defaultdict
from datetime import timedelta
from typing import NamedTuple

import torch
import torch.distributed as c10d

from tests.gpu import mock_torch
from tests.gpu.mock_torch import lib, order

_DTYPES = {
    *(torch.int8, torch.uint8, torch.bool, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
}
_BITWISE = c10d.ReduceOp.BAND, c10d.ReduceOp.BOR, c10d.ReduceOp.BXOR
_awaited = defaultdict(list)  # by stream: the calls that its next operator waits for
_streams = itertools.count(16 << 32, 16)  # each communicator has one
calls = []  # this rank's `Call`s, in the order in which the host has made them


class Call(NamedTuple):
    name: str
    nbytes: int
    event: int
    is_concurrent: bool  # it may run at the same time as the previous call, on another communicator


def awaited_by(stream):
    """Return the unfinished calls that a stream waits for. None is the current stream."""
    return [work for work in _awaited[order.key_of(stream)] if not work.is_delivered]


def make_wait(stream, works):
    _awaited[order.key_of(stream)] = [*awaited_by(stream), *works]
    lib.emu_defer(on_launch)


def complete(works):
    for work in works:
        work.deliver()


@ctypes.CFUNCTYPE(None, ctypes.c_bool)
def on_launch(of_all_streams):
    for works in list(_awaited.values()) if of_all_streams else [awaited_by(None)]:
        complete(works)
    if all(work.is_delivered for works in list(_awaited.values()) for work in works):
        lib.emu_defer(None)


def _host_copy(tensor):
    """Copy a device tensor to the host, without counting an operator or a wait."""
    copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    ctypes.memmove(copy.data_ptr(), tensor.data_ptr(), tensor.nbytes)
    return copy


class Work:
    def __init__(self, group, inner, output, result, event):
        self._event = event
        self._group, self._inner, self._output, self._result = group, inner, output, result
        self._lock, self.is_delivered = threading.Lock(), False

    def is_completed(self):
        """Return whether the call has succeeded or was aborted. A lost peer leaves it hanging."""
        if self.is_delivered or self._group.is_aborted:
            return True
        try:
            return self._inner.is_completed() and self._inner.wait()
        except RuntimeError:
            return False

    def deliver(self):
        while not self.is_completed():
            threading.Event().wait(2e-4)
        with self._lock:
            if not self.is_delivered:
                ctypes.memmove(
                    self._output.data_ptr(), self._result.data_ptr(), self._result.nbytes
                )
                self.is_delivered, self._output, self._result = True, None, None

    def wait(self):
        with torch.cuda.device(self._group.device):
            make_wait(None, [self])
            lib.order_wait(order.key_of(), self._event)
        if mock_torch.mode == "cupy":  # the mock CuPy reads memory without running an operator
            self.deliver()


class ProcessGroupNCCL:
    class Options:
        _timeout = timedelta(minutes=10)

    def __init__(self, store, rank, size, options):
        self._store, self._rank, self._size, self._timeout = store, rank, size, options._timeout
        self._gloo, self.device, self.is_aborted = None, None, False
        self._stream = next(_streams)

    def _connect(self, device):
        """Create the communicator with the first call, as PyTorch does."""
        self._store.set(f"gpu {self._rank}", str(torch.cuda.get_device_properties(device).uuid))
        if len({self._store.get(f"gpu {rank}") for rank in range(self._size)}) < self._size:
            raise c10d.DistBackendError("Duplicate GPU detected")
        options = c10d.ProcessGroupGloo._Options()
        options._devices = [c10d.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout, options._threads = self._timeout, 1
        self._gloo = c10d.ProcessGroupGloo(self._store, self._rank, self._size, options)
        self.device = device

    def _start(self, name, output, source, *arguments):
        if self.is_aborted:
            raise c10d.DistBackendError("NCCL communicator was aborted")
        for tensor in (output, source):
            if not tensor.is_cuda or tensor.is_sparse or not tensor.is_contiguous():
                raise ValueError("tensors must be CUDA, dense and contiguous")
            if tensor.dtype not in _DTYPES:
                raise TypeError(f"NCCL does not support {tensor.dtype}")
        if any(getattr(each, "reduceOp", None) in _BITWISE for each in arguments):
            raise ValueError("NCCL has no bitwise reductions")
        if self._gloo is None:
            self._connect(output.device)
        assert output.device == source.device == self.device, "this needs another communicator"
        mock_torch.collectives[name.strip("_")] += 1
        with torch.cuda.device(self.device):
            complete(awaited_by(None) if _reads_results(source) else ())
            lib.order_wait(self._stream, lib.order_record(order.key_of()))
        is_concurrent = bool(calls) and not lib.order_has_waited(self._stream, calls[-1].event)
        event = order.note_operation(f"NCCL {name}", self._stream, source, output)
        calls.append(Call(name, output.nbytes, event, is_concurrent))
        sent, method = _host_copy(source), getattr(self._gloo, name)
        if name == "_reduce_scatter_base":  # Gloo's own copies the result only in `wait`
            result, inner = (
                sent.chunk(self._size)[self._rank],
                self._gloo.allreduce([sent], *arguments),
            )
        elif output is source:
            result, inner = sent, method([sent], *arguments)
        else:
            result = _host_copy(output)
            inner = method(result, sent, *arguments)
        return Work(self, inner, output, result, event)

    def allreduce(self, tensors, options):
        return self._start("allreduce", *tensors, *tensors, options)

    def reduce(self, tensors, options):
        return self._start("reduce", *tensors, *tensors, options)

    def broadcast(self, tensors, options):
        return self._start("broadcast", *tensors, *tensors, options)

    def _allgather_base(self, output, source):
        return self._start("_allgather_base", output, source)

    def _reduce_scatter_base(self, output, source, options):
        assert source.numel() == self._size * output.numel()
        summing = c10d.AllreduceOptions()
        summing.reduceOp = options.reduceOp
        return self._start("_reduce_scatter_base", output, source, summing)

    def alltoall_base(self, output, source, output_sizes, input_sizes, options):
        return self._start("alltoall_base", output, source, output_sizes, input_sizes, options)

    def abort(self):
        self.is_aborted = True

    shutdown = abort


def _reads_results(source):
    """Return whether a tensor overlaps the output of a call that the current stream waits for."""
    outputs = [output for work in awaited_by(None) if (output := work._output) is not None]
    start, stop = source.data_ptr(), source.data_ptr() + source.nbytes
    return any(t.data_ptr() < stop and start < t.data_ptr() + t.nbytes for t in outputs)


def install():
    lib.emu_defer.argtypes = [ctypes.c_void_p]
    c10d.ProcessGroupNCCL = ProcessGroupNCCL
