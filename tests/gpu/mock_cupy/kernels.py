"""`cupy.RawModule` that runs CUDA kernels on the CPU: arguments are packed as CuPy packs them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.gpu.mock_cupy import device
from tests.gpu.mock_cupy.array import DeviceArray
from tests.gpu.mock_cupy.counters import counters
from tests.gpu.mock_cupy.harness import HostModule
from tests.gpu.mock_cupy.memory import MemoryPointer
from tests.gpu.mock_cupy.settings import settings


class CompileException(Exception):
    """What NVRTC says of a source."""


class RawModule:
    """A source and its options; compiled for the current device."""

    def __init__(self, code: str, options: Sequence[str] = (), **kwargs: Any) -> None:
        if settings.capability < 8.0 and "-DREAL=bf16" in options:
            raise CompileException(
                "ptxas error: Feature 'cvt.bf16.f32' requires .target sm_80 or higher"
            )
        architecture = f"-D__CUDA_ARCH__={round(settings.capability * 100)}"
        self._module = HostModule(code, [*options, architecture])
        self._functions: dict[str, RawKernel] = {}

    def get_function(self, name: str) -> RawKernel:
        """A kernel by its name."""
        if name not in self._functions:
            self._functions[name] = RawKernel(self._module, name)
        return self._functions[name]


class RawKernel:
    """A kernel, called with grid, block and arguments."""

    def __init__(self, module: HostModule, name: str) -> None:
        self.name = name
        self._module = module
        self._device = device.current_device()
        self._kinds = [(base, pointer, np.dtype(module.types[base])) for base, pointer in
                       module.signatures[name]]  # fmt: skip

    def __call__(
        self, grid: tuple[int, ...], block: tuple[int, ...], args: Any, **kwargs: Any
    ) -> None:
        if self._device != device.current_device():
            raise RuntimeError(f"{self.name} was loaded for device {self._device}")
        packed = [self._pack(*kind, arg) for kind, arg in zip(self._kinds, args, strict=True)]
        counters.launches += 1
        device.submit(self._module.bind(self.name, grid, block, packed), kwargs.get("stream"))

    def _pack(self, base: str, pointer: bool, dtype: np.dtype[Any], arg: Any) -> NDArray[Any]:
        """An argument as bytes in memory: an address, or the value of a number or record."""
        if isinstance(arg, (DeviceArray, MemoryPointer)) or arg is None:
            assert pointer, f"{self.name}: {base} got an array"
            return np.array([self._address(base, dtype, arg)], np.uint64)
        if isinstance(arg, np.ndarray):
            if arg.size != 1:
                raise TypeError(
                    f"You are trying to pass a numpy.ndarray of shape {arg.shape} as a kernel "
                    "parameter. Only numpy.ndarrays of size one can be passed by value."
                )
            value = arg.reshape(1).copy()
        elif isinstance(arg, np.void):
            raise TypeError(f"Unsupported type {type(arg)}: pass records as 0-d numpy.ndarray")
        else:
            value = np.array([arg])
        wanted = np.dtype(np.uint64) if pointer else dtype
        assert value.dtype == wanted, f"{self.name}: {base} got {type(arg)} {arg!r}"
        assert not pointer or not value[0], f"{self.name}: a number as {base}*"
        return value

    def _address(self, base: str, dtype: np.dtype[Any], arg: Any) -> int:
        if arg is None:
            return 0
        if not isinstance(arg, DeviceArray):
            return int(arg.ptr)
        assert arg.dtype == dtype, f"{self.name}: {base}* got {arg.dtype}"
        if arg.data.device_id != device.current_device():
            raise ValueError(
                f"{self.name}: an array of device {arg.data.device_id} while device "
                f"{device.current_device()} is current"
            )
        return int(arg.raw.ctypes.data)
