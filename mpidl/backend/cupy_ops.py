"""The GPU backend: the CUDA kernels in kernels/cuda, with cuBLASLt for matmuls."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable
from contextlib import suppress
from copy import copy
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import cupy as cp
import cupyx
import ml_dtypes
import numpy as np
from numpy.lib import NumpyVersion
from numpy.typing import ArrayLike, DTypeLike, NDArray

from mpidl.backend.array import Array
from mpidl.backend.cuda import reductions, sequence
from mpidl.backend.cuda.checks.fast_paths import enabled_fast_paths
from mpidl.backend.cuda.compress import DeviceCompressOps
from mpidl.backend.cuda.conv import DeviceConvOps
from mpidl.backend.cuda.glue import DeviceGlueOps
from mpidl.backend.cuda.graphs import Graphs
from mpidl.backend.cuda.launch import KernelLauncher, count_sms
from mpidl.backend.cuda.matmul.dense import DeviceDenseOps, make_products
from mpidl.backend.cuda.matmul.stacks import StackedProducts
from mpidl.backend.cuda.normalization import DeviceBatchNormOps, DeviceGroupNormOps
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.backend.cuda.pooling import POOLING, DevicePoolingOps
from mpidl.backend.cuda.reductions import DeviceSumOps
from mpidl.backend.cuda.sequence import DeviceAttentionOps
from mpidl.backend.cuda.staging import Numbers, PinnedStaging
from mpidl.backend.ops import Ops
from mpidl.base.accelerator.process import has_cuda_context, using_gpu
from mpidl.errors import BackendError

_MULTI_PASS = reductions.DIVIDED | sequence.DIVIDED | POOLING  # operations made of other kernels
SMALL_GRAPHS = 1 / 16  # of the memory in use: graphs up to this size survive eager work


def half_types(capability: tuple[int, int]) -> tuple[np.dtype[Any], ...]:
    """Return the 16-bit dtypes that this compute capability, CuPy and NumPy all support."""
    half, bfloat16 = np.dtype(np.float16), np.dtype(ml_dtypes.bfloat16)
    has_bfloat16 = (
        int(cp.__version__.split(".")[0]) >= 14 and NumpyVersion(np.__version__) >= "2.1.2"
    )
    return (half, bfloat16) if capability >= (8, 0) and has_bfloat16 else (half,)


@cache
def load_cufft() -> None:
    """Load CUDA 12's cuFFT from its wheel, in case PyTorch has also installed CUDA 13's cuFFT.

    CuPy for CUDA 12 is linked against `libcufft.so.11`, but would load only the newer library.
    """
    spec = find_spec("nvidia") if cp.cuda.runtime.runtimeGetVersion() < 13000 else None
    for folder in map(Path, (spec and spec.submodule_search_locations) or ()):
        if (folder / "cu13").is_dir():
            with suppress(OSError):  # the self-test reports a missing library
                ctypes.CDLL(str(folder / "cufft" / "lib" / "libcufft.so.11"))


class CupyOps(
    DeviceAttentionOps,
    DeviceConvOps,
    DevicePoolingOps,
    DeviceCompressOps,
    DeviceDenseOps,
    DeviceGlueOps,
    DeviceSumOps,
    DeviceBatchNormOps,
    DeviceGroupNormOps,
    DeviceOptimOps,
    Ops,
):
    """GPU backend on one device.

    Args:
        local_rank: Index of the device, modulo the number of devices.
        tf32: Run float32 matmuls on tensor cores, which round operands to a 10-bit mantissa.
    """

    name = "cupy"
    _xp = cp
    column_bytes = 256 << 20
    captures = True
    pools = True
    fuses_glue = True
    pass_samples = 1024
    largest_head = 256  # attention.cu keeps a head in the registers of a warp

    def __init__(self, local_rank: int = 0, *, tf32: bool = False) -> None:
        load_cufft()
        self.device = local_rank % max(1, int(cp.cuda.runtime.getDeviceCount()))
        cp.cuda.Device(self.device).use()
        self.memory = int(cp.cuda.runtime.memGetInfo()[1])
        self.pass_bytes = (8 if self.memory >= 32 << 30 else 1) << 30
        self.capability = divmod(int(cp.cuda.Device(self.device).compute_capability), 10)
        self.sms = count_sms()
        self.half_types = half_types(self.capability)
        self.fast_precision = self.half_types[-1].name if self.capability >= (7, 0) else ""
        self._launcher = KernelLauncher()
        self.fast_paths = enabled_fast_paths(self.device)
        self.tf32 = tf32 and self.fast_paths["tf32"]
        self._products = make_products(tf32=self.tf32)
        self._stacks = None if self._products is None else StackedProducts(self._products)
        self._staging = PinnedStaging()
        self._graphs = Graphs()
        self._numbers = Numbers()
        self._column_memory = self.workspace()

    @property
    def xp(self) -> Any:
        """CuPy. A thread that has no GPU yet gets this backend's, instead of GPU 0."""
        if cp.cuda.runtime.getDevice() != self.device and not has_cuda_context():
            self._use_device()
        return self._xp

    @xp.setter
    def xp(self, module: Any) -> None:
        self._xp = module

    def _use_device(self) -> None:
        if cp.cuda.runtime.getDevice() != self.device:
            cp.cuda.Device(self.device).use()

    def gate_kernels(self, require: Callable[..., None]) -> None:
        """Call `require` before the first use of each kernel family; see `KernelGate.require`."""
        self._launcher.require = require

    def _test_kernels(self, families: Iterable[str], dtype: DTypeLike) -> None:
        if self._launcher.require is not None:
            self._use_device()
            self._launcher.require(families, np.dtype(dtype))

    def _check_indices(self) -> None:
        self._launcher.faults.check()

    def _accept(self, values: Array | ArrayLike, dtype: DTypeLike | None = None) -> Array:
        self._use_device()
        if isinstance(values, cp.ndarray) and values.data.device_id != self.device:
            values = cp.asarray(values)  # kernels cannot read the memory of another GPU
        return super()._accept(values, dtype)

    def with_tf32(self) -> CupyOps:
        """Return a copy of this backend that uses TF32 for float32 matmuls."""
        other = copy(self)
        other.tf32, other._products = True, make_products(tf32=True)
        return other

    def with_launcher(self, launcher: KernelLauncher) -> CupyOps:
        """Return a copy of this backend that launches its kernels with `launcher`."""
        other = copy(self)
        other._launcher = launcher
        return other

    def launch(self, name: str, *args: Any) -> None:
        self._use_device()
        launch_passes = _MULTI_PASS.get(name)
        if launch_passes is None:
            self._launcher(name, *args)
            return
        try:
            launch_passes(self._launcher, *args)
        except (AttributeError, TypeError, BackendError):
            # Prefer an error that names the arguments of the operation, not those of one pass.
            self._launcher.check(name, args)
            raise

    def to_device(self, host: NDArray[Any]) -> Array:
        self._use_device()
        if isinstance(host, np.ndarray):  # CuPy would keep Fortran order, and has no long double
            dtype = np.float64 if host.dtype == np.longdouble else host.dtype.type
            host = np.asarray(host, dtype, order="C")
        array: Array = cp.asarray(host)
        return array

    def stage(self, host: NDArray[Any], slot: str) -> Array:
        self._use_device()
        return self._staging.send(host, slot)

    def write(self, numbers: NDArray[Any], array: Array) -> None:
        self._numbers.write(numbers, array)

    def capture(self, work: Callable[[], None]) -> Callable[[], None]:
        self._use_device()
        if self.fast_paths["graphs"]:
            return self._graphs.capture(work)
        return super().capture(work)

    def capture_only(self, work: Callable[[], None]) -> Callable[[], None]:
        if not self.fast_paths["graphs"]:
            raise BackendError("the GPU self-test has disabled them")
        return self._graphs.capture_only(work)

    def has_small_graphs(self) -> bool:
        in_use = cp.get_default_memory_pool().used_bytes()
        return self._graphs.nbytes <= SMALL_GRAPHS * in_use and not self.is_memory_tight()

    def is_memory_tight(self) -> bool:
        free, total = cp.cuda.runtime.memGetInfo()
        return bool(2 * free < total)

    def trim_memory(self) -> None:
        self._graphs.trim()
        cp.get_default_memory_pool().free_all_blocks()

    def to_host(self, array: Array) -> NDArray[Any]:
        source: Any = array
        with using_gpu(source.device.id if isinstance(source, cp.ndarray) else self.device):
            result: NDArray[Any] = cp.asnumpy(source)
        self._check_indices()
        return result

    def read_later(self, array: Array) -> Callable[[], NDArray[Any]]:
        self._use_device()
        host: NDArray[Any] = cupyx.empty_pinned(array.shape, array.dtype)
        source: Any = array
        source.get(out=host, blocking=False)
        copied = cp.cuda.get_current_stream().record()

        def read() -> NDArray[Any]:
            copied.synchronize()
            return host

        return read

    def synchronize(self) -> None:
        with using_gpu(self.device):
            cp.cuda.Device(self.device).synchronize()
        self._check_indices()

    def describe(self) -> str:
        properties = cp.cuda.runtime.getDeviceProperties(self.device)
        name = properties["name"]
        name = name.decode() if isinstance(name, bytes) else name
        return f"GPU {self.device}: {name}, CuPy {cp.__version__}"
