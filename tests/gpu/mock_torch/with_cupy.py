"""Connects the emulated device to the mock CuPy: one current device, allocator and DLPack."""

import ctypes
import importlib.util
import sys
import types

import ml_dtypes
import numpy as np

from tests.gpu import mock_torch
from tests.gpu.mock_cupy import device, fake_cupy, memory, nccl
from tests.gpu.mock_cupy.array import DeviceArray
from tests.gpu.mock_cupy.settings import settings
from tests.gpu.mock_torch import lib, runtime

DL_CUDA, DL_BFLOAT = 2, 4  # codes of DLPack
DEVICE_OFFSET, DTYPE_OFFSET = 8, 20  # in a DLTensor
_capsule_pointer = ctypes.pythonapi.PyCapsule_GetPointer
_capsule_pointer.restype = ctypes.c_void_p
_capsule_pointer.argtypes = [ctypes.py_object, ctypes.c_char_p]


def _bytes_at(address, size):
    return np.frombuffer((ctypes.c_char * size).from_address(address), np.uint8)


class _Exported(np.ndarray):
    """Keeps the owner of the memory alive."""


class _Allocation:
    """Memory of the emulated device as a block of the mock CuPy."""

    def __init__(self, size):
        self.ptr, self.chunk, self.device_id = 0, None, device.current_device()
        if size:
            self.ptr = lib.emu_allocate(size)
            if not self.ptr:
                raise memory.OutOfMemoryError(f"Out of memory allocating {size:,} bytes")
            self.chunk = types.SimpleNamespace(base=_bytes_at(self.ptr, size))

    def __del__(self):
        if self.ptr and not sys.is_finalizing():
            lib.emu_free(self.ptr)


def _to_dlpack(array, **options):
    is_bfloat = array.dtype == ml_dtypes.bfloat16
    exported = (array.raw.view(np.uint16) if is_bfloat else array.raw).view(_Exported)
    exported.owner = array
    capsule = exported.__dlpack__()
    header = _capsule_pointer(capsule, b"dltensor")
    (ctypes.c_int32 * 2).from_address(header + DEVICE_OFFSET)[:] = array.__dlpack_device__()
    if is_bfloat:
        ctypes.c_uint8.from_address(header + DTYPE_OFFSET).value = DL_BFLOAT
    return capsule


def _from_dlpack(tensor):
    cupy = sys.modules["cupy"]
    kind, number = tensor.__dlpack_device__()
    if kind != DL_CUDA:
        raise TypeError("CPU arrays cannot be directly imported to CuPy.")
    with cupy.cuda.Device(number):  # as CuPy does; the call makes PyTorch's own checks
        tensor.__dlpack__(stream=cupy.cuda.get_current_stream().ptr or 1, max_version=(1, 0))
    storage, size = tensor.untyped_storage(), tensor.element_size()
    raw, offset = bytearray(size), 0
    if tensor.numel():
        raw = _bytes_at(storage.data_ptr(), storage.nbytes())
        offset = tensor.storage_offset() * size
    dtype, strides = str(tensor.dtype).removeprefix("torch."), [s * size for s in tensor.stride()]
    array = DeviceArray.__new__(DeviceArray)
    array.raw = np.ndarray(tuple(tensor.shape), dtype, raw, offset, strides)
    block = types.SimpleNamespace(ptr=tensor.data_ptr(), device_id=number, chunk=None, owner=tensor)
    array.base, array.data = None, memory.MemoryPointer(block, 0)
    return array


def _count_collectives():
    add = nccl.NcclCommunicator._add

    def counted(self, call, *args):
        mock_torch.collectives[call.what] += 1
        return add(self, call, *args)

    nccl.NcclCommunicator._add = counted


def install():
    settings.read(f"devices={mock_torch.DEVICES},capability=8.0,late=0")
    fake_cupy.install()
    cupy = sys.modules["cupy"]
    cupy.__spec__ = importlib.util.spec_from_loader("cupy", None)
    cupy.from_dlpack = _from_dlpack
    DeviceArray.__dlpack__ = _to_dlpack
    DeviceArray.__dlpack_device__ = lambda array: (DL_CUDA, array.data.device_id)
    type(device.thread).device = property(
        lambda _: lib.emu_driver_device(), lambda _, index: lib.emu_driver_select(index)
    )
    runtime.new_stream_id = lambda: device.create_queue(False).pointer
    device.waited = mock_torch.note_wait
    memory.default.malloc = lambda size: memory.MemoryPointer(_Allocation(size), 0)
    _count_collectives()
