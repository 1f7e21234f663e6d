"""Finds, selects and describes the GPU that PyTorch uses on this rank."""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import Any

from mpidl.base.patches.devices import call_at_first_use
from mpidl.errors import BackendError

KINDS = ("cuda", "xpu")  # ROCm builds of PyTorch call their GPUs "cuda"
_default_gpu: int | None = None  # see `set_default_gpu`


def accelerator_kind() -> str:
    """Return the device type of the GPUs that PyTorch finds: "cuda", "xpu", or "" for none."""
    return next((kind for kind in KINDS if device_module(kind).is_available()), "")


def device_module(device: Any) -> Any:
    """Return PyTorch's module for a device or device type, such as `torch.cuda`."""
    torch = sys.modules.get("torch") or import_module("torch")  # the first is much faster
    return getattr(torch, getattr(device, "type", device))


def visible_gpus() -> int:
    """Return the number of GPUs that PyTorch finds in this process."""
    kind = accelerator_kind()
    return int(device_module(kind).device_count()) if kind else 0


@cache
def sees_gpus() -> bool:
    """Return whether PyTorch sees a GPU, but let the program still set CUDA_VISIBLE_DEVICES."""
    counters = [device_module(kind).device_count for kind in KINDS]  # not `is_available`
    is_any = any(count() for count in counters)
    for count in counters:
        getattr(count, "cache_clear", lambda: None)()  # PyTorch 2.3
    return is_any


def built_for() -> str:
    """Return the GPU platform of this PyTorch build, such as "ROCm 6.4", or "" for none."""
    version = import_module("torch").version
    names = {"hip": "ROCm", "cuda": "CUDA", "xpu": "XPU"}
    built = ((name, getattr(version, key, None)) for key, name in names.items())
    return next((f"{name} {number}" for name, number in built if number), "")


def explain_missing_gpu() -> BackendError:
    """Return the error that explains why PyTorch finds no GPU."""
    name = f"PyTorch {import_module('torch').__version__}"
    if platform := built_for():
        return BackendError(
            f"{name} for {platform} finds no GPU",
            remedy="request GPUs from the batch system (--gpus), and check that the build suits "
            "the node's GPUs and driver; CUDA_VISIBLE_DEVICES, ROCR_VISIBLE_DEVICES or "
            "ZE_AFFINITY_MASK may hide GPUs",
        )
    return BackendError(
        f"{name} was built without GPU support",
        remedy="install PyTorch for CUDA, ROCm or XPU (https://pytorch.org)",
    )


def explain_invalid_index(error: BaseException) -> BackendError | None:
    """Return the error to report instead of PyTorch's for a GPU number that does not exist."""
    errors = "invalid device ordinal", "device index is out of range"  # of CUDA and HIP; of XPU
    if not sys.modules.get("torch") or not any(text in str(error) for text in errors):
        return None
    return BackendError(
        f"the program selects a GPU that does not exist: this rank sees {visible_gpus()} GPU(s)",
        remedy="start one rank per GPU, or request more GPUs; if each rank sees only its own GPU, "
        'remove set_device and use the device "cuda"',
    )


def current_gpu() -> Any:
    """Return this thread's GPU as a `torch.device`, or None if the process has not used a GPU."""
    if sys.modules.get("torch"):
        for kind in KINDS:
            if (module := device_module(kind)).is_initialized():
                return import_module("torch").device(kind, module.current_device())
    return None


def select_gpu(index: int) -> Any:
    """Make GPU `index`, modulo the number of GPUs, the current one; return its `torch.device`.

    Raises:
        BackendError: PyTorch finds no GPU.
    """
    kind = accelerator_kind()
    if not kind:
        raise explain_missing_gpu()
    index %= visible_gpus()
    device_module(kind).set_device(index)
    return import_module("torch").device(kind, index)


def set_default_gpu(local_rank: int) -> None:
    """Select the GPU of this rank at the moment when the program first uses a GPU.

    The program's own `set_device` takes precedence, whether it comes earlier or later. A program
    that uses no GPU opens none.
    """
    global _default_gpu
    is_queued, _default_gpu = _default_gpu is not None, local_rank
    if not is_queued and current_gpu() is None:
        for kind in KINDS:
            call_at_first_use(kind, _select_default)


def _select_default() -> None:
    select_gpu(_default_gpu or 0)


def generator_of(device: Any) -> Any:
    """Return the global random generator of a `torch.device` with an index, or of the CPU."""
    if device.type == "cpu":
        return import_module("torch").default_generator
    module = device_module(device)
    module.init()
    return module.default_generators[device.index]


def describe_device(device: Any) -> str:
    """Return a description such as "cuda:1 (AMD Instinct MI250X, 64 GiB, ROCm 6.4)"."""
    if device.type == "cpu":
        return "cpu"
    name = device_module(device).get_device_properties(device).name
    parts = name, f"{device_memory(device) / 2**30:.0f} GiB", built_for()
    return f"{device} ({', '.join(filter(None, parts))})"


def device_memory(device: Any) -> int:
    """Return the total memory of a GPU in bytes, or 0 for the CPU."""
    if device.type == "cpu":
        return 0
    return int(device_module(device).get_device_properties(device).total_memory)


def hardware_id(device: Any) -> str:
    """Return a text that identifies a GPU on its node, or "" if this PyTorch does not report one.

    The index does not: batch systems can show each rank another GPU as number 0.
    """
    properties = device_module(device).get_device_properties(device)
    names = "uuid", "pci_domain_id", "pci_bus_id", "pci_device_id"
    return ":".join(str(getattr(properties, name)) for name in names if hasattr(properties, name))


def collective_library(device: Any) -> tuple[str, str]:
    """Return the library that sends a device's tensors, and its class in `torch.distributed`."""
    if device.type == "cuda":
        return "RCCL" if import_module("torch").version.hip else "NCCL", "ProcessGroupNCCL"
    return ("XCCL", "ProcessGroupXCCL") if device.type == "xpu" else ("Gloo", "ProcessGroupGloo")
