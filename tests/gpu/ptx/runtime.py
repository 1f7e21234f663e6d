"""Answer CuPy's calls of the CUDA runtime and driver.

MPIDL_SOFTGPU is the compute capability and the number of devices, for example "80,4". A third
number names a device that is full, and cannot be opened.
"""

import ctypes
import itertools
import os
import threading
import types

import numpy as np

from tests.gpu.ptx import memory, ptx
from tests.gpu.ptx.launch import launch
from tests.gpu.ptx.memory import heap

ARCHITECTURE, DEVICES, *FULL = map(int, os.environ.get("MPIDL_SOFTGPU", "80,1").split(","))
MEMORY = 8 << 30
MAJOR, MINOR = divmod(ARCHITECTURE, 10)
SMS = {70: 80, 80: 108}.get(ARCHITECTURE, 132)  # of a V100, an A100 and an H100
_PROPERTIES = {
    "name": b"PTX interpreter",
    "major": MAJOR,
    "minor": MINOR,
    "totalGlobalMem": MEMORY,
    "multiProcessorCount": SMS,
}
_ATTRIBUTES = {1: 1024, 8: 48 << 10, 10: 32, 16: SMS, 75: MAJOR, 76: MINOR}  # cudaDeviceAttr
# cudaError
INVALID_VALUE, OUT_OF_MEMORY, INVALID_CONFIGURATION, INVALID_DEVICE = 1, 2, 9, 101
UNSUPPORTED, INVALIDATED, UNJOINED, ISOLATION, CAPTURED_EVENT = 900, 901, 904, 905, 907
UNREGISTERED, PINNED, DEVICE = range(3)  # cudaMemoryType

captures = {}  # by stream
_events = {}  # for an event that was recorded in a capture: the capture and the stream's progress
_objects, _pinned = {}, {}
_handles = itertools.count(0x1000, 16)
_thread, _lock = threading.local(), threading.RLock()


class Capture:
    """The work of a graph that is being captured.

    Attributes:
        progress: For each participating stream, how much of each stream's work it waits for.
    """

    def __init__(self, origin):
        self.origin, self.work, self.is_invalid = origin, [], False
        self.progress = {origin: {origin: 0}}


def current_device():
    return getattr(_thread, "device", 0)


def submit(work, stream):
    """Run `work` now, or record it if the stream is capturing."""
    capture = captures.get(stream)
    if capture is None:
        with _lock:
            work()
    elif capture.is_invalid:
        _fail(INVALIDATED)
    else:
        capture.work.append(work)
        capture.progress[stream][stream] = len(capture.work)


def _fail(status):
    from cupy_backends.cuda.api.runtime import CUDARuntimeError

    raise CUDARuntimeError(status)


def _invalidate(capture, status=UNSUPPORTED):
    if capture is not None:
        capture.is_invalid = True
        _fail(status)


def _register(value=None):
    handle = next(_handles)
    _objects[handle] = value
    return handle


def _set_device(device):
    if device in FULL:
        _fail(OUT_OF_MEMORY)
    _thread.device = device if 0 <= device < DEVICES else _fail(INVALID_DEVICE)


def _malloc(size):
    _set_device(current_device())
    with _lock:
        if heap.used + size > MEMORY:
            _fail(OUT_OF_MEMORY)
        return heap.allocate(size, current_device())


def _free(address):
    with _lock:
        heap.free(address)


def _allocate_pinned(size, flags):
    if size <= memory.PAGE:  # kernels can access these; larger blocks would exhaust the addresses
        with _lock:
            address = heap.allocate(size, memory.ANY_DEVICE)
        _pinned[address] = size, None
        return address
    block = np.empty(size + 256, np.uint8)
    address = -(-block.ctypes.data // 256) * 256
    _pinned[address] = size, block
    return address


def _memory_type(address):
    if 0 <= address - memory.BASE < memory.SIZE:
        return PINNED if heap.owner(address) == memory.ANY_DEVICE else DEVICE
    blocks = list(_pinned.items())
    return PINNED if any(0 <= address - at < size for at, (size, _) in blocks) else UNREGISTERED


def _pointer_attributes(address):
    from cupy_backends.cuda.api.runtime import PointerAttributes

    device = current_device()
    if 0 <= address - memory.BASE < memory.SIZE and _memory_type(address) == DEVICE:
        device = heap.owner(address)
    return PointerAttributes(device, address, address, _memory_type(address))


def _copy(target, source, size, kind, stream=0):
    if UNREGISTERED in map(_memory_type, (target, source)):  # the graph would outlive that memory
        _invalidate(captures.get(stream))
    submit(lambda: ctypes.memmove(target, source, size), stream)


def _copy_between_devices(target, target_device, source, source_device, size, stream=0):
    _copy(target, source, size, None, stream)


def _fill(target, value, size, stream=0):
    submit(lambda: ctypes.memset(target, value, size), stream)


def _is_capturing(stream):
    return stream in captures and (not captures[stream].is_invalid or _fail(INVALIDATED))


def _record_event(event, stream):
    _events.pop(event, None)
    if capture := captures.get(stream):
        _events[event] = capture, dict(capture.progress[stream])


def _query_event(event):
    if event in _events:
        _invalidate(_events[event][0], CAPTURED_EVENT)
    return 0


def _wait_for_event(stream, event, *flags):
    if event not in _events:
        _invalidate(captures.get(stream), ISOLATION)
        return
    capture, progress = _events[event]
    if captures.get(capture.origin) is not capture:
        _fail(INVALID_VALUE)
    if stream in (0, 1):  # the legacy default stream
        _invalidate(capture)
    captures[stream] = capture
    known = capture.progress.setdefault(stream, {stream: 0})
    known |= {other: max(done, known.get(other, 0)) for other, done in progress.items()}


def _begin_capture(stream, *mode):
    captures[stream] = Capture(stream)


def _end_capture(stream):
    capture = captures[stream]
    for other in capture.progress:
        del captures[other]
    if capture.is_invalid:
        _fail(INVALIDATED)
    joined = capture.progress[stream]
    if any(joined.get(other, 0) < done[other] for other, done in capture.progress.items()):
        _fail(UNJOINED)
    return _register(capture.work)


def _launch_kernel(handle, *arguments):
    kernel, grid, block = _objects[handle], arguments[:3], arguments[3:6]
    shared, stream, pointers, _ = arguments[6:]
    fits = min(*grid, *block) > 0 and grid[0] < 2**31 and max(grid[1:]) < 2**16
    if not fits or np.prod(block) > 1024:
        _fail(INVALID_CONFIGURATION)
    addresses = (ctypes.c_void_p * len(kernel.parameters)).from_address(pointers)
    sizes = [parameter.size for parameter in kernel.parameters]
    parameters = list(map(ctypes.string_at, addresses, sizes))
    device = current_device()

    def run():
        heap.device = device
        launch(kernel, grid, block, shared, parameters)

    submit(run, stream)


# By the name of the function in cupy_backends.cuda.api
CALLS = types.SimpleNamespace(
    getDeviceCount=lambda: DEVICES,
    getDevice=current_device,
    ctxGetDevice=current_device,
    setDevice=_set_device,
    ctxGetCurrent=lambda: int(hasattr(_thread, "device")),
    deviceCanAccessPeer=lambda device, peer: 0,
    driverGetVersion=lambda: 13000,
    deviceGetPCIBusId=lambda device: f"0000:{device + 1:02x}:00.0",
    deviceGetAttribute=lambda attribute, device: _ATTRIBUTES.get(attribute, 0),
    getDeviceProperties=lambda device: _PROPERTIES | {"uuid": bytes([device + 1] * 16)},
    deviceSynchronize=lambda: _invalidate(next(iter(captures.values()), None)),
    memGetInfo=lambda: (MEMORY - heap.used, MEMORY),
    malloc=_malloc,
    free=_free,
    hostAlloc=_allocate_pinned,
    freeHost=lambda address: _pinned.pop(address) and None,
    pointerGetMemoryType=_memory_type,
    pointerGetAttributes=_pointer_attributes,
    **dict.fromkeys(("memcpy", "memcpyAsync"), _copy),
    **dict.fromkeys(("memcpyPeer", "memcpyPeerAsync"), _copy_between_devices),
    **dict.fromkeys(("memset", "memsetAsync"), _fill),
    streamGetFlags=lambda stream: 1,
    streamIsCapturing=_is_capturing,
    streamQuery=lambda stream: _invalidate(captures.get(stream)) or 0,
    streamSynchronize=lambda stream: _invalidate(captures.get(stream)),
    streamWaitEvent=_wait_for_event,
    streamBeginCapture=_begin_capture,
    streamEndCapture=_end_capture,
    eventRecord=_record_event,
    eventQuery=_query_event,
    eventSynchronize=lambda event: _query_event(event) or None,
    eventElapsedTime=lambda start, end: 1.0,
    graphInstantiate=lambda graph: _register(_objects[graph]),
    graphLaunch=lambda graph, stream: submit(lambda: [work() for work in _objects[graph]], stream),
    **dict.fromkeys(
        ("graphDestroy", "graphExecDestroy"), lambda graph: _objects.pop(graph) and None
    ),
    moduleLoadData=lambda image: _register(ptx.Module(image.decode().rstrip("\0"))),
    moduleGetFunction=lambda module, name: _register(_objects[module].functions[name]),
    funcGetAttribute=lambda attribute, kernel: 0 if attribute else 1024,
    launchKernel=_launch_kernel,
    **dict.fromkeys(
        (
            "streamCreateWithPriority",
            "streamCreateWithFlags",
            "eventCreateWithFlags",
            "eventCreate",
        ),
        lambda *options: _register(),
    ),
    **dict.fromkeys(
        ("_ensure_context", "moduleUnload", "streamDestroy", "eventDestroy", "funcSetAttribute"),
        lambda *arguments: None,
    ),
)
