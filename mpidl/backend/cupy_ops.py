"""The contract on a GPU: the CUDA kernels of kernels/cuda, and cuBLASLt for matrix products."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

import cupy as cp
import cupyx
import ml_dtypes
import numpy as np
from numpy.lib import NumpyVersion
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.cuda import sequence
from mpidl.backend.cuda.checks.ways import ways_of
from mpidl.backend.cuda.compress import DeviceCompressOps
from mpidl.backend.cuda.conv import DeviceConvOps
from mpidl.backend.cuda.graphs import Graphs
from mpidl.backend.cuda.launch import KernelLauncher
from mpidl.backend.cuda.normalization import DeviceBatchNormOps, DeviceGroupNormOps
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.backend.cuda.products import strips
from mpidl.backend.cuda.products.dense import DeviceDenseOps, make_products
from mpidl.backend.cuda.products.stacks import StackedProducts
from mpidl.backend.cuda.products.strips import DeviceSumOps
from mpidl.backend.cuda.sequence import DeviceAttentionOps
from mpidl.backend.cuda.staging import Numbers, PinnedStaging
from mpidl.backend.ops import Ops
from mpidl.errors import BackendError

_DIVIDED = strips.DIVIDED | sequence.DIVIDED  # kernels that take more than one pass


def half_types(capability: tuple[int, int]) -> tuple[np.dtype[Any], ...]:
    """The 16-bit types that a GPU of this compute capability, CuPy and NumPy have."""
    half, brain = np.dtype(np.float16), np.dtype(ml_dtypes.bfloat16)
    known = int(cp.__version__.split(".")[0]) >= 14 and NumpyVersion(np.__version__) >= "2.1.2"
    return (half, brain) if capability >= (8, 0) and known else (half,)


class CupyOps(
    DeviceAttentionOps,
    DeviceConvOps,
    DeviceCompressOps,
    DeviceDenseOps,
    DeviceSumOps,
    DeviceBatchNormOps,
    DeviceGroupNormOps,
    DeviceOptimOps,
    Ops,
):
    """GPU backend on one device.

    Args:
        local_rank: Picks the device, modulo the number of devices.
        tf32: Multiply float32 numbers by tensor cores, which round factors to 10 bits behind the
            point.
    """

    name = "cupy"
    xp: Any = cp
    column_bytes = 256 << 20
    captures = True
    pools = True
    pass_samples = 1024
    largest_head = 256  # attention.cu keeps a head in the registers of a warp

    def __init__(self, local_rank: int = 0, *, tf32: bool = False) -> None:
        self.device = local_rank % max(1, int(cp.cuda.runtime.getDeviceCount()))
        cp.cuda.Device(self.device).use()
        self.memory = int(cp.cuda.runtime.memGetInfo()[1])
        self.pass_bytes = (8 if self.memory >= 32 << 30 else 1) << 30
        self.capability = divmod(int(cp.cuda.Device(self.device).compute_capability), 10)
        self.half_types = half_types(self.capability)
        self._launcher = KernelLauncher()
        self.ways = ways_of(self.device)
        self.tf32 = tf32 and self.ways["tf32"]
        self._products = make_products(tf32=self.tf32)
        self._stacks = None if self._products is None else StackedProducts(self._products)
        self._staging = PinnedStaging()
        self._graphs = Graphs()
        self._numbers = Numbers()
        self._column_memory = self.workspace()

    def with_tf32(self) -> CupyOps:
        """The same backend, which rounds factors."""
        other = copy(self)
        other.tf32, other._products = True, make_products(tf32=True)
        return other

    def launch(self, name: str, *args: Any) -> None:
        divided = _DIVIDED.get(name)
        if divided is None:
            self._launcher(name, *args)
            return
        try:
            divided(self._launcher, *args)
        except (AttributeError, TypeError, BackendError):  # the line of the whole knows better
            self._launcher.check(name, args)
            raise

    def to_device(self, host: NDArray[Any]) -> Array:
        array: Array = cp.asarray(host)
        return array

    def stage(self, host: NDArray[Any], slot: str) -> Array:
        return self._staging.send(host, slot)

    def write(self, numbers: NDArray[Any], array: Array) -> None:
        self._numbers.write(numbers, array)

    def capture(self, work: Callable[[], None]) -> Callable[[], None]:
        if self.ways["graphs"]:
            return self._graphs.capture(work)
        return super().capture(work)

    def to_host(self, array: Array) -> NDArray[Any]:
        result: NDArray[Any] = cp.asnumpy(array)
        return result

    def read_later(self, array: Array) -> Callable[[], NDArray[Any]]:
        host: NDArray[Any] = cupyx.empty_pinned(array.shape, array.dtype)
        source: Any = array
        source.get(out=host, blocking=False)
        copied = cp.cuda.get_current_stream().record()

        def read() -> NDArray[Any]:
            copied.synchronize()
            return host

        return read

    def synchronize(self) -> None:
        cp.cuda.Device(self.device).synchronize()

    def describe(self) -> str:
        properties = cp.cuda.runtime.getDeviceProperties(self.device)
        name = properties["name"]
        name = name.decode() if isinstance(name, bytes) else name
        return f"GPU {self.device}: {name}, CuPy {cp.__version__}"
