"""Checks the arrays that a program gives to a custom step under the names of its trained fields."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from mpidl.assembly.by_name import read_arrays
from mpidl.data.schema.field import Arrays
from mpidl.data.schema.missing import fill_masked
from mpidl.errors import MpidlError, ShapeError
from mpidl.task.spec import FieldSpec, InputSpec, reading_spec

# NumPy cannot read some values, such as ragged lists and tensors on a GPU.
_UNREADABLE = MpidlError, RuntimeError, TypeError, ValueError


class StepArrays:
    """A step may take any batch, so values without gaps stay as they are, and none is refused."""

    def __init__(self, spec: InputSpec) -> None:
        self._spec = reading_spec(spec)

    def complete(self, batch: Mapping[str, Any], *, has_batch_axis: bool = True) -> dict[str, Any]:
        """Return a batch or a record with the training means in its gaps, or else with NaN."""
        completed = dict(batch)
        for field in self._spec.features:
            if field.name in batch:
                value = completed[field.name] = fill_masked(batch[field.name])
                with suppress(*_UNREADABLE):
                    completed[field.name] = self._impute(field, value, has_batch_axis)
        return completed

    def _impute(self, field: FieldSpec, value: object, has_batch_axis: bool) -> object:
        if not field.missing or hasattr(value, "dims"):  # xarray's values are aligned first
            return value
        given = np.asarray(value)
        batch = {field.name: given if has_batch_axis else given[None]}
        array = read_arrays(self._spec, batch, [field])[field.name]
        if not np.isnan(array).any():
            return value
        is_array = hasattr(value, "dtype") and given.dtype.kind == "f"
        dtype = given.dtype if is_array else field.fill_array.dtype
        return field.impute(array).astype(dtype).reshape(given.shape)

    def read(self, batch: object) -> Arrays:
        """Return the trained inputs of a batch as plain arrays; nothing if it has another form."""
        with suppress(*_UNREADABLE):
            if isinstance(batch, Mapping):
                return read_arrays(self._spec, batch, self._spec.features)
        return {}

    @contextmanager
    def explaining(self, batch: object) -> Iterator[None]:
        """If the step fails on a field that has another shape than in training, report that."""
        try:
            yield
        except MpidlError as error:
            for field in self._spec.features:
                value = batch.get(field.name) if isinstance(batch, Mapping) else None
                if isinstance(value, list) and value:
                    shape = tuple(getattr(value[0], "shape", ()))
                else:
                    shape = tuple(getattr(value, "shape", ())[1:])
                if shape and shape != field.shape:
                    raise ShapeError(
                        f"{field.name!r} has samples of shape {shape}, but had {field.shape} in "
                        f"training: {error.what.splitlines()[0]}",
                        column=field.name,
                        remedy="give samples of that shape; images have their channels last",
                    ) from error
            raise
