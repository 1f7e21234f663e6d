"""Builds the module of a checkpoint without its parameters, which an export reads on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, TypeVar

import torch
from torch.nn import Parameter
from torch.overrides import TorchFunctionMode

from mpidl import checkpoint as ckpt
from mpidl.adapter.mapped import CASTS, releasing_mapped_pages
from mpidl.adapter.sharded.pager import function_name
from mpidl.adapter.tensors import from_numpy
from mpidl.assembly.frozen import TensorPlace, find_place, load_by_name, locate_tensors
from mpidl.assembly.python_state import load_python_state
from mpidl.inference.loaded import LoadedRun, Replicated
from mpidl.inference.predict import Predictor
from mpidl.inference.quantization import quantized
from mpidl.models.weights.module import find_module_source, refresh_module
from mpidl.task.spec import CUSTOM

T = TypeVar("T")
LARGE = 1 << 14  # elements; smaller tensors are constructed as usual
_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
_INITIALIZERS = frozenset(
    {
        *("normal_", "uniform_", "kaiming_uniform_", "constant_", "zero_", "fill_", "copy_"),
        *("erfinv_", "mul_", "add_", "clamp_"),  # the steps of trunc_normal_
    }
)


class _SkippedInitialization(TorchFunctionMode):  # type: ignore[misc]
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = function_name(func), kwargs or {}
        tensor = args[0] if args else kwargs.get("tensor")
        if name in _INITIALIZERS and type(tensor) is Parameter and _is_large(tensor):
            return tensor
        is_cast = name in CASTS and _is_large(tensor)
        # The storage of a mapped file is not resizable.
        if is_cast and (type(tensor) is Parameter or not tensor.untyped_storage().resizable()):
            sample = func(tensor.new_empty(0), *args[1:], **kwargs)
            if sample.dtype != tensor.dtype and sample.dtype in _FLOATS:
                return sample.new_empty(tensor.shape)
        return func(*args, **kwargs)


def _is_large(tensor: Any) -> bool:
    is_dense = type(tensor) in (torch.Tensor, Parameter) and tensor.layout == torch.strided
    return is_dense and tensor.dtype in _FLOATS and tensor.numel() >= LARGE


def construct_empty(construct: Callable[[], T]) -> T:
    """Construct a module without initializing or converting its large parameters, if possible.

    Their values are undefined, and memory that is never written to is not resident.
    """
    with suppress(Exception), releasing_mapped_pages(), _SkippedInitialization():
        return construct()
    return construct()  # the constructor may compute with the values, as in an SVD


class UnloadedPredictor(Predictor):
    """A module with its trained buffers and attributes, but not its parameters, on one rank.

    It cannot predict.

    Attributes:
        reader: Reads the parameters while `saved` is open.
        trained: The id of each trainable parameter, by its name in the module.
    """

    def __init__(self, saved: ckpt.StoredWeights) -> None:
        build = partial(LoadedRun, saved.path, saved.meta, saved.context, "numpy", Replicated())
        has_test_passes = saved.meta.inputs.get("task") != CUSTOM
        super().__init__(build() if has_test_passes else construct_empty(build))
        model, deferred = self.model, set[str]()
        layer, flat = find_module_source(model), model.parameters
        if layer is None:  # the module is one of several layers
            return
        names = [*flat.slots, *flat.state_slots]
        if saved.meta.quantized is not None:
            quantized.load(saved, model)
        else:
            parameters = layer.module.named_parameters()
            floats = {f"{layer.name}.{n}" for n, p in parameters if p.is_floating_point()}
            deferred = floats.intersection(names)
            load_by_name(model, saved, [name for name in names if name not in deferred])
            load_python_state(model, saved.state)
        named = dict(refresh_module(model).named_parameters())
        stored = locate_tensors(model, saved.meta)
        places = {
            named[name.removeprefix(f"{layer.name}.")]: find_place(model, saved, stored, name)
            for name in deferred
        }
        self.reader = ParameterReader(saved, places)
        self.trained = {name: id(tensor) for name, tensor in named.items() if tensor.requires_grad}


class ParameterReader:
    """Reads the parameters of a module from its checkpoint.

    Args:
        places: The place of each parameter that the module has not loaded.
    """

    def __init__(self, saved: ckpt.StoredWeights, places: dict[Any, TensorPlace]) -> None:
        self._saved, self._places = saved, places

    def read(self, tensor: Any) -> Any:
        """Return a copy of the trained values of one of the module's parameters or buffers."""
        if tensor in self._places:
            return from_numpy(self._places[tensor].read(self._saved.read))
        return tensor.detach().clone()

    def untie(self, owner: Any) -> None:
        """Give a submodule parameters of its own, with the same stored values."""
        for name, tensor in list(owner.named_parameters(recurse=False)):
            copy = Parameter(tensor.detach(), requires_grad=False)
            if tensor in self._places:
                self._places[copy] = self._places[tensor]
            setattr(owner, name, copy)

    @contextmanager
    def loaded(self, parameters: Iterable[Any], dtype: Any = None) -> Iterator[None]:
        """Give parameters their trained values within a `with` block.

        Args:
            dtype: Convert floating-point parameters to at least this precision.
        """
        originals = {id(tensor): (tensor, tensor.detach()) for tensor in parameters}
        for tensor, _ in originals.values():
            wanted = tensor.dtype
            if dtype is not None and tensor.is_floating_point():
                wanted = torch.promote_types(wanted, dtype)
            tensor.data = self.read(tensor).to(wanted)
        yield
        for tensor, original in originals.values():
            tensor.data = original
