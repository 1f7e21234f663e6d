"""Replacements for the compiled CUDA libraries, which need a driver.

Matmuls use the mock cuBLAS and cuBLASLt, FFTs and sorting use NumPy, and NCCL uses MPI.
"""

import ctypes
import sys
import threading
import types

import numpy as np

from tests.gpu.mock_cupy import cublas, cublaslt, device
from tests.gpu.mock_cupy.nccl_hub import TYPES
from tests.gpu.ptx import runtime

_group = threading.local()


def replace(cupy):
    def current_stream():
        return cupy.cuda.get_current_stream().ptr

    def submit(work, stream=None):
        runtime.submit(work, current_stream() if stream is None else stream)

    device.gpu, device.current_device, device.submit = lambda: True, runtime.current_device, submit
    device.queue_of = lambda: types.SimpleNamespace(capture=runtime.captures.get(current_stream()))
    from mpidl.backend.cuda.matmul import cublaslt as binding
    from mpidl.backend.cuda.matmul import gemm

    binding.open_library, gemm.cublas = cublaslt.Library, cublas.module
    cupy.cuda.device.get_cublas_handle = cublas.get_cublas_handle
    for name in ("fft", "ifft", "rfft", "irfft", "rfftn", "irfftn"):
        setattr(cupy.fft, name, _on_host(cupy, getattr(np.fft, name)))
    for name in ("sort", "argsort", "partition", "argpartition"):
        setattr(cupy, name, _on_host(cupy, getattr(np, name)))
    sys.modules["cupy.cuda.nccl"] = cupy.cuda.nccl = types.SimpleNamespace(
        available=True,
        get_version=lambda: 22703,
        get_unique_id=lambda: bytes(128),
        NcclCommunicator=Communicator,
        groupStart=lambda: setattr(_group, "messages", []),
        groupEnd=_send_group,
    )


def _on_host(cupy, function):
    def call(*arguments, **options):
        hosts = [each.get() if isinstance(each, cupy.ndarray) else each for each in arguments]
        return cupy.asarray(function(*hosts, **options))

    return call


def _view(address, count, code):
    dtype = np.dtype(TYPES[code])
    return np.frombuffer((ctypes.c_char * (count * dtype.itemsize)).from_address(address), dtype)


def _send_group():
    from mpi4py import MPI

    if messages := _group.messages:
        runtime.submit(
            lambda: MPI.Request.Waitall([start() for start, _ in messages]), messages[0][1]
        )


class Communicator:
    """An NCCL communicator of all ranks of the job."""

    def __init__(self, size, unique, rank):
        from mpi4py import MPI

        assert size == MPI.COMM_WORLD.size
        self._comm, self._ops = MPI.COMM_WORLD.Dup(), [MPI.SUM, MPI.PROD, MPI.MAX, MPI.MIN]

    def _submit(self, stream, method, source, target, *options):
        runtime.submit(lambda: getattr(self._comm, method)(source.copy(), target, *options), stream)

    def allReduce(self, source, target, count, code, op, stream):
        arrays = _view(source, count, code), _view(target, count, code)
        self._submit(stream, "Allreduce", *arrays, self._ops[op])

    def reduce(self, source, target, count, code, op, root, stream):
        arrays = _view(source, count, code), _view(target, count, code)
        self._submit(stream, "Reduce", *arrays, self._ops[op], root)

    def reduceScatter(self, source, target, count, code, op, stream):
        arrays = _view(source, count * self._comm.size, code), _view(target, count, code)
        self._submit(stream, "Reduce_scatter_block", *arrays, self._ops[op])

    def allGather(self, source, target, count, code, stream):
        arrays = _view(source, count, code), _view(target, count * self._comm.size, code)
        self._submit(stream, "Allgather", *arrays)

    def broadcast(self, source, target, count, code, root, stream):
        assert source == target
        runtime.submit(lambda: self._comm.Bcast(_view(target, count, code), root), stream)

    def send(self, source, count, code, peer, stream):
        _group.messages.append((lambda: self._comm.Isend(_view(source, count, code), peer), stream))

    def recv(self, target, count, code, peer, stream):
        _group.messages.append((lambda: self._comm.Irecv(_view(target, count, code), peer), stream))

    destroy = abort = check_async_error = lambda self: None
