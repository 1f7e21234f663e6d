"""The primitives that the Python code of `torch.cuda` calls, for the emulated device."""

import sys
import types

import torch
from torch import cuda

from tests.gpu.mock_torch import DEVICES, batch_norm, figures, lib, nccl, note_wait, order

CUDA = 1  # c10::DeviceType
MEMORY = 40 << 30
POLLS = 3  # a polled event stays pending this often, because a device may be late
new_stream_id = iter(range(1 << 24, 1 << 30, 16)).__next__


def _index_of(device):
    return cuda._get_device_index(device, optional=True)


class Event:
    """Operators run at once, so an event stands for the NCCL calls that its stream waits for."""

    works = ()
    number = 0  # in the race checker
    polls = 0

    def __init__(self, *args, **options): ...

    def record(self, stream=None):
        self.works = nccl.awaited_by(stream)
        self.number = lib.order_record(order.key_of(stream))
        self.polls = 0

    def wait(self, stream=None):
        lib.order_wait(order.key_of(stream), self.number)
        if self.works:
            nccl.make_wait(stream, self.works)

    def query(self):
        if not all(work.is_completed() for work in self.works):
            return False
        caller = sys._getframe(1).f_back
        if caller and caller.f_code.co_filename.endswith("comm/activity.py"):
            return True  # the watchdog's polls must not hide a missing wait
        self.polls += 1
        if self.polls > POLLS:
            lib.order_wait(order.HOST, self.number)
        return lib.order_has_waited(order.HOST, self.number)

    def synchronize(self):
        if not self.polls:  # else the work is complete, and only `POLLS` has caused this call
            note_wait("event.synchronize")
        nccl.complete(self.works)
        lib.order_wait(order.HOST, self.number)


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0, **known):
        if not known:
            with cuda.device(device):
                index = _index_of(device)
                known = {"stream_id": new_stream_id(), "device_index": index, "device_type": CUDA}
        return super().__new__(cls, **known)

    @property
    def cuda_stream(self):
        return self.stream_id

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, stream):
        self.wait_event(stream.record_event())

    def synchronize(self):
        note_wait("stream.synchronize")
        nccl.complete(nccl.awaited_by(self))
        lib.order_wait(order.HOST, lib.order_record(order.key_of(self)))


def _synchronize():
    note_wait("synchronize")
    nccl.on_launch(True)
    lib.order_synchronize()


def _external_stream(pointer, device=None):
    return Stream(stream_id=pointer, device_index=_index_of(device), device_type=CUDA)


def _exchanging(select):
    """Return a function that selects a device and returns the previous one."""

    def exchange(index):
        if index < 0:
            return -1
        cuda._lazy_init()
        previous = lib.emu_device()
        select(index)
        return previous

    return exchange


def _set_device(index):
    cuda._lazy_init()
    if index >= DEVICES:
        raise RuntimeError("CUDA error: invalid device ordinal")
    lib.emu_select(index)


def _set_stream(stream_id, device_index, device_type):
    if lib.emu_device() != device_index:
        lib.emu_select(device_index)
    lib.emu_set_stream(device_index, stream_id)


def _allocate(size, stream):
    if address := lib.emu_allocate(size):
        return address
    raise cuda.OutOfMemoryError(f"CUDA out of memory. Tried to allocate {size}")


def _memory_stats(index):
    counted = figures()
    sizes = {"all": {"current": counted["used"], "peak": counted["peak"]}}
    return {"allocated_bytes": sizes, "reserved_bytes": sizes}


def _properties(device=None):
    return types.SimpleNamespace(
        name="emulated",
        major=8,
        minor=0,
        total_memory=MEMORY,
        multi_processor_count=108,
        gcnArchName="gfx90a",
        uuid=f"emulated-{_index_of(device)}",
    )


def _accepting_integers(histc):
    """Return `torch.histc` with the CUDA kernel's support for integers, which the CPU's lacks."""

    def count(x, *args, **options):
        if x.is_cuda and not x.is_floating_point():
            return histc(x.double(), *args, **options).to(x.dtype)
        return histc(x, *args, **options)

    return count


def _complete_storages():
    storage = torch.UntypedStorage
    host_resize, host_clone = storage.resize_, storage.clone

    def resize(self, size):
        if not self.is_cuda:
            return host_resize(self, size)
        nccl.on_launch(False)  # memory is freed in the order of the stream
        if size:  # an exception of the library cannot pass through ctypes
            lib.emu_free(_allocate(size, None))
        lib.emu_resize(self._cdata, size)
        return self

    def clone(self):
        if not self.is_cuda:
            return host_clone(self)
        as_bytes = torch.empty(0, dtype=torch.uint8, device=self.device).set_(self)
        return as_bytes.clone().untyped_storage()

    storage.resize_, storage.clone = resize, clone


def install(*, is_rocm):
    vars(torch._C).update(
        _cuda_getDeviceCount=lambda: DEVICES,
        _cuda_init=lambda: None,
        _cuda_getDevice=lambda: lib.emu_device(),  # TorchDynamo hashes these functions
        _cuda_setDevice=_set_device,
        _cuda_getCurrentStream=lambda index: (lib.emu_stream(index), index, CUDA),
        _cuda_getCurrentRawStream=lambda index: lib.emu_stream(index),
        _cuda_getDefaultStream=lambda index: (0, index, CUDA),
        _cuda_setStream=_set_stream,
        _cuda_synchronize=_synchronize,
        _cuda_emptyCache=lambda: None,
        _cuda_hasPrimaryContext=lambda index: bool(lib.emu_opened(index)),
        _cuda_cudaCachingAllocator_raw_alloc=_allocate,
        _cuda_cudaCachingAllocator_raw_delete=lambda address: lib.emu_free(address),
        _cuda_memoryStats=_memory_stats,
        _cuda_resetPeakMemoryStats=lambda index: lib.emu_reset_peak(),
    )
    cuda._queued_calls.clear()
    vars(cuda).update(
        _cudart=object(),
        _exchange_device=_exchanging(lib.emu_select),
        _maybe_exchange_device=_exchanging(lib.emu_select_lazily),
        _device_count_nvml=lambda: -1,
        _device_count_amdsmi=lambda: -1,
        default_generators=tuple(torch.Generator() for _ in range(DEVICES)),
        get_device_properties=_properties,
        mem_get_info=lambda device=None: (MEMORY - figures()["used"], MEMORY),
        is_current_stream_capturing=lambda: False,
        Stream=Stream,
        Event=Event,
        ExternalStream=_external_stream,
    )
    cuda.graphs._cuda_isCurrentStreamCapturing = lambda: False
    for index, generator in enumerate(cuda.default_generators):
        lib.emu_generator(index, generator._cdata)
    _complete_storages()
    order.install()
    nccl.install()
    batch_norm.install()
    torch.histc = _accepting_integers(torch.histc)
    torch.distributed.Logger.set_runtime_stats_and_log = lambda self: None  # needs CUDA's timer
    if is_rocm:
        torch.version.hip = "6.4.0"
    else:
        torch.version.cuda = "12.8"
