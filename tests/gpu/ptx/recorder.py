"""Records the launches, copies and allocations of the real CuPy instead of executing them.

Memory is only address space, so that models of any size fit. A few scalars are really copied,
because the training loop reads them.
"""

import ctypes
import math
import mmap
import re
import struct
import sys
from functools import partial

import numpy as np

from tests.gpu.mock_cupy import cublaslt
from tests.gpu.mock_cupy.counters import is_in_mpidl
from tests.gpu.ptx import install, libraries, runtime

MAP_NORESERVE = 0x4000
# Arguments that a kernel both reads and writes, and arguments of which it reads little or nothing
READ_AND_WRITTEN = {
    "controlled_adam": ("p", "m", "v"),
    "controlled_sgd": ("p", "v"),
    "bias_act": ("y",),
    "lstm_forward": ("gates",),
    "lstm_backward": ("gates", "dc"),
}
UNREAD = {"act_backward": "y", "embedding_forward": "table", "embedding_sums": "dtable"}


class Recorder:
    """Replaces the work of the PTX interpreter with a list of events.

    Args:
        gib: Memory of the GPU.

    Attributes:
        events: Dictionaries with at least a "name" and a "route", in the order of execution.
        peak: The most bytes that were allocated at once.
    """

    def __init__(self, gib):
        self.events = []
        self.peak = 0
        self.used = 0
        self._total = int(gib * 2**30)
        self._sizes = {}
        self._graphs = {}
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE
        self._space = mmap.mmap(-1, 1 << 40, flags)
        self._space.madvise(mmap.MADV_NOHUGEPAGE)
        self._base = self._top = ctypes.addressof(ctypes.c_char.from_buffer(self._space))
        self._replace_runtime()
        self._replace_libraries()
        install.install()
        import cupy

        self._cupy = cupy
        cupy.RawModule = partial(_Module, self)
        cupy.matmul = self._cupy_matmul

    def _replace_runtime(self):
        calls, memory_type = runtime.CALLS, runtime._memory_type
        runtime._PROPERTIES |= {"totalGlobalMem": self._total, "warpSize": 32}
        runtime._memory_type = lambda at: runtime.DEVICE if self._is_device(at) else memory_type(at)
        calls.pointerGetMemoryType = runtime._memory_type
        calls.malloc = self._malloc
        calls.free = self._free
        calls.memGetInfo = lambda: (self._total - self.used, self._total)
        calls.memcpy = calls.memcpyAsync = self._copy
        calls.memset = calls.memsetAsync = self._fill
        calls.launchKernel = self._cupy_kernel
        for name in ("streamSynchronize", "eventSynchronize", "deviceSynchronize"):
            setattr(calls, name, partial(self._call, getattr(calls, name), name, "wait"))
        for name in ("graphLaunch", "graphInstantiate"):
            setattr(calls, name, partial(self._call, getattr(calls, name), name, "graph"))

    def _replace_libraries(self):
        submit = libraries.Communicator._submit

        def collective(comm, stream, method, source, target, *options):
            self._add(stream, None, name=method, route="nccl", bytes=source.nbytes)
            if source.nbytes <= 4096:
                submit(comm, stream, method, source, target, *options)

        def message(comm, address, count, code, peer, stream):
            self._add(stream, None, name="point to point", route="nccl", bytes=count)

        cublaslt.Library._Matmul = lambda library, *args: self._matmul(library._made, *args)
        libraries.Communicator._submit = collective
        libraries.Communicator.send = libraries.Communicator.recv = message
        libraries.Communicator.broadcast = lambda *args: None

    def _is_device(self, address):
        return 0 <= address - self._base < 1 << 40

    def _add(self, stream, work, **event):
        event |= {"at": _find_caller(), "captured": stream in runtime.captures}
        runtime.submit(lambda: (self.events.append(event), work and work()), stream)

    def _call(self, function, name, route, *args):
        self.events.append({"name": name, "route": route, "at": _find_caller()})
        if name == "graphLaunch":  # which capture of this rank it replays
            self.events[-1]["graph"] = self._graphs[args[0]]
        result = function(*args)
        if name == "graphInstantiate":
            self._graphs[result] = len(self._graphs)
        return result

    def _malloc(self, size):
        if self.used + size > self._total:
            runtime._fail(runtime.OUT_OF_MEMORY)
        address = self._top
        self._top += (size // 4096 + 1) * 4096
        self._sizes[address] = size
        self.used += size
        self.peak = max(self.peak, self.used)
        return address

    def _free(self, address):
        self.used -= self._sizes.pop(address)

    def _copy(self, target, source, size, kind, stream=0):
        ends = [runtime._memory_type(each) for each in (source, target)]
        if runtime.UNREGISTERED in ends:
            runtime._invalidate(runtime.captures.get(stream))
        work = partial(ctypes.memmove, target, source, size)
        small = work if size <= 1 << 16 else None
        if ends[1] != runtime.DEVICE:
            self._add(stream, work, name="to host", route="host", bytes=size)
        elif ends[0] != runtime.DEVICE:
            self._add(stream, small, name="to device", route="host", bytes=size)
        else:
            self._add(stream, small, name="memcpy", route="move", bytes=2 * size)

    def _fill(self, target, value, size, stream=0):
        work = partial(ctypes.memset, target, value, size) if size <= 1 << 20 else None
        self._add(stream, work, name="memset", route="move", bytes=size)

    def _matmul(self, made, *args):
        """Record `cublasLtMatmul`. Descriptors are indexed by the numbers of their attributes."""
        _, product, _, _, a, _, b, beta, _, _, result, d, *_, stream = args
        product, sides = made[product], [made[layout] for layout in (a, b, d)]
        items = [{0: 4, 1: 8}.get(side.get(0), 2) for side in sides]
        sizes = [
            side.get(2) * side.get(3) * item * (side.get(5, 1) if side.get(6) else 1)
            for side, item in zip(sides, items, strict=True)
        ]
        m, n, k = sides[2].get(2), sides[2].get(3), sides[0].get(2 if product.get(3) else 3)
        extra = bool(ctypes.c_float.from_address(beta).value) + (product.get(7) in (164, 192))
        route = "half" if items[0] == 2 else "tf32" if product.get(0) == 77 else "fp32"
        nan = b"\xff" * m * items[2]  # for the test whether a fused ReLU keeps NaN
        work = partial(ctypes.memmove, result, nan, len(nan)) if product.get(7) & 2 else None
        flops, moved = 2 * m * n * k * sides[2].get(5, 1), sum(sizes) + extra * sizes[2]
        self._add(stream, work, name=f"cuBLASLt {route}", route=route, flops=flops, bytes=moved)

    def _cupy_matmul(self, a, b, out=None):
        """Record `cupy.matmul`, which copies strided stacks and cannot be captured."""
        cupy = self._cupy
        stream = cupy.cuda.get_current_stream().ptr
        if stream in runtime.captures:
            raise NotImplementedError("cuBLAS during stream capture")
        a, b = map(cupy.ascontiguousarray, (a, b))
        out = cupy.empty((*a.shape[:-1], b.shape[-1]), a.dtype) if out is None else out
        route, moved = "half" if a.itemsize == 2 else "fp32", a.nbytes + b.nbytes + out.nbytes
        flops = 2 * out.size * a.shape[-1]
        self._add(stream, None, name="cupy.matmul", route=route, flops=flops, bytes=moved)
        return out

    def _cupy_kernel(self, handle, *args):
        """Record one of CuPy's own kernels."""
        kernel = runtime._objects[handle]
        places = (ctypes.c_void_p * len(kernel.parameters)).from_address(args[8])
        pairs = zip(places, kernel.parameters, strict=True)
        values = [ctypes.string_at(place, parameter.size) for place, parameter in pairs]
        moved, arrays = 0, []
        for value in values:  # an array is: address, size, shape, strides
            words = struct.unpack(f"{len(value) // 8}q", value[: len(value) // 8 * 8])
            if len(words) > 1 and self._is_device(words[0]):
                strides = words[1 + len(words) // 2 :]
                axes = [axis for axis in zip(words[2:], strides, strict=False) if axis[1]]
                moved += math.prod(n for n, _ in axes) * min([8, *(abs(step) for _, step in axes)])
                arrays.append(words)
        name, _, types = kernel.name.partition("__")
        work = self._scalar_work(name, types.split("_"), arrays, values[0])
        self._add(args[7], work, name=name, route="cupy", bytes=moved, blocks=args[0])

    def _scalar_work(self, name, dtypes, arrays, first_argument):
        """Return what carries out a copy, fill or reduction of a few scalars, or None."""
        if name in ("cupy_copy", "cupy_fill") and arrays[-1][1] <= 64 and len(arrays[-1]) <= 4:
            count = arrays[-1][1]
            if len(arrays) == len(dtypes) == 2:
                source, target = (
                    np.frombuffer(self._space, dtype, count, array[0] - self._base)
                    for array, dtype in zip(arrays, dtypes, strict=True)
                )
                return partial(np.copyto, target, source, "unsafe")
            if len(arrays) == 1 and len(first_argument) == arrays[0][-1]:
                filled = first_argument * count
                return partial(ctypes.memmove, arrays[0][0], filled, len(filled))
        elif re.match("cupy_(sum|all|any|max|min)(_|$)", name) and arrays[-1][1] == 1:
            return partial(ctypes.memset, arrays[-1][0], name == "cupy_all", 8)  # all is finite
        return None

    def launch(self, name, grid, args):
        """Record one of mpidl's kernels, whose arguments `args` are given by name."""
        arrays = {key: arg for key, arg in args.items() if isinstance(arg, self._cupy.ndarray)}
        sizes = {key: array.nbytes for key, array in arrays.items()}
        twice = (
            ("dy",) if name == "strip_dots" and "y" in arrays else READ_AND_WRITTEN.get(name, ())
        )
        moved = sum(sizes.values()) + sum(sizes.get(key, 0) for key in twice)
        event = {"name": name, "route": "own", "bytes": moved - sizes.get(UNREAD.get(name), 0)}
        event["blocks"] = math.prod(grid)
        event["args"] = {key: int(arg) for key, arg in args.items() if isinstance(arg, np.integer)}
        if "g" in args and "g" not in arrays:
            event["g"] = {key: int(args["g"][key]) for key in args["g"].dtype.names}
            event["item"] = next(iter(arrays.values())).itemsize
        work = partial(_report_failure, args) if name == "step_control" else None
        self._add(self._cupy.cuda.get_current_stream().ptr, work, **event)


def _report_failure(args):
    """Carry out the part of `step_control` that halts the run after a rank has failed."""
    from mpidl.backend.kernels import codes

    if ctypes.c_float.from_address(args["sums"].data.ptr + 8).value:
        ctypes.c_double.from_address(args["held"].data.ptr + 8 * codes("HELD")["halted"]).value = 1


class _Module:
    """Replaces `cupy.RawModule`, and compiles nothing."""

    def __init__(self, recorder, code, **options):
        self._recorder = recorder
        self._code = code

    def get_function(self, name):
        listed = re.search(rf"__global__[^;{{]*?\b{name}\(([^)]*)\)", self._code)[1].split(",")
        names = [re.findall(r"\w+", parameter)[-1] for parameter in listed]

        def launch(grid, block, args, **options):
            self._recorder.launch(name, grid, dict(zip(names, args, strict=True)))

        return launch


def _find_caller():
    """Return the innermost line of mpidl that is not in a thin wrapper."""
    frame = sys._getframe(2)
    while frame:
        name = frame.f_code.co_filename
        if is_in_mpidl(frame) and not name.endswith(("launch.py", "ops.py", "basic.py", "plan.py")):
            return f"{name.rpartition('/mpidl/')[2]}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
