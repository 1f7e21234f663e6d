"""The backend of PyTorch modules on NVIDIA, AMD and Intel GPUs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray

from mpidl.backend.array import Array
from mpidl.backend.contract.optim import FusedGroup, OptimOps, Slots, StepRate
from mpidl.backend.cuda.optim import DeviceOptimOps
from mpidl.backend.numpy_ops import NumpyOps
from mpidl.backend.ops import Ops
from mpidl.backend.signature import CUDA
from mpidl.backend.table import KERNELS
from mpidl.backend.tensors.compress import COMPRESSION
from mpidl.backend.tensors.fused import FusedStep
from mpidl.backend.tensors.kernels import TORCH, join_short, views_of
from mpidl.base.accelerator.array import TensorArray, tensor_module
from mpidl.base.accelerator.cupy_view import call_cupy, has_cupy_view
from mpidl.base.accelerator.gpus import describe_device, device_memory, device_module
from mpidl.base.accelerator.streams import TensorStream
from mpidl.base.log import logger
from mpidl.base.patches.devices import copy_each, has_fused_optimizer

SMALL = 1 << 20  # bytes that `to_device` copies through pinned memory, which PyTorch never frees
# Inputs whose dtype lacks arithmetic in PyTorch are converted.
_STAGED = {"b1": np.uint8, "u2": np.int32, "u4": np.int64, "u8": np.float64}


def _tensor(array: Any) -> Any:
    return array.tensor if isinstance(array, TensorArray) else array


class TorchOps(DeviceOptimOps, Ops):
    """A backend whose arrays are `TensorArray`s, and whose kernels are PyTorch's operators.

    Kernels that a module does not need, such as augmentations and the layers of a built-in teacher,
    run as CUDA kernels on CuPy views if that is possible, and otherwise on host copies.

    Args:
        device: A `torch.device` with an index, or the CPU.
        find_cupy: Returns the CuPy backend of the same GPU, or None if that does not work.
    """

    name = "torch"
    column_bytes = 256 << 20
    pools = True

    def __init__(self, device: Any, find_cupy: Callable[[], Ops | None] = lambda: None) -> None:
        self.device = device
        self.xp = tensor_module(device)
        self.memory = device_memory(device)
        if self.memory:
            self.pass_samples, self.pass_bytes = 1024, (8 if self.memory >= 32 << 30 else 1) << 30
            # AMD's data center GPUs have version 9. Intel's have none, and support bfloat16.
            major = getattr(device_module(device).get_device_properties(device), "major", 8)
            self.fast_precision = "bfloat16" if major >= 8 else "float16" if major == 7 else ""
        self._find_cupy = find_cupy
        self._copies = TensorStream(device, new=True)
        self._column_memory = self.workspace()
        self._host_ops: Ops | None = None

    # --- kernels ---
    def launch(self, name: str, *args: Any) -> None:
        kernel = KERNELS[name]
        if name in TORCH:
            TORCH[name](*map(_tensor, args))
        elif name in COMPRESSION and self._cupy_ops is None:  # a CUDA kernel needs fewer passes
            COMPRESSION[name](*map(_tensor, args))
        elif (CUDA in kernel.backends or kernel.passes) and self._cupy_ops is not None:
            call_cupy(self.xp, name, self._cupy_ops.launch, name, *args)
        else:
            self._launch_on_host(name, args)

    @cached_property
    def _cupy_ops(self) -> Ops | None:
        return self._find_cupy() if has_cupy_view(self.device) else None

    def _launch_on_host(self, name: str, args: tuple[Any, ...]) -> None:
        if self._host_ops is None:
            self._host_ops = NumpyOps(threads=None)
            if self.memory and self.device.index == 0:
                logger.notice(
                    f"{name} and mpidl's other kernels for augmentation and built-in layers run on "
                    "the CPU, and each call waits for the GPU: they need CuPy and an NVIDIA GPU"
                )
        copies = {i: arg.get() for i, arg in enumerate(args) if isinstance(arg, TensorArray)}
        before = {index: copy.tobytes() for index, copy in copies.items()}
        self._host_ops.launch(name, *(copies.get(index, arg) for index, arg in enumerate(args)))
        for index, copy in copies.items():
            if copy.tobytes() != before[index]:  # an input may share its memory with an output
                args[index][...] = copy

    def matmul(
        self,
        a: Array,
        b: Array,
        out: Array,
        bias: Array | None = None,
        *,
        relu: bool = False,
        accumulate: bool = False,
    ) -> None:
        product = _tensor(a) @ _tensor(b)
        if accumulate or bias is not None:
            product += _tensor(out if accumulate else bias)
        _tensor(out).copy_(product.relu_() if relu else product)

    def sum_into(self, x: Array, out: Array, scale: float = 1.0) -> None:
        total = _tensor(x).sum(dtype=torch.float64)
        if type(scale) is not float or scale != 1:  # class weights give a device scalar
            total = total * _tensor(scale)
        _tensor(out).copy_(total)

    def scale_float(self, x: Array, out: Array, scale: float, shift: float) -> None:
        source, target = _tensor(x), _tensor(out)
        if source.dtype == target.dtype == torch.float32:  # needs none of NumPy's casting rules
            torch.add(source, shift / scale, out=target).mul_(scale)
        else:
            super().scale_float(x, out, scale, shift)

    slot_squares, slot_scale = OptimOps.slot_squares, OptimOps.slot_scale

    def slots(self, edges: Sequence[tuple[int, int]]) -> Slots:  # type: ignore[override]
        """Keep the ranges on the host, which slices the buffers."""
        starts, stops = torch.tensor(edges, dtype=torch.int64, device="cpu").view(-1, 2).T
        return Slots(len(edges), starts, stops)

    def can_fuse(self, rule: str, values: Array) -> bool:
        # The fused kernels read their scalars in float32, which is too coarse for float64.
        return values.dtype == np.float32 and has_fused_optimizer(rule, self.device.type)

    def fused_step(
        self, rule: str, buffers: Sequence[Array], groups: Sequence[FusedGroup], lr: StepRate
    ) -> None:
        step = FusedStep(rule, list(map(_tensor, buffers)), _tensor(lr), _tensor(self._gate))
        for group in groups:
            step.update(group)

    def each_range(
        self, buffers: Sequence[Array], ranges: Sequence[tuple[int, int]]
    ) -> Iterator[Sequence[Array]]:
        for indices in join_short(ranges):
            chosen = [ranges[index] for index in sorted(indices)]
            if self.device.type == "cpu" or len(chosen) == 1:
                yield from super().each_range(buffers, chosen)
                continue
            views = [views_of(_tensor(buffer), chosen) for buffer in buffers]
            copies = [torch.cat(parts) for parts in views]
            yield [cast(Array, TensorArray(copy)) for copy in copies]
            for parts, copy in zip(views, copies, strict=True):
                copy_each(parts, copy.split([stop - start for start, stop in chosen]))

    # --- copies ---
    def _send(self, host: Any) -> Any:
        """Enqueue a copy of a host tensor or array on the current stream, through pinned memory.

        PyTorch's allocator reuses the pinned block only after the copy has completed.
        """
        if isinstance(host, torch.Tensor):  # `pin_memory` rejects an expanded tensor
            pinned = torch.empty_like(host, pin_memory=self.device.type != "cpu").copy_(host)
        else:
            dtype = host.dtype.newbyteorder("=")
            pinned = self.xp.pinned_tensor(host.shape, dtype)
            if pinned.dtype == torch.bfloat16:  # which `numpy` rejects
                pinned.view(torch.int16).numpy().view(dtype)[...] = host
            else:
                pinned.numpy()[...] = host
        return pinned.to(self.device, non_blocking=True)

    def to_device(self, host: NDArray[Any]) -> Array:
        if isinstance(host, np.ndarray) and 0 < host.nbytes <= SMALL:
            array: Any = TensorArray(self._send(host))
        else:
            array = self.xp.asarray(host)
        result: Array = array
        return result

    def send_ahead(self, host: Any) -> Any:
        """Copy a host tensor or array to the device while earlier steps are still computed."""
        with self._copies:
            tensor = self._send(host)
        current = TensorStream(self.device)
        current.wait_event(self._copies.record())
        if current.stream is not None:  # or the next copy could reuse the memory too early
            tensor.record_stream(current.stream)
        return tensor

    def stage(self, host: NDArray[Any], slot: str) -> Array:
        host = host.astype(_STAGED.get(host.dtype.str[1:], host.dtype), copy=False)
        array = TensorArray(self.send_ahead(host)) if host.size else self.xp.asarray(host)
        return cast(Array, array)

    def write(self, numbers: NDArray[Any], array: Array) -> None:
        array[...] = self.to_device(numbers)

    def to_host(self, array: Array) -> NDArray[Any]:
        return array.get() if isinstance(array, TensorArray) else np.asarray(array)

    def read_later(self, array: Array) -> Callable[[], NDArray[Any]]:
        host = self.xp.pinned_tensor(array.shape, array.dtype)
        host.copy_(_tensor(array), non_blocking=True)
        copied = TensorStream(self.device).record()

        def read() -> NDArray[Any]:
            copied.synchronize()
            values: NDArray[Any] = host.numpy()
            return values

        return read

    def is_memory_tight(self) -> bool:
        if not self.memory:
            return False
        free, total = device_module(self.device).mem_get_info(self.device)
        return bool(2 * free < total)

    def synchronize(self) -> None:
        if self.device.type != "cpu":
            device_module(self.device).synchronize(self.device)

    def describe(self) -> str:
        return f"PyTorch {torch.__version__} on {describe_device(self.device)}"
