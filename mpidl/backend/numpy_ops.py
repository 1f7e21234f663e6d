"""The CPU backend, which calls the C kernels in kernels/cpu.

If the C kernels could not be built or do not support a dtype, it falls back to the slower NumPy
implementations in `mpidl.backend.plain`.
"""

from __future__ import annotations

import ctypes
import math
import os
from collections import defaultdict
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from threading import get_ident
from typing import Any, NoReturn, Self

import numpy as np
from numpy.typing import DTypeLike

from mpidl.backend import kernels
from mpidl.backend.array import Array, HostArray
from mpidl.backend.compiled_ops import CompiledOps
from mpidl.backend.contract.compress import BFLOAT16
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.host_memory import HostPool, PackedWeights, allocate_aligned
from mpidl.backend.indices import check_ids, check_labels
from mpidl.backend.signature import Argument, Binder, C
from mpidl.backend.table import KERNELS
from mpidl.base import environment
from mpidl.base.accelerator.process import is_cupy
from mpidl.base.messages import MessageText, SettingName
from mpidl.errors import BackendError

FEW_CHANNELS = 32  # with fewer channels, im2col costs more than the matmul


@dataclass(frozen=True)
class Bfloat16Kernel:
    """An implementation of bfloat16 matmul in kernels/cpu/bfloat16.c.

    Attributes:
        name: Value of MPIDL_BFLOAT16 that selects it.
        code: Its enum value in kernels/cpu/mpidl.h.
        text: Description shown in the first log line of a run.
        by_columns: Whether convolutions should use im2col and this matmul. If False, the direct
            float32 convolution kernels are faster.
    """

    name: str
    code: int
    text: str
    by_columns: bool = False


EMULATED = Bfloat16Kernel("plain", 1, "emulated (slower than float32)")
BFLOAT16_KERNELS = (
    Bfloat16Kernel("amx", 3, "by AMX", by_columns=True),
    Bfloat16Kernel("avx512", 2, "by AVX512-BF16"),
    EMULATED,
)


def find_bfloat16_kernel(library: ctypes.CDLL | None) -> Bfloat16Kernel:
    """Return the fastest bfloat16 matmul of this processor, or the one that MPIDL_BFLOAT16 selects.

    Args:
        library: The C kernel library, or None if it is not available.

    Raises:
        BackendError: The processor does not support the selected implementation.
    """
    wanted = environment.BFLOAT16.value
    for kernel in BFLOAT16_KERNELS:
        if wanted in ("", kernel.name) and _is_supported(library, kernel):
            return kernel
    raise BackendError(
        f"this processor does not support the bfloat16 instructions {wanted!r}",
        where=environment.BFLOAT16.name,
        remedy="unset it to use the fastest supported instructions",
    )


def _is_supported(library: ctypes.CDLL | None, kernel: Bfloat16Kernel) -> bool:
    return (
        kernel is EMULATED
        if library is None
        else library.mpidl_find_bfloat16(kernel.code) == kernel.code
    )


def round_factor(x: Array) -> Array:
    """Round a float32 array to bfloat16 precision in NumPy, and return it as float32."""
    rounded: Array = x.astype(BFLOAT16).astype(np.float32)
    return rounded


Work = Callable[[], None]


class CallRecorder:
    """Records the kernel calls of one thread for replay, like a CUDA graph for the CPU.

    A step of a small model calls about twenty kernels of a few microseconds each. The Python code
    that prepares their arguments takes longer than that, and the arguments are the same in every
    step.

    Args:
        fail: Called to raise an error when a replayed kernel returns a nonzero status.
    """

    def __init__(self, fail: Work) -> None:
        self._fail = fail
        self._calls: list[tuple[Callable[[], Any], object]] | None = None
        self._thread = 0
        self._pools: defaultdict[int, HostPool] = defaultdict(HostPool)

    def add(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], arrays: tuple[Any, ...] = ()
    ) -> None:
        """Append a call that was just made, if this thread is recording.

        Args:
            function: The callable. A true return value means failure.
            arguments: Its arguments, which may be raw addresses.
            arrays: The arrays at these addresses, referenced to keep them alive.
        """
        if self._calls is not None and self._thread == get_ident():
            untracked = self._pools[self._thread].untracked
            call = partial(function, *map(untracked, arguments))
            self._calls.append((call, tuple(map(untracked, arrays))))

    @property
    def pool(self) -> HostPool | None:
        """Return the pool of short-lived arrays if this thread is recording, else None.

        A replay overwrites these arrays without borrowing them, so no other code may use the pool.
        """
        is_recording = self._calls is not None and self._thread == get_ident()
        return self._pools[self._thread] if is_recording else None

    def record(self, work: Work) -> Work:
        """Run `work` and return a function that replays its kernel calls."""
        calls: list[tuple[Callable[[], Any], object]] = []
        self._calls, self._thread = calls, get_ident()
        try:
            work()
        finally:
            self._calls = None

        def repeat() -> None:
            for call, _ in calls:
                if call():
                    self._fail()

        return repeat


try:
    from mpidl._kernels.product import multiply as _multiply
except ImportError:  # built without Python.h
    _multiply = None

_SUFFIX: dict[np.dtype[Any], str] = {np.dtype(np.float32): "f32", np.dtype(np.float64): "f64"}
_FLOAT32 = np.dtype(np.float32)
_C_NUMBERS = {
    "size": ctypes.c_long,
    "number": ctypes.c_double,
    "double": ctypes.c_double,
    "code": ctypes.c_int,
}
# Current global state of the C library: thread count, Winograd on or off, bfloat16 implementation
_settings: tuple[int, bool, int] = 0, True, 0
_threads_owner = 0  # the id of the process that first gave the kernels several threads


def _limit_threads(threads: int) -> int:
    """Return 1 in a forked process, where OpenMP would wait forever for its parent's threads."""
    global _threads_owner
    if threads > 1 and not _threads_owner:
        _threads_owner = os.getpid()
        os.register_at_fork(after_in_child=_use_one_thread)
    return threads if _threads_owner == os.getpid() else 1


def _use_one_thread() -> None:
    if loaded := kernels.load_library():
        loaded[0].mpidl_set_threads(1)


class NumpyOps(CompiledOps):
    """CPU backend.

    Args:
        threads: Number of threads of the C kernels. None leaves the current number unchanged, for
            single-threaded kernels that run concurrently with other kernels.
        use_c: If False, use only the NumPy implementations (for tests and comparisons).
    """

    name = "numpy"
    xp: Any = np
    factor_types = (BFLOAT16,)
    records = True
    column_rows = 256

    def __init__(self, threads: int | None = 1, *, use_c: bool = True) -> None:
        loaded = kernels.load_library() if use_c else None
        self.level = loaded[1] if loaded else "none"
        self._library = loaded[0] if loaded else None
        self.has_c_kernels = self.activates_in_norms = loaded is not None
        self.folds_norms = self.has_c_kernels
        self._column_memory = self.workspace()
        self._pool = HostPool()
        self._bfloat16: Bfloat16Kernel | None = None
        self._settings: tuple[int, bool, int] | None = None
        if threads is not None:
            self._settings = threads, environment.WINOGRAD.value != "off", 0
        self._bound: dict[tuple[str, np.dtype[Any]], tuple[Binder, Any]] = {}
        self._products = self._product_addresses() if _multiply is not None else {}
        self._recorder = CallRecorder(partial(_raise_out_of_memory, "a recorded pass"))

    def rounding(self, dtype: DTypeLike) -> Self:
        kernel = find_bfloat16_kernel(self._library)
        ops = copy(self)
        ops._bfloat16, ops._column_memory = kernel, ops.workspace()
        ops.rounds_operands = True
        if self._settings is not None:
            ops._settings = *self._settings[:2], kernel.code
        return ops

    def _product_addresses(self) -> dict[np.dtype[Any], int | None]:
        """Return the address of the C matmul kernel for each dtype."""
        if self._library is None:
            return {}
        return {
            dtype: ctypes.cast(self._library[f"mpidl_gemm_{suffix}"], ctypes.c_void_p).value
            for dtype, suffix in _SUFFIX.items()
        }

    def _bind(self, name: str, dtype: np.dtype[Any]) -> tuple[Binder, Any]:
        """Return the argument checker of a kernel for `dtype`, and its C function or None."""
        kernel = KERNELS[name]
        function = None
        if self._library is not None and C in kernel.backends and dtype in _SUFFIX:
            function = getattr(self._library, f"mpidl_{name}_{_SUFFIX[dtype]}")
            function.argtypes = [_c_type(argument) for argument in kernel.arguments]
            function.restype = ctypes.c_int
        bound = self._bound[name, dtype] = Binder(name, kernel, dtype), function
        return bound

    def launch(self, name: str, *args: Any) -> None:
        if not self._run(name, KERNELS[name].dtype_of(args), args):
            from mpidl.backend.plain import PLAIN  # runs with C kernels rarely need it

            self.include(PLAIN[name], *args)

    def _run(self, name: str, dtype: np.dtype[Any], args: tuple[Any, ...]) -> bool:
        """Check the arguments and call the C kernel. Return False if none exists for `dtype`."""
        binder, function = self._bound.get((name, dtype)) or self._bind(name, dtype)
        bound = binder.pointers(args)
        if function is None:
            return False
        self._configure()
        if function(*bound):
            _raise_out_of_memory(name)
        self._recorder.add(function, bound, args)
        return True

    def _run_in_c(self, name: str, *args: Any) -> bool:
        return self._run(name, KERNELS[name].dtype_of(args), args)

    def include(self, function: Callable[..., None], *arguments: Any) -> None:
        function(*arguments)
        self._recorder.add(function, arguments)

    def record(self, work: Work) -> Work:
        calls = self._recorder.record(work)

        def repeat() -> None:
            self._configure()
            calls()

        return repeat

    def _configure(self) -> None:
        """Apply this instance's settings to the C library, whose state is process-wide."""
        global _settings
        if self._library is None or self._settings is None or _settings == self._settings:
            return
        self._library.mpidl_set_threads(_limit_threads(self._settings[0]))
        self._library.mpidl_set_winograd(self._settings[1])
        if self._settings[2] != _settings[2]:
            self._library.mpidl_set_bfloat16(self._settings[2])
        _settings = self._settings
        self._recorder.add(self._configure, ())

    def allocate(self, count: int, dtype: DTypeLike) -> Array:
        return allocate_aligned(count, dtype)

    def borrow(self, shape: tuple[int, ...], dtype: DTypeLike) -> Array | None:
        return (self._recorder.pool or self._pool).borrow(shape, dtype)

    def make_weight_cache(self, values: Array, state: Array) -> PackedWeights | None:
        if self._library is None:
            return None
        return PackedWeights(self._library, np.asanyarray(values), np.asanyarray(state))

    def to_device(self, host: HostArray) -> HostArray:
        return np.ascontiguousarray(host if type(host) is np.ndarray else self.to_host(host))

    def _copy_contiguous(self, array: Array, dtype: DTypeLike) -> Array:
        out = np.empty(array.shape, dtype)
        self.include(np.copyto, out, array, "unsafe")  # a replay must repeat the copy
        return out

    def to_host(self, array: Array) -> HostArray:
        source: Any = array
        return np.asarray(source.get() if is_cupy(source) else source)

    def synchronize(self) -> None:
        """Do nothing: CPU kernels are synchronous."""

    def describe(self) -> str:
        kind = f"C kernels, level {self.level}"
        if self._library is None:
            kind = "pure NumPy (no C kernels: slower)"
        if self._bfloat16 is not None:
            kind += f", bfloat16 products {self._bfloat16.text}"
        return f"CPU, NumPy {np.__version__}, {kind}"

    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        bias: Array | None = None,
        relu: bool = False,
        *,
        accumulate: bool = False,
    ) -> None:
        """Run mpidl's matmul kernel, whose results do not depend on the row or thread count."""
        kernel = self._products.get(out.dtype)
        if kernel is not None:
            self._configure()
            args = (kernel, a, b, out, bias, relu, accumulate)
            status = _multiply(*args)
            if status:
                _raise_out_of_memory("gemm")
            if status is not None:
                self._recorder.add(_multiply, args)
                return
        self._multiply_checked(a, b, out, bias, relu=relu, accumulate=accumulate)

    def _multiply_checked(
        self, a: Array, b: Array, out: Array, bias: Array | None, *, relu: bool, accumulate: bool
    ) -> None:
        """Run the slower matmul path, which validates and reports bad arguments."""
        (m, k), n = a.shape, b.shape[1]
        if b.shape[0] != k or out.shape != (m, n):
            raise BackendError(
                f"cannot multiply {a.shape} by {b.shape} into {out.shape}",
                where="matmul",
                remedy="check the shapes",
            )
        strides = [stride // array.itemsize for array in (a, b, out) for stride in array.strides]
        a0, a1, b0, b1, c0, c1 = strides
        args = (a, a0, a1, b, b0, b1, out, c0, c1, bias, m, n, k, relu, accumulate)
        if self._run("gemm", out.dtype, args):
            return
        if self._bfloat16 is not None and out.dtype == _FLOAT32:
            self.include(_multiply_rounded, a, b, out, bias, relu, accumulate)
        else:
            self.include(_multiply_plainly, a, b, out, bias, relu, accumulate)

    def _is_direct(self, g: ConvGeometry) -> bool:
        if self._bfloat16 is None:
            return not (self.level == "v3" and _is_wide_and_strided(g))
        columns = self._bfloat16.by_columns
        return not (columns and min(g.in_channels, g.out_channels) >= FEW_CHANNELS * g.groups)

    def embedding_forward(self, table: Array, ids: Array, out: Array) -> None:
        self.include(check_ids, ids, len(table))
        super().embedding_forward(table, ids, out)

    def embedding_backward(self, dy: Array, ids: Array, dtable: Array) -> None:
        self.include(check_ids, ids, len(dtable))
        super().embedding_backward(dy, ids, dtable)

    def softmax_cross_entropy(
        self,
        logits: Array,
        labels: Array,
        loss: Array,
        dlogits: Array,
        hit: Array,
        scale: float,
        smoothing: float = 0.0,
    ) -> None:
        self.include(check_labels, labels, logits.shape[1])
        super().softmax_cross_entropy(logits, labels, loss, dlogits, hit, scale, smoothing)


def _is_wide_and_strided(g: ConvGeometry) -> bool:
    """Return whether im2col is cheap, and a direct kernel's inputs overflow a small L2 cache."""
    depth = g.taps * g.in_channels
    is_wide = g.groups == 1 and g.out_channels >= 192 and depth >= 256
    is_small = math.prod(g.out_size) * depth <= 4 << 20  # im2col takes at least one whole sample
    is_mostly_padding = any(p and n < 4 * p for n, p in zip(g.out_size, g.pad, strict=True))
    return g.stride[-1] > 1 and is_wide and is_small and not is_mostly_padding


def _raise_out_of_memory(kernel: str) -> NoReturn:
    raise BackendError(
        f"out of memory in kernel {kernel}",
        remedy=MessageText("lower ", SettingName("train.global_batch")),
    )


def _multiply_plainly(
    a: Array, b: Array, out: Array, bias: Array | None, relu: bool, accumulate: bool
) -> None:
    if accumulate:
        out += a @ b
    else:
        out[...] = a @ b
    if bias is not None:
        out += bias
    if relu:
        result = np.asarray(out)
        np.maximum(result, 0, out=result)


def _multiply_rounded(a: Array, b: Array, *rest: Any) -> None:
    _multiply_plainly(round_factor(a), round_factor(b), *rest)


def _c_type(argument: Argument) -> Any:
    """Return the ctypes type of a kernel argument."""
    return _C_NUMBERS.get(argument.kind, ctypes.c_void_p)
