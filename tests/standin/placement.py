"""Makes CPU tensors behave like CUDA tensors, as far as their device is concerned.

`Placement` records which storages are on the mock GPU and which are on the host. It raises the
errors that PyTorch would raise if an operation mixes the two, or if a GPU tensor is converted to
NumPy. Tensors that autograd creates in C++ have no recorded device, and are accepted everywhere.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch
from weakref import WeakKeyDictionary

import torch
from torch.overrides import TorchFunctionMode

from mpidl.nn.torch.sharded.pager import function_name, storages_in

GPU = torch.device("cuda", 0)
_is_on_gpu = WeakKeyDictionary()  # by storage
# These functions accept tensors of different devices.
_MIXING = {"copy_", "data", "_has_compatible_shallow_copy_type", "__getitem__", "__setitem__"}
_MIXING |= {"backward", "grad", "is_set_to", "expand_as", "view_as", "reshape_as", "__deepcopy__"}
_CONVERTING = {"to", "cpu", "cuda", "type_as"}


def place(value, on_gpu):
    """Record the device of the tensors in `value`, unless it is recorded already."""
    for storage in storages_in([value]):
        _is_on_gpu.setdefault(storage, on_gpu)
    return value


def is_on_gpu(tensor):
    """Return True for a GPU tensor, False for a host tensor, and None if it is unknown."""
    return next((_is_on_gpu.get(storage) for storage in storages_in([tensor])), None)


def _tensors(values):
    for value in values:
        if isinstance(value, list | tuple):
            yield from _tensors(value)
        elif isinstance(value, torch.Tensor):
            yield value


def _names_gpu(device):
    return str(device).startswith("cuda")


def _convert(name, func, tensor, args, kwargs):
    """Run `to` or a similar method, which copies the tensor if its device changes."""
    target = {"cpu": False, "cuda": True}.get(name, is_on_gpu(tensor))
    for value in (*args, *kwargs.values()):
        if isinstance(value, torch.Tensor):
            target = is_on_gpu(value)
        elif isinstance(value, str | torch.device):
            target = _names_gpu(value)
    args = ["cpu" if _is_gpu_device(value) else value for value in args]
    kwargs = {key: "cpu" if _is_gpu_device(value) else value for key, value in kwargs.items()}
    result = tensor if name == "cuda" else func(tensor, *args, **kwargs)
    if target is None:
        return result
    is_moved = result is tensor and is_on_gpu(tensor) != target
    return place(result.clone() if is_moved else result, target)


def _is_gpu_device(value):
    return isinstance(value, str | torch.device) and _names_gpu(value)


class Placement(TorchFunctionMode):
    """Tracks the device of each tensor, and rejects what CUDA tensors do not support."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        name, kwargs = function_name(func), dict(kwargs or {})
        if isinstance(func, torch._ops.OpOverload):  # called from C++, through a dispatch mode
            return func(*args, **kwargs)
        if name in _CONVERTING:
            return _convert(name, func, args[0], args[1:], kwargs)
        if name in ("device", "is_cuda", "is_cpu") and args and is_on_gpu(args[0]):
            return {"device": GPU, "is_cuda": True, "is_cpu": False}[name]
        if name in ("numpy", "__array__") and is_on_gpu(args[0]):
            raise TypeError("cannot convert a cuda tensor to NumPy")
        with torch._C.DisableTorchFunction():
            tensors = list(_tensors((*args, *kwargs.values())))
            # A scalar on the host can be combined with any tensor.
            devices = {is_on_gpu(t) for t in tensors if t.dim() or is_on_gpu(t)}
        is_transfer = name in _MIXING or name in ("tensor", "as_tensor", "new_tensor")
        if {True, False} <= devices and not is_transfer:
            raise RuntimeError(f"{name} expected all tensors on one device, got cuda and cpu")
        target = True if True in devices else None if None in devices else False
        if kwargs.get("device") is not None and name != "_parse_to":
            target = _names_gpu(kwargs["device"])
            kwargs["device"] = "cpu" if target else kwargs["device"]
        result = func(*args, **kwargs)
        if target is not None and name not in ("grad", "backward", "untyped_storage"):
            place(result, target)
        return result


def is_active():
    """Return whether this thread is in `placing_tensors`."""
    modes = torch.overrides._get_current_function_mode_stack()
    return any(isinstance(mode, Placement) for mode in modes)


@contextmanager
def placing_tensors() -> Iterator[None]:
    """Track the devices of tensors in a `with` block, also in the hooks of backward passes."""
    run_backward = torch.autograd._engine_run_backward

    def run_placed(*args, **kwargs):
        with Placement():  # a mode is disabled while it runs a function such as `backward`
            return run_backward(*args, **kwargs)

    def on_host(name):  # modes do not see these functions
        create = getattr(torch, name)
        return patch.object(torch, name, lambda *args, **kw: place(create(*args, **kw), False))

    with (
        Placement(),
        patch.object(torch.autograd, "_engine_run_backward", run_placed),
        on_host("from_numpy"),
        on_host("frombuffer"),
    ):
        yield
