"""Batches of stored datasets for custom steps."""

from __future__ import annotations

from typing import Any, Protocol

import torch

from mpidl.assembly.evaluate import CheckedReader
from mpidl.data.schema.field import Arrays
from mpidl.data.storage.reader import Reader


class BatchSource(Protocol):
    """The samples of an evaluation."""

    def __len__(self) -> int: ...

    def batch(self, low: int, high: int) -> Any:
        """Return the collated samples [low, high)."""


def to_tensors(arrays: Arrays) -> dict[str, Any]:
    """Return copies of the fields as tensors of the same dtypes and layout."""
    return {name: torch.from_numpy(array.copy()) for name, array in arrays.items()}


class StoredBatches:
    """The `BatchSource` of a stored dataset."""

    def __init__(self, reader: Reader) -> None:
        self._samples = CheckedReader(reader, {n: f.instead for n, f in reader.fields.items()})

    def __len__(self) -> int:
        return len(self._samples)

    def batch(self, low: int, high: int) -> Any:
        """Return the samples [low, high) as a dict of tensors."""
        return to_tensors(self._samples.read(low, high))
