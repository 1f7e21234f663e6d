"""Converts the (x, y) samples of a user's dataset to fields, and scans them for statistics."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.log import route_messages
from mpidl.comm.context import Context
from mpidl.data.custom.collation import is_pair
from mpidl.data.custom.dataset import value_to_array
from mpidl.data.custom.reader import CustomReader
from mpidl.data.loading.validate import check_values
from mpidl.data.prepare.fields import (
    Tally,
    absent_classes,
    complete_fields,
    local_segments,
    scan_blocks,
)
from mpidl.data.schema.field import (
    GIVEN_AS,
    Arrays,
    Field,
    FieldMetadata,
    describe_field,
    to_storable,
)
from mpidl.errors import DataError
from mpidl.nn.specs import has_channels_second

FEATURES, LABEL = "features", "label"  # as `mpidl.fit` names them
SCAN_BYTES, SCAN_SAMPLES = 16 << 20, 256  # of a block of the scan, at most
STEP_REMEDY = "return (x, y) of fixed shapes, or define training_step in the model"


@dataclass(frozen=True)
class PairStacker:
    """Stacks samples (x, y), or x alone, into arrays with the channels last.

    Attributes:
        name: The name of the dataset in error messages.
        channels_first: Whether images and volumes have their channels first, as in PyTorch. None
            assumes channels first if x is a tensor.
    """

    name: str
    channels_first: bool | None = None

    def __call__(self, samples: list[Any], indices: list[int]) -> Arrays:
        """Stack a non-empty list of samples into a feature array and a label array.

        Raises:
            DataError: A sample is not numeric, or has another shape than the first.
        """
        rows: list[Any] = [sample if is_pair(sample) else (sample,) for sample in samples]
        x = self._stack([row[0] for row in rows], indices, "x")
        is_first = (
            hasattr(rows[0][0], "dim") if self.channels_first is None else self.channels_first
        )
        moves = is_first and has_channels_second(x.ndim - 1)
        arrays = {"feature": np.moveaxis(x, 1, -1) if moves else x if x.ndim > 1 else x[:, None]}
        if all(len(row) == 2 for row in rows):
            y = self._stack([row[1] for row in rows], indices, "y")
            if y.dtype.kind == "f":
                has_channels = is_first and has_channels_second(y.ndim - 1)
                arrays["label"] = np.moveaxis(y, 1, -1) if has_channels else y
            else:
                arrays["label"] = y[:, 0] if y.shape[1:] == (1,) else y
        return arrays

    def _stack(self, values: list[Any], indices: list[int], part: str) -> NDArray[Any]:
        arrays = list(map(value_to_array, values))
        for index, value, array in zip(indices, values, arrays, strict=True):
            if array.dtype.kind not in "biuf":
                problem = f"must be a numeric array, but is a {type(value).__name__}"
            elif array.shape != arrays[0].shape:
                problem = f"has shape {array.shape}, but sample {indices[0]} has {arrays[0].shape}"
            else:
                continue
            raise DataError(
                f"{part} of sample {index} {problem}", where=self.name, remedy=STEP_REMEDY
            )
        stacked: NDArray[Any] = to_storable(np.array(arrays))
        return stacked


def first_fields(reader: CustomReader, *, real_labels: bool = False) -> dict[str, Field]:
    """Infer the fields from the first sample, without class counts or statistics.

    Args:
        real_labels: Convert integer labels to floats, for a regression.
    """
    assert reader.stack is not None
    samples = reader.dataset.read([0])
    arrays = reader.stack(samples, [0])
    fields = {FEATURES: describe_field(arrays["feature"], "feature", {})}
    if (y := arrays.get("label")) is not None:
        y = y.astype(np.result_type(y.dtype, np.float32)) if real_labels else y
        is_column = y.ndim == 1 and value_to_array(samples[0][1]).ndim == 1
        known: FieldMetadata = {"reference": {GIVEN_AS: "column"}} if is_column else {}
        fields[LABEL] = describe_field(y, "label", known)
    return fields


def scan_fields(reader: CustomReader, context: Context) -> dict[str, Field]:
    """Read the dataset, and return its fields with class counts and statistics. Collective.

    The ranks split the reading, and the result does not depend on the number of ranks.

    Raises:
        DataError: On every rank, if a sample cannot be read or trained on.
    """
    fields = reader.fields
    tallies = {name: Tally.of(field) for name, field in fields.items()}
    step = min(SCAN_SAMPLES, max(1, SCAN_BYTES // reader.manifest.sample_bytes))
    segments = local_segments(len(reader), step, context.rank, context.size)
    with context.fail_together(f"scanning {reader.dataset.name}"):
        for block in scan_blocks(segments, step, tallies.values()):
            arrays = reader.read([block])
            check_values(reader, arrays, [block])
            for name, array in arrays.items():
                tallies[name].add(array, fields[name].role)
    parts = context.allgather_object(tallies, dict[str, Tally])
    with context.fail_together(f"scanning {reader.dataset.name}"):
        is_labeled = len(fields) > 1
        with nullcontext() if is_labeled else route_messages(None):
            fields = complete_fields(fields, parts, len(reader))
    return {
        name: msgspec.structs.replace(field, absent=absent_classes(field, name, parts))
        if is_labeled
        else _as_tokens(field)
        for name, field in fields.items()
    }


def _as_tokens(field: Field) -> Field:
    """Return an integer sequence field as a field of token ids; other fields are unchanged."""
    if len(field.shape) != 1 or np.dtype(field.dtype).kind == "f" or field.extent is None:
        return field
    classes = max(int(field.extent[1]), 0) + 1
    return msgspec.structs.replace(field, classes=classes, statistics=None, extent=None)
