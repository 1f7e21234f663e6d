"""Conversion between mpidl's arrays and PyTorch tensors, and the calling conventions of modules.

mpidl stores images and fields as (n, h, w, c), and PyTorch indexes them as (n, c, h, w). A permuted
view converts between the two without a copy; PyTorch calls this the `channels_last` memory format.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations, product
from typing import Any

import torch

from mpidl.adapter.device import PROCESSORS, TorchDevice
from mpidl.adapter.packing import OutputPacker
from mpidl.backend import Array
from mpidl.base.accelerator.array import numpy_dtype as numpy_dtype
from mpidl.base.accelerator.tensors import BYTE as BYTE
from mpidl.base.accelerator.tensors import assign as assign
from mpidl.base.accelerator.tensors import flat_bytes as flat_bytes
from mpidl.base.accelerator.tensors import flat_view as flat_view
from mpidl.base.accelerator.tensors import from_numpy as from_numpy
from mpidl.base.accelerator.tensors import host_bytes as host_bytes
from mpidl.base.accelerator.tensors import tensor_to_numpy as tensor_to_numpy
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.specs import Shape, has_channels_second


def find_aliases(module: Any) -> dict[str, tuple[str, ...]]:
    """Map each name of a tensor in the `state_dict` to all names of that tensor.

    Tied weights and shared buffers have several. Entries that are not tensors are omitted.
    """
    state = module.state_dict(keep_vars=True)
    groups: dict[int, list[str]] = {}
    for name, value in state.items():
        if isinstance(value, torch.Tensor):
            groups.setdefault(id(value), []).append(name)
    return {name: tuple(names) for names in groups.values() for name in names}


def channels_second(tensor: Any) -> Any:
    """View (n, ..., c) as (n, c, ...) if the tensor has at least four axes."""
    last = tensor.dim() - 1
    return tensor.permute(0, last, *range(1, last)) if has_channels_second(last) else tensor


def to_channels_last(tensor: Any) -> Any:
    """View (n, c, ...) as (n, ..., c) if the tensor has at least four axes."""
    rank = tensor.dim() - 1
    return tensor.permute(0, *range(2, rank + 1), 1) if has_channels_second(rank) else tensor


def transpose_series(tensor: torch.Tensor) -> torch.Tensor:
    """Swap the last axes of a tensor with three axes. Without a branch, torch.fx can trace it."""
    return tensor.transpose(-1, -1 - (tensor.dim() == 3)).contiguous()


def contiguous_copy(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy in C order. `contiguous` would keep the stride of a single channel."""
    return tensor.clone(memory_format=torch.contiguous_format)


def to_tensor(array: Array, device: TorchDevice = PROCESSORS) -> Any:
    """Return a tensor that shares an array's memory, with PyTorch's axis order."""
    tensor = device.tensor(array)
    return channels_second(tensor) if array.dtype.kind == "f" else tensor


def to_array(tensor: Any, device: TorchDevice = PROCESSORS) -> Array:
    """Return a tensor as a contiguous channels-last array, copying only if necessary."""
    tensor = tensor.detach()
    if tensor.dtype in (torch.float16, torch.bfloat16):
        tensor = tensor.float()
    return device.array(to_channels_last(tensor).contiguous())


def _is_one_sample(batch: torch.Tensor) -> bool:
    """Return whether a batch has one sample, and is not traced or compiled for any number."""
    if type(batch) is not torch.Tensor or torch.jit.is_tracing() or torch.compiler.is_compiling():
        return False
    return len(batch) == 1


def _restore_batch_axis(outputs: object) -> object:
    """Undo what a final `squeeze()` does to the outputs of one sample."""
    if type(outputs) is tuple or type(outputs) is list:
        return type(outputs)(map(_restore_batch_axis, outputs))
    if type(outputs) is dict:
        return {name: _restore_batch_axis(output) for name, output in outputs.items()}
    if isinstance(outputs, torch.Tensor) and outputs.shape[:1] != (1,):
        return outputs.unsqueeze(0)
    return outputs


FLOAT = "float"  # of the module's precision
# The dtypes to try for each kind of field, in this order
DTYPES = {
    FLOAT: (FLOAT, "int64"),
    "int64": ("int64", FLOAT),
    "mask": ("int64", FLOAT, "bool"),
    "bool": ("bool", "int64", FLOAT),
}


@dataclass(frozen=True)
class Arguments:
    """Describes how the fields of a batch are passed to a module's `forward`.

    Attributes:
        fields: Shapes of the fields of a sample, channels last. Empty if a sample is one tensor.
        names: The argument of `forward` for each field. Empty if `forward` takes a dictionary.
        dtypes: A key of `DTYPES` for each field that is not "float".
        adds_channel: Whether the module itself adds the channel axis to a volume.
        transposes_series: Whether the module takes and returns series as (n, channels, time).
        is_contiguous: Whether the module needs contiguous inputs, as `x.view(n, -1)` does.
        scalars: See `ModuleInterface`, also for `needs_samples`.
        packer: Turns the module's result into one tensor, if it is more than the prediction.
    """

    fields: Mapping[str, Shape] = field(default_factory=dict)
    names: tuple[str, ...] = ()
    dtypes: Mapping[str, str] = field(default_factory=dict)
    adds_channel: bool = False
    transposes_series: bool = False
    is_contiguous: bool = False
    scalars: tuple[str, ...] = ()
    needs_samples: bool = False
    packer: OutputPacker | None = None

    def choices(self) -> Iterator[Arguments]:
        """Yield the input dtype combinations to try on the module, the most likely first."""
        options = {}
        for name, shape in self.fields.items():
            kind = self.dtypes.get(name, FLOAT)
            options[name] = (FLOAT,) if kind == FLOAT and len(shape) > 1 else DTYPES[kind]
        first = {name: dtypes[0] for name, dtypes in options.items()}
        for count in range(len(options) + 1):
            for names in combinations(options, count):
                for dtypes in product(*(options[name][1:] for name in names)):
                    yield replace(self, dtypes=first | dict(zip(names, dtypes, strict=True)))

    def tensors(
        self,
        x: Array | FieldBatch,
        dtype: Any,
        device: TorchDevice = PROCESSORS,
        *,
        copy: bool = False,
    ) -> Any:
        """Convert a batch of arrays to the tensors that `call` takes, without copying if possible.

        Args:
            x: A batch with its channels last.
            dtype: The dtype of a single input, or of the floating-point fields.
        """
        if not isinstance(x, FieldBatch):
            return to_tensor(x, device).to(dtype, copy=copy)
        return self.convert({n: device.tensor(a) for n, a in x.arrays.items()}, dtype, copy=copy)

    def convert(self, tensors: Mapping[str, Any], dtype: Any, *, copy: bool = False) -> Any:
        """Convert input tensors to channels-first layout and to the module's input dtypes."""
        dtypes = {name: getattr(torch, kind) for name, kind in self.dtypes.items() if kind != FLOAT}
        return {
            name: channels_second(tensor).to(dtypes.get(name, dtype), copy=copy)
            for name, tensor in tensors.items()
        }

    def call(self, module: Any, inputs: Any, *, is_trial: bool = False) -> Any:
        """Run a module on a tensor, or on a dictionary of the fields.

        Args:
            is_trial: It is not yet known that the module returns one row for each sample.
        """
        if self.is_contiguous and self.fields:
            inputs = {name: contiguous_copy(inputs[name]) for name in self.fields}
        elif self.is_contiguous:
            inputs = contiguous_copy(inputs)
        if self.transposes_series:
            if self.fields:
                inputs = {name: transpose_series(inputs[name]) for name in self.fields}
            else:
                inputs = transpose_series(inputs)
        outputs = self._pass_inputs(module, inputs)
        first = inputs[next(iter(self.fields))] if self.fields else inputs
        if not is_trial and _is_one_sample(first):
            outputs = _restore_batch_axis(outputs)
        if self.packer is not None:
            return self.packer.pack(outputs, first)
        if self.transposes_series and hasattr(outputs, "dim"):
            return transpose_series(outputs)
        return outputs

    def _pass_inputs(self, module: Any, inputs: Any) -> Any:
        if self.scalars and self.fields:
            inputs = {**inputs, **{name: inputs[name][:, 0] for name in self.scalars}}
        elif self.scalars or (self.adds_channel and not self.transposes_series):
            return module(inputs[:, 0])
        if not self.names:
            return module(dict(inputs) if self.fields else inputs)
        pairs = zip(self.names, self.fields, strict=True)
        return module(**{argument: inputs[name] for argument, name in pairs})
