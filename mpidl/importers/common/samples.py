"""A source over samples that are read one at a time, and whose shapes may differ."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from mpidl.base.messages import list_names
from mpidl.comm.context import Context, together
from mpidl.data.schema.field import Arrays, FieldMetadata, Shape, to_storable
from mpidl.data.schema.missing import may_be_mark
from mpidl.data.schema.plan import OPEN, ArrayPlan, ReadingPlan
from mpidl.data.schema.ragged import Integers, Ragged
from mpidl.data.sources.source import Source, gather_ranks, rank_range
from mpidl.errors import DataError

TEXT = "string"


class ValueType(NamedTuple):
    """The dtype and shape of one field of one sample.

    Attributes:
        dtype: A NumPy name, or `TEXT` for the UTF-8 bytes of a string.
        meaning: Attributes that must be equal in all samples, such as units.
    """

    dtype: str
    shape: Shape
    meaning: str = ""


class SampleStore(Protocol):
    """Random access to samples that are read one at a time. Not thread-safe."""

    def __len__(self) -> int: ...

    def describe(self, index: int) -> dict[str, ValueType]:
        """Return the types of all fields of a sample."""

    def load(self, index: int, names: Collection[str]) -> Mapping[str, NDArray[Any]]:
        """Return some fields of a sample; strings as arrays of uint8."""

    def locate(self, index: int) -> str:
        """Return a name for a sample in error messages."""


class _FieldSurvey(msgspec.Struct):
    """A summary of the dtypes and shapes that one field has in the samples of one rank.

    Attributes:
        kinds: Each distinct (dtype, attributes) pair, with the index of the first non-empty sample
            that has it.
        lowest: The shortest length of each axis.
        highest: The longest length of each axis.
    """

    kinds: list[tuple[str, str, int]]
    lowest: list[int]
    highest: list[int]


@dataclass(frozen=True)
class _FieldLayout:
    """The dtype and shape of one field in all samples.

    Attributes:
        first: The field's dtype, and its shape in the first sample.
        axes: The axes whose length varies between samples.
        sizes: The lengths of these axes in each sample, of shape (n, len(axes)).
    """

    first: ValueType
    axes: tuple[int, ...]
    sizes: Integers

    @property
    def dtype(self) -> np.dtype[Any]:
        return np.dtype(np.uint8 if self.first.dtype == TEXT else self.first.dtype)

    def shape_of(self, index: int) -> Shape:
        sizes = dict(zip(self.axes, self.sizes[index].tolist(), strict=True))
        return tuple(sizes.get(axis, size) for axis, size in enumerate(self.first.shape))

    def allocate(self, start: int, stop: int) -> Any:
        fixed = [size for axis, size in enumerate(self.first.shape) if axis not in self.axes]
        sizes, dtype = self.sizes[start:stop], to_storable(np.empty(0, self.dtype)).dtype
        if not self.axes:
            return np.empty((len(sizes), *fixed), dtype)
        return Ragged(np.empty((int(sizes.prod(axis=1).sum()), *fixed), dtype), sizes, self.axes)


def source_of_samples(store: SampleStore, where: str, context: Context | None) -> Source:
    """Return a source in which a field is ragged if its shape varies between samples. Collective.

    To find the shapes, the ranks first scan all samples, splitting the work among them.

    Raises:
        DataError: There are no samples, or their fields, dtypes or numbers of axes differ.
    """
    with together(context, f"reading the shapes of the samples of {where}"):
        first = store.describe(0) if len(store) else {}
        if not first:
            raise DataError("holds no samples with arrays", file=where, remedy="check the input")
        shapes, surveys = _survey(store, first, rank_range(len(store), context))
    everywhere = gather_ranks(context, surveys, dict[str, _FieldSurvey])
    with together(context, f"comparing the samples of {where}"):
        merged = {name: _merge(store, name, first[name], everywhere) for name in first}
    columns = {}
    for name, (kind, axes) in merged.items():
        sizes = np.empty((len(store), 0), np.int64)
        if axes:
            local = shapes.pop(name)[:, list(axes)].reshape(-1)
            sizes = np.concatenate(gather_ranks(context, local, np.ndarray)).reshape(-1, len(axes))
        columns[name] = _FieldLayout(kind, axes, sizes)
    encoded: dict[str, FieldMetadata] = {
        TEXT: {"encoded": "text"},
        "bool": {"encoded": "bool"},
    }
    return Source(
        len(store),
        lambda start, stop: _read(store, columns, start, stop),
        {n: encoded[c.first.dtype] for n, c in columns.items() if c.first.dtype in encoded},
        column=lambda name, start, stop: _read(store, {name: columns[name]}, start, stop)[name],
        sizes={name: column.sizes for name, column in columns.items() if column.axes},
        separate=True,
    )


def _survey(
    store: SampleStore, first: Mapping[str, ValueType], indices: range
) -> tuple[dict[str, Integers], dict[str, _FieldSurvey]]:
    """Scan the samples `indices`; return their shapes and a summary of dtypes, both by field."""
    shapes = {n: np.empty((len(indices), len(kind.shape)), np.int64) for n, kind in first.items()}
    kinds: dict[str, dict[tuple[str, str], int]] = {name: {} for name in first}
    for row, index in enumerate(indices):
        sample = store.describe(index)
        if differing := sorted(sample.keys() ^ first.keys()):
            what = f"only one of the two has {list_names([repr(name) for name in differing])}"
            raise _unequal(store, (0, index), differing[0], what)
        for name, kind in sample.items():
            if len(kind.shape) != len(first[name].shape):
                what = f"{name!r} has the shapes {first[name].shape} and {kind.shape}"
                raise _unequal(store, (0, index), name, f"{what}, with different numbers of axes")
            shapes[name][row] = kind.shape
            if 0 not in kind.shape or kind.dtype == TEXT:  # an empty list has no dtype of its own
                kinds[name].setdefault((kind.dtype, kind.meaning), index)
    return shapes, {
        name: _FieldSurvey(
            [(*kind, index) for kind, index in kinds[name].items()],
            array.min(axis=0, initial=1 << 62).tolist(),
            array.max(axis=0, initial=0).tolist(),
        )
        for name, array in shapes.items()
    }


def _merge(
    store: SampleStore, name: str, first: ValueType, ranks: Sequence[Mapping[str, _FieldSurvey]]
) -> tuple[ValueType, tuple[int, ...]]:
    """Combine the scans of all ranks; return a field's type and the axes that vary in length."""
    surveys = [rank[name] for rank in ranks]
    kinds = [kind for survey in surveys for kind in survey.kinds]
    dtype, meaning, index = kinds[0] if kinds else (first.dtype, "", 0)
    for other in kinds:
        if other[:2] != (dtype, meaning):
            types = (f"{kind[0]} {kind[1]}".strip() for kind in (kinds[0], other))
            raise _unequal(store, (index, other[2]), name, f"{name!r} is {' and '.join(types)}")
    lowest = np.min([survey.lowest for survey in surveys], axis=0)
    highest = np.max([survey.highest for survey in surveys], axis=0)
    variable = (lowest != highest) | (lowest == 0) | (dtype == TEXT)
    return ValueType(dtype, first.shape), tuple(np.flatnonzero(variable).tolist())


def _unequal(store: SampleStore, indices: tuple[int, int], name: str, what: str) -> DataError:
    return DataError(
        f"{store.locate(indices[0])} and {store.locate(indices[1])} differ: {what}",
        column=name,
        remedy="give all samples, even empty ones, the same fields, dtypes and numbers of axes; "
        f"or omit the field with --read {name}=drop",
    )


def _read(store: SampleStore, columns: Mapping[str, _FieldLayout], start: int, stop: int) -> Arrays:
    arrays = {name: column.allocate(start, stop) for name, column in columns.items()}
    views = {name: iter(array) for name, array in arrays.items() if columns[name].axes}
    for index in range(start, min(stop, len(store))):
        sample = store.load(index, columns)
        for name, column in columns.items():
            value = sample.get(name)
            same = value is not None and value.shape == column.shape_of(index)
            if value is None or not same or (value.size and value.dtype.name != column.dtype.name):
                raise DataError(
                    f"field {name!r} of {store.locate(index)} changed its shape or dtype between "
                    "two reads",
                    column=name,
                    remedy="do not modify the data during the conversion; draw random numbers "
                    "only from the global generators of random, NumPy and PyTorch",
                )
            target = next(views[name]) if column.axes else arrays[name][index - start, ...]
            target[...] = value
    return arrays


def pad_ragged(
    source: Source, fill: float, shapes: Mapping[str, Shape], masked: Collection[str] = ()
) -> Source:
    """Return the source with its ragged fields, except strings, padded to one shape.

    Args:
        shapes: The padded shapes of some fields; default: the longest lengths of all samples.
        masked: Labels to pad with NaN instead if they are floats, so that the loss ignores it.

    Raises:
        DataError: A field cannot hold `fill`, or has a sample that exceeds its shape.
    """
    fields = {n: f for n, f in source.fields.items() if f.ragged and f.encoded != "text"}
    shapes = {name: shapes.get(name, field.shape) for name, field in fields.items()}
    for name, field in fields.items():
        with np.errstate(invalid="ignore"):
            exact = np.array(fill).astype(field.encoded or field.dtype) == fill
        if not exact and np.dtype(field.dtype).kind != "f":
            what = f"field {name!r} ({field.type_name}) cannot hold the padding value {fill:g}"
            raise DataError(what, column=name, option="--pad", remedy="choose another value")
        if not msgspec.structs.replace(field, shape=shapes[name]).admits(field.shape):
            what = f"field {name!r} ({field.type_name}) cannot be padded to {shapes[name]}"
            remedy = (
                "shard the data together; or store images and volumes without --pad, and train "
                "with augment.patch and data.tile"
            )
            raise DataError(what, column=name, option="--like", remedy=remedy)
    masked = [n for n, f in fields.items() if n in masked and f.dtype.startswith("float")]
    fills = dict.fromkeys(fields, fill) | dict.fromkeys(masked, np.nan)

    def pad(name: str, array: Any, start: int) -> Any:
        return array.padded(fills[name], shapes[name]) if name in fields else array

    # JSON has only finite numbers.
    stored = {n: {"pad": value if np.isfinite(value) else str(value)} for n, value in fills.items()}
    padded = source.with_arrays(pad).with_slices(stored)
    padded = padded.with_metadata({name: {"is_padded": True} for name in masked})
    if may_be_mark(fill, fill):  # as the user's own choice, it is no undeclared sentinel
        data = {n: ArrayPlan(kind="number") for n, f in fields.items() if f.role == "feature"}
        padded = replace(padded, plan=(padded.plan or OPEN).with_words(ReadingPlan(arrays=data)))
    return replace(padded, sizes={n: s for n, s in source.sizes.items() if n not in fields})


def with_variable_axes(source: Source, axes: Mapping[str, tuple[int, ...]]) -> Source:
    """Return a source that treats `axes` of some fields as variable-length, even if constant."""
    fields, sizes = source.fields, dict(source.sizes)
    axes = {
        name: wanted
        for name, wanted in axes.items()
        if name in fields
        and set(fields[name].axes) < set(wanted) <= set(range(len(fields[name].shape)))
    }
    for name, wanted in axes.items():
        shapes = np.tile(np.array(fields[name].shape, np.int64), (source.samples, 1))
        if name in sizes:
            shapes[:, list(fields[name].axes)] = sizes[name]
        sizes[name] = shapes[:, list(wanted)]
    changed = _changing(axes, lambda array, wanted: Ragged.from_samples(list(array), wanted))
    return replace(source.with_arrays(changed), sizes=sizes) if axes else source


def _changing(
    settings: Mapping[str, Shape], change: Callable[[Any, Shape], Any]
) -> Callable[[str, Any, int], Any]:
    """Return a function for `Source.with_arrays` that changes only the fields in `settings`."""
    return lambda name, array, start: change(array, settings[name]) if name in settings else array
