"""How a PyTorch module's inputs and outputs differ from mpidl's convention. Imports no PyTorch.

A model has one output array. If a module returns several tensors, or more columns than the label
has, each sample's outputs are packed into one row of that array. A custom loss gets them unpacked,
and the task selects the part that predicts the label, if there is one.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Literal, TypeAlias, cast

import msgspec
import numpy as np

from mpidl.backend import Array
from mpidl.errors import ConfigError, Reason, with_reason
from mpidl.nn.layers.containers import FieldBatch
from mpidl.nn.specs import Shape

OR_STEP = "or give the module a training_step, which may take and return anything"
SINGLE_INPUT = ""  # replaces the name of a field if a module takes all its inputs as one array
LEAST_PROBABILITY = 1e-37  # its logarithm is finite in float32
Link: TypeAlias = Literal["logit", "probability"]
LINKS: tuple[Link, ...] = ("logit", "probability")
HostBatch: TypeAlias = np.ndarray | FieldBatch


def refuse_outputs(what: str, remedy: str, where: str | None = None) -> ConfigError:
    """Return the error for a module's outputs, which another interface may accept."""
    error = ConfigError(what, where=where, setting="model.name", remedy=f"{remedy}; {OR_STEP}")
    return with_reason(Reason.UNSUITABLE_OUTPUTS, error)


class OutputStructure(msgspec.Struct, frozen=True):
    """The tensors that a module returns.

    Attributes:
        names: Their keys or field names; in a tuple or a list, their positions.
        shapes: Their shapes without the batch axis, in the module's order of axes.
    """

    container: Literal["tensor", "tuple", "list", "dict", "namedtuple"]
    names: tuple[str, ...]
    shapes: tuple[Shape, ...]

    @property
    def width(self) -> int:
        """The number of elements in a packed row."""
        return sum(map(math.prod, self.shapes))

    def split(self, rows: Array) -> list[Array]:
        """Return the outputs that are packed in the rows of an array or a tensor."""
        stops = accumulate(map(math.prod, self.shapes))
        return [
            rows[:, stop - math.prod(shape) : stop].reshape(len(rows), *shape)
            for shape, stop in zip(self.shapes, stops, strict=True)
        ]

    def __str__(self) -> str:
        shapes = list(map(format_batch_shape, self.shapes))
        if self.container == "tensor":
            return f"a tensor of shape {shapes[0]}"
        items = (f"{name}: {shape}" for name, shape in zip(self.names, shapes, strict=True))
        return f"a {self.container} of {', '.join(items)}"


def format_batch_shape(shape: Shape) -> str:
    """Return the shape of a batch of such samples, as in "(n, 3)"."""
    return str(("n", *shape)).replace("'", "")


def _to_logits(output: Array, link: Link) -> Array:
    """Return the logits of both classes. NumPy passes a device array on to its own library."""
    positive = cast(np.ndarray, output)
    if link == "logit":
        return cast(Array, np.concatenate([np.zeros_like(positive), positive], axis=-1))
    both = np.concatenate([1 - positive, positive], axis=-1)
    return cast(Array, np.log(np.maximum(both, LEAST_PROBABILITY)))


class PackedOutputs(msgspec.Struct, frozen=True):
    """A module's outputs, and the place of the prediction among them.

    Attributes:
        index: The position of the output that holds the prediction; None if no output does.
        order: The axes of a sample of that output, with the channels last.
        columns: The sample's axis, start and stop of the prediction; None for the whole output.
        link: What the output is, if it has one channel for two classes. It refers to class 1.
    """

    structure: OutputStructure
    index: int | None
    order: tuple[int, ...] = ()
    columns: tuple[int, int, int] | None = None
    link: Link | msgspec.UnsetType = msgspec.UNSET

    @property
    def prediction_shape(self) -> Shape:
        """The shape of a sample of `select`."""
        if self.index is None:
            return (self.structure.width,)
        shape = list(self.structure.shapes[self.index])
        if self.link:
            return (*(size for size in shape if size != 1), 2)
        if self.columns:
            axis, start, stop = self.columns
            shape[axis] = stop - start
        return tuple(shape[axis] for axis in self.order)

    def select(self, rows: Array) -> Array:
        """Return a copy of the prediction in packed rows, with its channels last.

        With a `link`, these are the logits of both classes. Without a prediction, it is the rows.
        """
        if self.index is None:
            return rows.copy()
        output = self.structure.split(rows)[self.index]
        if self.link:
            return _to_logits(output.reshape(len(rows), *self.prediction_shape[:-1], 1), self.link)
        if self.columns:
            axis, start, stop = self.columns
            output = output[(*[slice(None)] * (1 + axis), slice(start, stop))]
        return output.transpose(0, *(axis + 1 for axis in self.order)).copy()

    def locate(self) -> np.ndarray:
        """Return the place in a row of each element of the prediction, before any `link`."""
        places = np.arange(self.structure.width)[None]
        return np.asarray(msgspec.structs.replace(self, link=msgspec.UNSET).select(places)).ravel()

    def name_others(self) -> dict[str, int]:
        """Return the array name and position of each output that is more than the prediction."""
        if self.structure.container == "tensor":
            return {"output": 0} if self.columns or self.index is None else {}
        names = enumerate(self.structure.names)
        return {f"output_{name}": n for n, name in names if n != self.index or self.columns}

    def describe_prediction(self) -> str:
        """Return the prediction as a Python expression, such as "outputs[:, 0:1]"."""
        assert self.index is not None
        name = self.structure.names[self.index]
        lookups = {"tensor": "", "dict": f"[{name!r}]", "namedtuple": f".{name}"}
        text = "outputs" + lookups.get(self.structure.container, f"[{name}]")
        if self.columns:
            axis, start, stop = self.columns
            text += f"[{':, ' * (1 + axis)}{start}:{stop}]"
        return text


class TargetForm(msgspec.Struct, frozen=True):
    """The form in which a custom loss gets its targets.

    Attributes:
        unit_axes: The positions of their axes of size 1, where 0 is the batch axis; None keeps the
            stored shape.
        as_floats: Whether integers get the dtype of the outputs.
    """

    unit_axes: tuple[int, ...] | None = None
    as_floats: bool = False

    def shape_of(self, stored: Shape) -> Shape:
        """Return the shape of a batch of targets in this form."""
        if self.unit_axes is None:
            return tuple(stored)
        shape = [stored[0], *(size for size in stored[1:] if size != 1)]
        for axis in self.unit_axes:
            shape.insert(axis, 1)
        return tuple(shape)


class ModuleInterface(msgspec.Struct, frozen=True):
    """What a module needs beyond one output tensor and inputs with a channel axis.

    Attributes:
        scalars: The input fields that it takes as (n,) instead of (n, 1).
        needs_samples: Whether it fails on random floats and integer zeros.
        has_idle_prediction: Whether the loss ignores the output that is taken for the prediction.
    """

    scalars: tuple[str, ...] = ()
    needs_samples: bool = False
    outputs: PackedOutputs | None = None
    has_idle_prediction: bool | msgspec.UnsetType = msgspec.UNSET


@dataclass(frozen=True)
class TrialSamples:
    """Access to some training samples, for the test passes of a module.

    Attributes:
        shape: The model's input shape for these samples.
        read: Returns them as model inputs, given the dtype of each field, or of `SINGLE_INPUT`.
            The result is None if they are not available.
        runs_user_code: Whether reading may change the state of a custom dataset.
    """

    shape: Shape
    read: Callable[[Mapping[str, str]], HostBatch | None]
    runs_user_code: bool = False

    def read_as(self, shape: Shape, dtypes: Mapping[str, str]) -> HostBatch | None:
        """Return the samples, or their centers for a tile or a patch; None for any other shape."""
        if shape == self.shape:
            return self.read(dtypes)
        is_part = len(shape) == len(self.shape) and all(map(operator.le, shape, self.shape))
        whole = self.read(dtypes) if is_part and shape[-1] == self.shape[-1] else None
        if not isinstance(whole, np.ndarray):
            return None
        starts = [(size - part) // 2 for size, part in zip(self.shape, shape, strict=True)]
        return whole[:, *map(slice, starts, map(operator.add, starts, shape))]


@dataclass(frozen=True)
class TrialRequest:
    """The interface with which a module is tried.

    Attributes:
        packs: Whether its outputs are packed, even if `interface` does not describe them yet.
        scalar_fields: The fields that a DataLoader would pass as (n,).
        may_repeat: Whether a module that passes its trial may get further passes. These would
            advance a global counter or generator of the module, and so change its run.
    """

    interface: ModuleInterface = field(default_factory=ModuleInterface)
    packs: bool = False
    samples: TrialSamples | None = None
    scalar_fields: tuple[str, ...] = ()
    may_repeat: bool = False
