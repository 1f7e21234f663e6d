"""Checks class labels and embedding ids, with the same errors on every backend."""

from __future__ import annotations

from mpidl.backend.array import Array
from mpidl.errors import BackendError


def check_ids(ids: Array, rows: int) -> None:
    """Raise BackendError unless all ids of a host array are in [0, rows)."""
    if not ids.size:
        return
    for extreme in int(ids.max()), int(ids.min()):
        if not 0 <= extreme < rows:
            raise BackendError(
                f"ids must be in the range of the table's {rows} rows; got the id {extreme}",
                where="embedding",
                remedy="set the number of rows of the embedding to the vocabulary size",
            )


def check_labels(labels: Array, classes: int) -> None:
    """Raise BackendError unless all labels of a host array are less than `classes`."""
    if labels.size and (largest := int(labels.max())) >= classes:
        raise BackendError(
            f"label {largest} does not exist: there are {classes} classes",
            where="softmax_cross_entropy",
            remedy="number the classes from 0, and give the model one output per class",
        )
