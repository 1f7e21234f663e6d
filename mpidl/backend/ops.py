"""The interface of a compute backend: every operation with its shapes, dtypes and layout.

Images are NHWC and other arrays are (rows, columns). Arrays are C-contiguous and share one dtype,
float32 or float64. On a GPU, activations and weight matrices may be 16-bit; parameter vectors,
statistics and all parameter gradients are then float32 (see `accumulator`).

Operations write into `out` arrays that the caller owns, so that a steady-state training step
allocates nothing. Code that is the same for NumPy and CuPy is written once, using `self.xp`.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NoReturn, Self, cast

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.augment import AugmentOps
from mpidl.backend.contract.basic import LossOps
from mpidl.backend.contract.compress import CompressOps
from mpidl.backend.contract.conv import ConvGeometry, ConvOps
from mpidl.backend.contract.int8 import Int8Ops
from mpidl.backend.contract.normalization import BatchNormOps, ChannelNorm, GroupNormOps
from mpidl.backend.contract.optim import OptimOps
from mpidl.backend.contract.sequence import SequenceOps
from mpidl.backend.host_memory import PackedWeights
from mpidl.backend.pickling import NotCopyableError, copy_shallowly
from mpidl.base.accelerator.process import is_cupy
from mpidl.errors import BackendError

TRANSIENT_ELEMENTS = 1 << 16  # pooling smaller activations would add to the latency of inference


@dataclass
class Workspace:
    """Named scratch arrays that a layer reuses in every step. They grow with the batch size.

    Attributes:
        ops: Backend on which the arrays are allocated.
    """

    ops: Ops
    _buffers: dict[str, Array] = field(default_factory=dict)
    _views: dict[str, tuple[tuple[int, ...], DTypeLike, Array]] = field(default_factory=dict)

    def get(self, name: str, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
        """Return an uninitialized array that is valid until the next `get` of this name."""
        last = self._views.get(name)
        if last is not None and last[0] == shape and last[1] == dtype:
            return last[2]  # every step but the first and the last of an epoch
        count = math.prod(shape)
        buffer = self._buffers.get(name)
        if buffer is None or buffer.size < count or buffer.dtype != np.dtype(dtype):
            self.ops.allocations += 1
            buffer = self._buffers[name] = self.ops.allocate(count, dtype)
        view = buffer[:count].reshape(shape)
        self._views[name] = shape, dtype, view
        return view

    def passing(self, name: str, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
        """Return an uninitialized array for a short-lived value, such as an activation gradient.

        The memory returns to the backend's pool when the last reference to the array is dropped.
        If the backend does not pool such an array, this is the same as `get`.
        """
        array = self.ops.borrow(shape, dtype)
        return self.get(name, shape, dtype) if array is None else array

    def release(self) -> None:
        """Drop all arrays, which invalidates CUDA graphs that use them."""
        self.ops.allocations += 1
        self._buffers.clear()
        self._views.clear()
        vars(self).pop("transient", None)

    @cached_property
    def transient(self) -> Workspace:
        """Return the variant of this workspace for passes that keep nothing for a backward pass."""
        return _TransientWorkspace(self.ops, self._buffers)


class _TransientWorkspace(Workspace):
    """A workspace in which all large arrays are short-lived."""

    def get(self, name: str, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
        last = self._views.get(name)
        if last is not None and last[0] == shape and last[1] == dtype:
            return last[2]
        array = self.ops.borrow(shape, dtype) if math.prod(shape) >= TRANSIENT_ELEMENTS else None
        return super().get(name, shape, dtype) if array is None else array


class Ops(
    ConvOps,
    Int8Ops,
    BatchNormOps,
    GroupNormOps,
    SequenceOps,
    LossOps,
    OptimOps,
    CompressOps,
    AugmentOps,
):
    """The device-independent operations used by layers, losses, optimizers and compressors.

    This class defines memory management. The arithmetic is inherited from the classes in
    `mpidl.backend.contract`.

    Attributes:
        name: "numpy", "cupy" or "torch".
        xp: The numpy or cupy module, or a `TensorModule`.
        allocations: Number of workspace allocations so far. Workspace arrays keep their addresses
            while this number is unchanged.
        memory: Device memory in bytes; 0 on a CPU.
        captures: Whether `capture` creates a CUDA graph.
        records: Whether the method `record` really records kernel calls, so that they can be
            replayed faster.
        pools: Whether freed memory is reused immediately, in stream order.
        pass_samples: Maximum batch size of an inference-only forward pass, except for small
            built-in models.
        pass_bytes: Maximum total size in bytes of the inputs, activations and outputs of an
            inference-only forward pass.
    """

    name: str
    xp: Any
    _column_memory: Workspace
    allocations = 0
    memory = 0
    captures = False
    records = False
    pools = False
    fast_precision = ""  # the `train.precision` that uses the tensor cores of the GPU, if any
    folds_norms = False  # whether inference uses `conv_norm_forward`, and reuses activations
    pass_samples = 256
    pass_bytes = 128 << 20
    _training_error: BackendError | None = None
    """Why mpidl's layers must not train on this backend; see `find_training_error`."""

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        """Let the copy of a model, an optimizer or a loss keep its backend."""
        return self

    def __copy__(self) -> Self:
        return copy_shallowly(self)

    def __getstate__(self) -> NoReturn:
        raise NotCopyableError(
            "a backend cannot be pickled, nor can a model, optimizer, loss or normalization that "
            "uses it",
            remedy="to give all ranks rank 0's weights, build the model on each, and call "
            "mpidl.distributed.broadcast_parameters(model); or call mpidl.save_model, and pickle "
            "the result of mpidl.load_model",
        )

    def column_space(self, count: int, dtype: Any) -> Array:
        return self._column_memory.get(np.dtype(dtype).char, (count,), dtype)

    def allocate(self, count: int, dtype: DTypeLike) -> Array:
        """Return an uninitialized vector, aligned for the backend's kernels."""
        vector: Array = self.xp.empty(count, dtype)
        return vector

    def borrow(self, shape: tuple[int, ...], dtype: DTypeLike) -> Array | None:
        """Return an uninitialized array from the memory pool, or None if it is not pooled."""
        array: Array | None = self.xp.empty(shape, dtype) if self.pools else None
        return array

    def make_weight_cache(self, values: Array, state: Array) -> PackedWeights | None:
        """Return a cache for the weights in two buffers, or None if kernels do not pack them."""
        return None

    def conv_norm_forward(
        self, x: Array, w: Array, b: Array | None, out: Array, g: ConvGeometry, norm: ChannelNorm
    ) -> None:
        """Compute a convolution and a batch norm with running statistics; needs `folds_norms`."""
        raise NotImplementedError

    def workspace(self) -> Workspace:
        """Return a new, empty `Workspace`."""
        return Workspace(self)

    @abstractmethod
    def to_device(self, host: NDArray[Any]) -> Array:
        """Convert a host array to an array of this backend, without a copy if possible."""

    def _as_array(self, values: Array | ArrayLike) -> Array:
        """Return a caller's values as a host or device array, without moving them."""
        if isinstance(values, self.xp.ndarray) or is_cupy(values):
            return cast(Array, values)
        return np.asarray(values)

    def _accept(self, values: Array | ArrayLike, dtype: DTypeLike | None = None) -> Array:
        """Return a caller's values as kernels need them: on this device, and C-contiguous.

        Every public entry point passes its arrays through here, so all backends accept the same
        forms. An array that fits is returned itself.
        """
        array: Any = values
        if not isinstance(array, self.xp.ndarray):
            array = self.to_device(array if is_cupy(array) else np.asarray(array))
        if not array.flags.c_contiguous or (dtype is not None and array.dtype != dtype):
            return self._copy_contiguous(array, array.dtype if dtype is None else dtype)
        return cast(Array, array)

    def _copy_contiguous(self, array: Array, dtype: DTypeLike) -> Array:
        return cast(Array, self.xp.ascontiguousarray(array, dtype))

    def _check_indices(self) -> None:
        """Raise BackendError if a GPU kernel has found an invalid label or id. Does not wait."""

    def stage(self, host: NDArray[Any], slot: str) -> Array:
        """Copy an input of a step to the device. On a GPU the copy overlaps with earlier kernels.

        `slot` identifies the input. Each slot has two device buffers, which are used in turn, so
        the returned array is overwritten two calls later. Launch all kernels that read the array
        before the next call of `stage` with the same slot.
        """
        return self.to_device(host)

    def capture(self, work: Callable[[], None]) -> Callable[[], None]:
        """Run `work` once and return a function that repeats it on the same memory.

        On a GPU the returned function launches a CUDA graph on the current stream, so host code in
        `work` is not repeated. If capture is not possible, `work` itself is returned.

        Args:
            work: Function that only launches kernels, always with the same arguments, and reads no
                result on the host. On a GPU it is called a second time for the capture. It may use
                other streams if they fork from and join the current stream through events.
        """
        work()
        return work

    def capture_only(self, work: Callable[[], None]) -> Callable[[], None]:
        """Capture `work`, which has run before, as a CUDA graph without running it.

        The graph must be launched on the current stream. Any error of the capture is raised.
        """
        raise NotImplementedError("this backend has no CUDA graphs")

    def has_small_graphs(self) -> bool:
        """Return whether eager work can run without the memory that CUDA graphs hold."""
        return True

    def is_memory_tight(self) -> bool:
        """Return whether more than half of the device's memory is allocated."""
        return False

    def trim_memory(self) -> None:
        """Return the unused blocks of the memory pools to the device."""

    def record(self, work: Callable[[], None]) -> Callable[[], None]:
        """Run `work` once and return a function that replays its kernel calls on the CPU.

        Args:
            work: Function that only calls operations of this class, always with the same arguments.
                Any other computation must go through `include`.
        """
        work()
        return work

    @abstractmethod
    def to_host(self, array: Array) -> NDArray[Any]:
        """Convert an array of this backend to a NumPy array, without a copy if possible."""

    def read_later(self, array: Array) -> Callable[[], NDArray[Any]]:
        """Start an asynchronous copy of an array to the host.

        Returns:
            A function that waits for the copy and returns it. Kernels launched after `read_later`
            do not affect the copy.
        """
        copy = np.array(self.to_host(array))
        return lambda: copy

    @abstractmethod
    def synchronize(self) -> None:
        """Wait until all work queued on the device has finished."""

    @abstractmethod
    def describe(self) -> str:
        """Return a one-line description of the device and the kernels in use."""
