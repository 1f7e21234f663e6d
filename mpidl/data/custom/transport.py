"""Passes the results of a forked data worker to its rank through anonymous files.

Only the rank's own child can write to the socket pair, so unpickling trusts no outside input. The
files have no name: nothing is left in /dev/shm when a job is killed.
"""

from __future__ import annotations

import io
import mmap
import os
import pickle
import socket
import struct
import sys
import tempfile
from typing import Any

import numpy as np

# PyTorch aligns tensors like this, and the rounding of some BLAS kernels depends on the alignment.
ALIGNMENT = 64
MAP_BYTES = 1 << 20  # smaller results are copied, because a mapping keeps a descriptor open
_COUNT = struct.Struct("q")


class _TensorPickler(pickle.Pickler):
    """Pickles dense CPU tensors as out-of-band buffers, many times faster than PyTorch does."""

    def reducer_override(self, value: Any) -> Any:
        torch = sys.modules.get("torch")
        if torch is None or type(value) is not torch.Tensor:
            return NotImplemented
        is_dense = value.layout == torch.strided and not (value.is_nested or value.is_quantized)
        if not (is_dense and value.is_cpu and value.numel()) or value.requires_grad:
            return NotImplemented
        value = value.resolve_conj().resolve_neg()
        dense = value if value.is_contiguous() else value.clone()  # keeps the order of the strides
        flat = dense.as_strided((dense.numel(),), (1,)).view(torch.uint8).numpy()
        return _rebuild_tensor, (
            pickle.PickleBuffer(flat),
            dense.dtype,
            dense.shape,
            dense.stride(),
        )


def _rebuild_tensor(buffer: Any, dtype: Any, shape: Any, strides: tuple[int, ...]) -> Any:
    import torch

    return torch.frombuffer(buffer, dtype=dtype).as_strided(shape, strides)


def send_result(connection: socket.socket, result: Any) -> None:
    """Write an object to a new file and send its descriptor. Does not wait for the receiver."""
    buffers: list[pickle.PickleBuffer] = []
    stream = io.BytesIO()
    _TensorPickler(stream, 5, buffer_callback=buffers.append).dump(result)
    parts = [stream.getbuffer(), *(buffer.raw() for buffer in buffers)]
    header = np.array([len(parts), *map(len, parts)], np.int64)
    with _anonymous_file() as file:
        for part in (header.data.cast("B"), *parts):
            file.write(part)
            file.write(bytes(-len(part) % ALIGNMENT))
        file.flush()
        socket.send_fds(connection, [b"\0"], [file.fileno()])


def receive_result(connection: socket.socket) -> Any:
    """Wait for the next object of `send_result`.

    Raises:
        EOFError: The sender has exited.
    """
    _, descriptors, _, _ = socket.recv_fds(connection, 1, 1)
    if not descriptors:
        raise EOFError
    try:
        memory = _load(descriptors[0])
    finally:
        os.close(descriptors[0])
    (count,) = _COUNT.unpack_from(memory)
    position, parts = _COUNT.size * (count + 1), []
    for size in struct.unpack_from(f"{count}q", memory, _COUNT.size):
        position += -position % ALIGNMENT
        parts.append(memory[position : position + size])
        position += size
    return pickle.loads(parts[0], buffers=parts[1:])


def _anonymous_file() -> Any:
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("mpidl-batch"), "wb")
    return tempfile.TemporaryFile()


def _load(descriptor: int) -> memoryview:
    size = os.fstat(descriptor).st_size
    if size >= MAP_BYTES:
        return memoryview(mmap.mmap(descriptor, size))
    spare = np.empty(size + ALIGNMENT, np.uint8)
    start = -spare.ctypes.data % ALIGNMENT
    memory = spare[start : start + size].data
    os.preadv(descriptor, [memory], 0)
    return memory
