"""Calling conventions of modules: a batch is passed as one tensor, or as one tensor per field."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import combinations, product
from typing import Any

import torch

from mpidl.backend import Array
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.specs import Shape
from mpidl.nn.torch.device import PROCESSORS, TorchDevice
from mpidl.nn.torch.tensors import channels_second, to_tensor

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
    """The calling convention of a module.

    Attributes:
        fields: Shapes of the fields of a sample, channels last. Empty if a sample is one tensor.
        names: The argument of `forward` for each field. Empty if `forward` takes a dictionary.
        dtypes: A key of `DTYPES` for each field that is not "float".
    """

    fields: Mapping[str, Shape] = field(default_factory=dict)
    names: tuple[str, ...] = ()
    dtypes: Mapping[str, str] = field(default_factory=dict)

    def choices(self) -> Iterator[Arguments]:
        """Yield the dtype combinations to try, starting with the fewest non-default dtypes."""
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
        """Convert a batch to the input of `call`, sharing memory unless the dtype changes.

        Args:
            x: A batch with its channels last.
            dtype: The dtype of a single input, or of the floating-point fields.
        """
        if not isinstance(x, FieldBatch):
            return to_tensor(x, device).to(dtype, copy=copy)
        return self.convert({n: device.tensor(a) for n, a in x.arrays.items()}, dtype, copy=copy)

    def convert(self, tensors: Mapping[str, Any], dtype: Any, *, copy: bool = False) -> Any:
        """Return fields with their channels second, in the dtypes that the module takes."""
        dtypes = {name: getattr(torch, kind) for name, kind in self.dtypes.items() if kind != FLOAT}
        return {
            name: channels_second(tensor).to(dtypes.get(name, dtype), copy=copy)
            for name, tensor in tensors.items()
        }

    def call(self, module: Any, inputs: Any) -> Any:
        """Run a module on a tensor, or on a dictionary of the fields."""
        if not self.names:
            return module(dict(inputs) if self.fields else inputs)
        pairs = zip(self.names, self.fields, strict=True)
        return module(**{argument: inputs[name] for argument, name in pairs})
