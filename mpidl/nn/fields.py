"""Batches that consist of several named input fields."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import accumulate
from math import prod
from typing import Any, cast

from mpidl.backend import Array
from mpidl.errors import DataError
from mpidl.nn.specs import Shape


@dataclass(frozen=True)
class FieldBatch:
    """A batch with several named input fields, each in its own dtype, for a PyTorch module.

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
        """Build a batch from a matrix that has one row per sample.

        Each row holds the flattened and concatenated fields, which is the input format of
        `PerField`.
        """
        ends = accumulate(map(prod, fields.values()))
        return cls(
            {
                name: rows[:, end - prod(shape) : end].reshape(len(rows), *shape)
                for (name, shape), end in zip(fields.items(), ends, strict=True)
            }
        )

    def write_rows(self, rows: Array) -> Array:
        """Flatten and concatenate the fields into `rows` (n, elements), and return `rows`.

        Raises:
            DataError: The dtype of the rows cannot represent an integer exactly.
        """
        start = 0
        for name, array in self.arrays.items():
            flat = array.reshape(len(array), prod(array.shape[1:]))
            part = rows[:, start : start + flat.shape[1]]
            part[...] = flat
            start += flat.shape[1]
            if flat.dtype.kind == "i" and bool(cast(Any, part.astype(flat.dtype) != flat).any()):
                raise DataError(
                    f"mpidl's layers convert {name!r} to {rows.dtype}, which rounds its integers",
                    column=name,
                    setting="model.kernels",
                    remedy='use a PyTorch module with model.kernels = "pytorch"',
                )
        return rows
