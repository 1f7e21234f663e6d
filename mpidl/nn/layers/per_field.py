"""Samples of several fields: their batches, and layers for each field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import prod

import numpy as np

from mpidl.backend import Array
from mpidl.errors import DataError
from mpidl.nn.layer import Layer, Shape
from mpidl.nn.layers.composite import Concat, Sequential


@dataclass(frozen=True)
class FieldBatch:
    """A batch of several fields, each in its own dtype, as a PyTorch module takes them.

    Attributes:
        arrays: (n, *field shape) by name, channels last.
    """

    arrays: dict[str, Array]

    def __len__(self) -> int:
        return len(next(iter(self.arrays.values())))

    def __getitem__(self, samples: slice) -> FieldBatch:
        return FieldBatch({name: array[samples] for name, array in self.arrays.items()})

    @property
    def shape(self) -> Shape:
        """Return the number of samples, and the number of elements in a sample."""
        return len(self), sum(prod(array.shape[1:]) for array in self.arrays.values())

    @classmethod
    def of_rows(cls, rows: Array, fields: Mapping[str, Shape]) -> FieldBatch:
        """Return the fields of the rows that `PerField` takes."""
        ends = accumulate(map(prod, fields.values()))
        return cls(
            {
                name: rows[:, end - prod(shape) : end].reshape(len(rows), *shape)
                for (name, shape), end in zip(fields.items(), ends, strict=True)
            }
        )

    def write_rows(self, rows: Array) -> Array:
        """Fill and return the rows (n, elements) that `PerField` and converted modules take.

        Raises:
            DataError: The dtype of the rows cannot represent an integer exactly.
        """
        start = 0
        for name, array in self.arrays.items():
            flat = array.reshape(len(array), prod(array.shape[1:]))
            part = rows[:, start : start + flat.shape[1]]
            part[...] = flat
            start += flat.shape[1]
            if flat.dtype.kind == "i" and bool((part.astype(flat.dtype) != flat).any()):
                raise DataError(
                    f"mpidl's layers take {name!r} as {rows.dtype}, which rounds its integers",
                    column=name,
                    setting="model.kernels",
                    remedy='use a PyTorch module with model.kernels = "pytorch"',
                )
        return rows


class PerField(Concat):
    """Passes each field of a sample through layers of its own, and concatenates their outputs.

    The first layer of a model whose samples are rows with all elements of their fields, one field
    behind the other.

    Args:
        fields: Shapes of the fields by name, as the function of the model gets them.

    Attributes:
        branches_take_ids: Whether each field is one of whole numbers.
    """

    kind = "per_field"

    def __init__(
        self, fields: Mapping[str, Shape], branches: Mapping[str, Sequence[Layer]]
    ) -> None:
        super().__init__([Sequential(branches[name]) for name in fields], list(fields))
        self._shapes = list(fields.values())
        self._ends = list(accumulate(map(prod, self._shapes)))
        inner = [[one for one in part.walk() if one.takes_ids] for _, part in self.parts]
        self.branches_take_ids = [bool(found) for found in inner]
        pairs = zip(fields, self.branches_take_ids, strict=True)
        self.field_dtypes = {name: "int64" for name, takes_ids in pairs if takes_ids}
        for one in (one for found in inner for one in found):
            one.takes_ids = False  # a whole sample is a row of real numbers

    def input_shapes(self, shape: Shape) -> list[Shape]:
        return self._shapes

    def output_shape(self, shape: Shape) -> Shape:
        if shape != (self._ends[-1],):
            raise self.shape_error(shape, f"the fields have {self._ends[-1]} elements")
        pairs = zip(self.parts, self._shapes, strict=True)
        return self._joined_shape([self._part_shape(*part, own) for part, own in pairs])

    def _inputs(self, x: Array) -> list[Array]:
        found = []
        for index, (shape, end) in enumerate(zip(self._shapes, self._ends, strict=True)):
            dtype = np.dtype(np.int64) if self.branches_take_ids[index] else x.dtype
            part = self.workspace.get(f"x{index}", (len(x), prod(shape)), dtype)
            part[...] = x[:, end - prod(shape) : end]
            found.append(part.reshape(len(x), *shape))
        return found

    def _add(self, total: Array | None, gradient: Array, index: int, x: Array) -> Array:
        """Gradients of fields lie one behind the other, as the fields do."""
        if total is None:
            total = self.workspace.passing("dx", x.shape, x.dtype)
            total[...] = 0  # tokens have no gradient
        size, end = prod(self._shapes[index]), self._ends[index]
        total[:, end - size : end] = gradient.reshape(len(x), size)
        return total
