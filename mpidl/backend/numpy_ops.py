"""The contract on the CPU: the C kernels of kernels/cpu.

Where the C kernels could not be built, or for a dtype they do not know, plain NumPy
(`mpidl.backend.plain`) does the same, slower.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from functools import partial
from threading import get_ident
from typing import Any, NoReturn, Self

import ml_dtypes
import numpy as np
from numpy.typing import DTypeLike, NDArray

from mpidl import environment
from mpidl.backend import kernels
from mpidl.backend.array import Array
from mpidl.backend.contract.conv import ConvGeometry
from mpidl.backend.ops import Ops
from mpidl.backend.plain import PLAIN
from mpidl.backend.signature import Argument, Binder, C
from mpidl.backend.table import KERNELS
from mpidl.errors import BackendError
from mpidl.messages import MessageText, SettingName

BFLOAT16 = np.dtype(ml_dtypes.bfloat16)
FEW_CHANNELS = 32  # below that columns of a convolution cost more than its products


@dataclass(frozen=True)
class ProductWay:
    """One way.

    Attributes:
        name: Its name in MPIDL_BFLOAT16.
        code: Its number in kernels/cpu/mpidl.h.
        text: For the first line of a run.
        by_columns: Whether convolutions go by columns and a product, too. Otherwise their own
            kernels for float32 are faster.
    """

    name: str
    code: int
    text: str
    by_columns: bool = False


EMULATED = ProductWay("plain", 1, "without instructions for them: slower than float32")
WAYS = (
    ProductWay("amx", 3, "by AMX", by_columns=True),
    ProductWay("avx512", 2, "by AVX512-BF16"),
    EMULATED,
)


def find_way(library: ctypes.CDLL | None) -> ProductWay:
    """The fastest way of this processor, or the one that MPIDL_BFLOAT16 names.

    Args:
        library: The C kernels; None: there are none.

    Raises:
        BackendError: The processor does not have the one that is named.
    """
    wanted = environment.BFLOAT16.value
    for way in WAYS:
        if wanted in ("", way.name) and _has(library, way):
            return way
    raise BackendError(
        f"this processor has no instructions for {wanted!r}",
        where=environment.BFLOAT16.name,
        remedy="unset it: the fastest way that there is will be taken",
    )


def _has(library: ctypes.CDLL | None, way: ProductWay) -> bool:
    return way is EMULATED if library is None else library.mpidl_find_bfloat16(way.code) == way.code


def round_factor(x: Array) -> Array:
    """A float32 array with values of bfloat16, without C kernels."""
    found: Array = x.astype(BFLOAT16).astype(np.float32)
    return found


Work = Callable[[], None]


class CallRecorder:
    """Keeps the calls that a thread makes while it records.

    Args:
        fail: Raises the error of a kernel that has returned a code.
    """

    def __init__(self, fail: Work) -> None:
        self._fail = fail
        self._calls: list[tuple[Callable[[], Any], object]] | None = None
        self._thread = 0

    def add(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], arrays: object = None
    ) -> None:
        """A call that has been made.

        Args:
            function: Returns something true where it has failed.
            arguments: May be addresses.
            arrays: What lies there, and must stay.
        """
        if self._calls is not None and self._thread == get_ident():
            self._calls.append((partial(function, *arguments), arrays))

    def record(self, work: Work) -> Work:
        """Do `work`, and return what makes its calls again."""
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

NDArr = NDArray[Any]
_SUFFIX: dict[np.dtype[Any], str] = {np.dtype(np.float32): "f32", np.dtype(np.float64): "f64"}
_FLOAT32 = np.dtype(np.float32)
_C_NUMBERS = {
    "size": ctypes.c_long,
    "number": ctypes.c_double,
    "double": ctypes.c_double,
    "code": ctypes.c_int,
}
# Threads, Winograd and the way of bfloat16, as the C library has them now
_settings: tuple[int, bool, int] = 0, True, 0


class NumpyOps(Ops):
    """CPU backend.

    Args:
        threads: For the C kernels. None: leave the number alone, for kernels that use no threads
            and run beside others.
        use_c: False: plain NumPy only, for tests and for comparison.
    """

    name = "numpy"
    xp: Any = np
    factor_types = (BFLOAT16,)
    records = True

    def __init__(self, threads: int | None = 1, *, use_c: bool = True) -> None:
        loaded = kernels.load_library() if use_c else None
        self.level = loaded[1] if loaded else "none"
        self._library = loaded[0] if loaded else None
        self._column_memory = self.workspace()
        self._rounds: ProductWay | None = None
        self._settings: tuple[int, bool, int] | None = None
        if threads is not None:
            self._settings = threads, environment.WINOGRAD.value != "off", 0
        self._bound: dict[tuple[str, np.dtype[Any]], tuple[Binder, Any]] = {}
        self._products = self._product_addresses() if _multiply is not None else {}
        self._recorder = CallRecorder(partial(_raise_out_of_memory, "a recorded pass"))

    def rounding(self, dtype: DTypeLike) -> Self:
        way = find_way(self._library)
        found = copy(self)
        found._rounds, found._column_memory = way, found.workspace()
        if self._settings is not None:
            found._settings = *self._settings[:2], way.code
        return found

    def _product_addresses(self) -> dict[np.dtype[Any], int | None]:
        """Where the C kernels of matrix products begin, by dtype."""
        if self._library is None:
            return {}
        return {
            dtype: ctypes.cast(self._library[f"mpidl_gemm_{suffix}"], ctypes.c_void_p).value
            for dtype, suffix in _SUFFIX.items()
        }

    def _bind(self, name: str, dtype: np.dtype[Any]) -> tuple[Binder, Any]:
        """The checks of a kernel for a dtype, and its C function, or None."""
        kernel = KERNELS[name]
        function = None
        if self._library is not None and C in kernel.backends and dtype in _SUFFIX:
            function = getattr(self._library, f"mpidl_{name}_{_SUFFIX[dtype]}")
            function.argtypes = [_c_type(argument) for argument in kernel.arguments]
            function.restype = ctypes.c_int
        bound = self._bound[name, dtype] = Binder(name, kernel, dtype), function
        return bound

    def launch(self, name: str, *args: Any) -> None:
        position = KERNELS[name].real_position
        dtype = _FLOAT32 if position is None else getattr(args[position], "dtype", _FLOAT32)
        if not self._run(name, dtype, args):
            self.include(PLAIN[name], *args)

    def _run(self, name: str, dtype: np.dtype[Any], args: tuple[Any, ...]) -> bool:
        """Check the arguments and call the C kernel; False where there is none for this dtype."""
        binder, function = self._bound.get((name, dtype)) or self._bind(name, dtype)
        bound = binder.pointers(args)
        if function is None:
            return False
        self._configure()
        if function(*bound):
            _raise_out_of_memory(name)
        self._recorder.add(function, bound, args)
        return True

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
        """The C library has one number of threads: that of whoever calls it."""
        global _settings
        if self._library is None or self._settings is None or _settings == self._settings:
            return
        self._library.mpidl_set_threads(self._settings[0])
        self._library.mpidl_set_winograd(self._settings[1])
        if self._settings[2] != _settings[2]:
            self._library.mpidl_set_bfloat16(self._settings[2])
        _settings = self._settings
        self._recorder.add(self._configure, ())

    def to_device(self, host: NDArr) -> NDArr:
        return np.ascontiguousarray(host)

    def to_host(self, array: Array) -> NDArr:
        return np.asarray(array)

    def synchronize(self) -> None:
        """Nothing to wait for on a CPU."""

    def describe(self) -> str:
        kind = f"C kernels, level {self.level}"
        if self._library is None:
            kind = "pure NumPy (no C kernels: slower)"
        if self._rounds is not None:
            kind += f", bfloat16 products {self._rounds.text}"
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
        """By a kernel of our own: unlike a BLAS its sums do not depend on the rows or threads."""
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
        """The same without the direct way to C, or what does not fit: says why."""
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
        if self._rounds is not None and out.dtype == _FLOAT32:
            self.include(_multiply_rounded, a, b, out, bias, relu, accumulate)
        else:
            self.include(_multiply_plainly, a, b, out, bias, relu, accumulate)

    def _is_direct(self, g: ConvGeometry) -> bool:
        """Whether a convolution has its own kernels, and no faster way by columns."""
        columns = self._rounds is not None and self._rounds.by_columns
        return g.is_direct and not (columns and min(g.in_channels, g.out_channels) >= FEW_CHANNELS)

    def conv_forward(
        self,
        x: Array,
        w: Array,
        b: Array | None,
        out: Array,
        g: ConvGeometry,
        *,
        relu: bool = False,
    ) -> None:
        if g.is_product:
            self.matmul(_flat(x), _flat(w), _flat(out), b, relu=relu)
        elif self._is_direct(g):
            self.launch("conv2d_forward", x, w, b, out, g.record(len(x)), int(relu))
        else:
            super().conv_forward(x, w, b, out, g, relu=relu)

    def conv_backward_input(self, dy: Array, w: Array, out: Array, g: ConvGeometry) -> None:
        # With a stride zeros stand between the pixels of dy: columns do not multiply them
        dense = g.stride[2] == 1 and g.pad[2] < min(g.kernel[1:])
        if g.is_product:
            self.matmul(_flat(dy), _flat(w).T, _flat(out))
        elif self._is_direct(g) and dense:
            self.launch("conv2d_backward_input", dy, w, out, g.record(len(dy)))
        else:
            super().conv_backward_input(dy, w, out, g)

    def conv_backward_weights(
        self, x: Array, dy: Array, dw: Array, db: Array | None, g: ConvGeometry
    ) -> None:
        if g.is_product:
            self.matmul(_flat(x).T, _flat(dy), _flat(dw))
            if db is not None:
                self.column_sums(_flat(dy), db)
        elif self._is_direct(g):
            self.launch("conv2d_backward_weights", x, dy, dw, db, g.record(len(x)))
        else:
            super().conv_backward_weights(x, dy, dw, db, g)

    def embedding_forward(self, table: Array, ids: Array, out: Array) -> None:
        if ids.size and not 0 <= int(ids.min()) <= int(ids.max()) < len(table):
            raise BackendError(
                f"ids from {int(ids.min())} to {int(ids.max())}, "
                f"but the table has {len(table)} rows",
                where="embedding",
                remedy="give the layer as many rows as there are tokens",
            )
        super().embedding_forward(table, ids, out)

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
        self.include(_check_labels, labels, logits.shape[1])
        super().softmax_cross_entropy(logits, labels, loss, dlogits, hit, scale, smoothing)


def _raise_out_of_memory(kernel: str) -> NoReturn:
    raise BackendError(
        f"out of memory in kernel {kernel}",
        remedy=MessageText("lower ", SettingName("train.global_batch")),
    )


def _check_labels(labels: Array, classes: int) -> None:
    if labels.size and (largest := int(labels.max())) >= classes:
        raise BackendError(
            f"label {largest} does not exist: there are {classes} classes",
            where="softmax_cross_entropy",
            remedy="number the classes from 0, and give the model as many outputs",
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
    """How C sees an argument; every kernel returns 0 or an error code."""
    return _C_NUMBERS.get(argument.kind, ctypes.c_void_p)


def _flat(x: Array) -> Array:
    """(rows, channels)."""
    return x.reshape(-1, x.shape[-1])
