"""Turns a rank's in-memory samples into a `Source`. Iterators are first spooled to disk."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.api.inputs.arrays import (
    FEATURES,
    Features,
    is_frame,
    read_features,
    to_numeric_array,
    with_channels_last,
)
from mpidl.api.inputs.labeled import (
    LabeledSamples,
    fails_as_dict,
    is_xarray_dataset,
)
from mpidl.api.inputs.labels import (
    LABEL,
    TYPE,
    Coding,
    LabelSummary,
    agree,
    list_label_names,
    read_labels,
)
from mpidl.comm.context import Context
from mpidl.comm.objects import largest
from mpidl.data.custom.collation import is_pair
from mpidl.data.custom.dataset import CustomDataset, is_map_style
from mpidl.data.custom.names import name_object
from mpidl.data.schema.categories import ANY_CASE, CASE, EXACT_CASE
from mpidl.data.schema.field import GIVEN_AS, Arrays, FieldMetadata, Reference
from mpidl.data.schema.plan import OPEN, PRECISION, ArrayPlan, ColumnPlan, ReadingPlan
from mpidl.data.sources.source import Roles, Source
from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from mpidl.storage import temporary_file

ARRAYS = (np.ndarray, list, tuple, Mapping)
Known = Mapping[str, Reference]
ADD = 'add missing="mean" to impute missing values with the mean, or remove such samples'


class Pair(NamedTuple):
    """The `x` and `y` of one rank; either may be None."""

    x: Any
    y: Any


@dataclass(frozen=True)
class SampleOptions:
    """Options for encoding samples.

    Attributes:
        task: The task to train, or "" to infer it.
        missing: Impute missing values with the mean of their column.
        known: For DataFrames, the columns of the model or of the training data.
        coding: The label encoding, if it is already fixed.
        tokens: Integers in x are token IDs.
        integers: Integer arrays in x keep their dtype.
        reading: Further arguments of `open_source`, for a raw file.
        uses_axes: Read an `xarray.Dataset` by its axes, even if it could be read as a dict.
        marks_columns: Record in the label's field if y has the shape (n, 1), for a custom loss.
        needs_labels: False if a custom loss can take the inputs as its targets.
        label_names: The columns of the training labels, if they are already fixed.
        reader: Replaces `read_samples`.
    """

    task: str = ""
    missing: bool = False
    known: Known | None = None
    coding: Coding | None = None
    tokens: bool = False
    integers: bool = False
    reading: Mapping[str, Any] | None = None
    uses_axes: bool = True
    reader: Callable[[Pair, SampleOptions, Context], tuple[Source, Coding]] | None = None
    marks_columns: bool = False
    needs_labels: bool = True
    label_names: tuple[str, ...] | None = None


def has_only_case_rules(reading: Mapping[str, Any]) -> bool:
    """Return whether reading options say only NAME=anycase or NAME=exactcase, as arrays allow."""
    columns = reading["plan"].columns.items()
    forms = {name: column.form for name, column in columns if column.form in (ANY_CASE, EXACT_CASE)}
    plan = ReadingPlan(
        {name: ColumnPlan(form=form) for name, form in forms.items()},
        {name: ArrayPlan(form=form) for name, form in forms.items()},
    )
    return bool(forms) and reading == {"plan": plan}


def is_streamed(x: Any) -> bool:
    """Return whether `x` yields samples one at a time, like an iterator or a PyTorch Dataset."""
    if x is None or isinstance(x, (str, Path, *ARRAYS)) or is_frame(x) or hasattr(x, "__array__"):
        return False
    if hasattr(x, "batch_size") and hasattr(x, "dataset"):
        raise DataError(
            "expected samples, but got a data loader, which yields batches",
            where="x",
            remedy="give its samples, x=loader.dataset, and batch_size",
        )
    return hasattr(x, "__next__") or hasattr(x, "__iter__") or hasattr(x, "__getitem__")


def take_column(pair: Pair) -> Pair:
    """Split off the label columns if `y` names columns of a DataFrame, as in fit(df, "species")."""
    x, y = pair
    is_name = isinstance(y, str | int)
    names: Any = [y] if is_name else y
    if not is_frame(x) or not (is_name or (type(y) is list and all(type(n) is str for n in y))):
        return pair
    if not is_name and len(x) == len(names) and not set(names) <= set(x.columns):
        return pair  # a label for each sample
    for name in names:
        if name not in x.columns:
            known = ", ".join(map(str, x.columns[:20]))
            raise DataError(
                f"the DataFrame has no column {name!r}; its columns are {known}",
                where="x",
                column=str(name),
                remedy="name one of these as y, or give y itself as an array of labels",
            )
    rest = x[[name for name in x.columns if name not in names]]
    return Pair(rest, x[names[0] if len(names) == 1 else names])


def write_down(
    samples: Any, seed: int = 0, *, split: str = "train", legacy_seeds: bool = False
) -> Pair:
    """Write the samples of an iterator or dataset to a temporary file; return them as (x, y).

    The reads of a dataset are seeded, so that every rank and every call stores the same samples.

    Raises:
        DataError: The samples have different shapes.
    """
    iterator: Iterator[Any]
    if is_map_style(samples):
        dataset = CustomDataset(samples, name_object(samples), f"data.{split}")
        dataset.legacy_seeds = legacy_seeds
        iterator = (dataset.read([index], seed=seed)[0] for index in range(len(dataset)))
    else:
        iterator = iter(samples)
    first = next(iterator, None)
    if first is None:
        return Pair(None, None)
    all_samples = chain([first], iterator)
    if not is_pair(first):
        to_numeric_array(first, "x")  # rejects scalars
        return Pair(_spool(all_samples), None)
    labels = []

    def inputs() -> Iterator[Any]:
        for features, label in all_samples:
            labels.append(_label(label))
            yield features

    x = _spool(inputs())
    if getattr(first[1], "shape", None) == (1,) and all(map(np.isscalar, labels)):
        return Pair(x, [[label] for label in labels])
    return Pair(x, labels)


def encode_samples(
    wish: SampleOptions, coding: Coding, samples: list[Any], indices: list[int]
) -> Arrays:
    """Convert samples of a dataset object to arrays, encoded like its stored copy."""
    has_labels = is_pair(samples[0])
    x = [_sample(sample[0] if has_labels else sample) for sample in samples]
    stored = Roles(missing=wish.missing)
    features = with_channels_last(read_features(x, tokens=wish.tokens, stored=stored))
    arrays = {"feature": features.arrays[FEATURES]}
    if has_labels:
        labels = read_labels([_label(sample[1]) for sample in samples])
        arrays["label"] = _encode_labels(labels, features, coding)
    return arrays


def _encode_labels(labels: NDArray[Any], features: Features, coding: Coding) -> NDArray[Any]:
    is_moved = features.moved and labels.ndim == 4
    return coding.encode(np.moveaxis(labels, 1, -1) if is_moved else labels)


def _label(label: Any) -> Any:
    return label.item() if hasattr(label, "item") and np.size(label) == 1 else label


def _sample(value: Any) -> NDArray[Any]:
    """Convert one sample, which may be a scalar, to an array."""
    return np.asarray(value) if np.isscalar(value) else to_numeric_array(value, "x")


def _spool(samples: Iterator[Any]) -> NDArray[Any]:
    """Write samples to an anonymous file, since they may not fit in memory, and map that file."""
    first = _sample(next(samples))
    file, count = temporary_file(), 0

    def written() -> NDArray[Any]:
        file.flush()
        return np.memmap(file, first.dtype, "r", shape=(count, *first.shape))

    for array in chain([first], map(_sample, samples)):
        if array.shape != first.shape:
            raise DataError(
                f"sample {count} has shape {array.shape}, but earlier ones have {first.shape}",
                where="x",
                remedy="give samples of one shape",
            )
        with np.errstate(invalid="ignore"):
            stored = array.astype(first.dtype, copy=False)
        is_cast = first.dtype.kind in "biu" and array.dtype != first.dtype
        if is_cast and array.dtype.kind in "biuf" and not np.array_equal(stored, array):
            # The first sample happened to hold only integers: start again with a wider dtype.
            wider = np.promote_types(first.dtype, array.dtype)
            return _spool(chain((row.astype(wider) for row in written()), [array], samples))
        file.write(stored.tobytes())
        count += 1
    return written()


def read_samples(pair: Pair, wish: SampleOptions, context: Context) -> tuple[Source, Coding]:
    """Return this rank's samples and the label encoding that all ranks agree on. Collective.

    Args:
        pair: This rank's x and y, which are None if it has no samples.

    Raises:
        DataError: The samples or labels are invalid.
    """
    features, labels, is_column = Features({}), None, False
    if isinstance(pair.x, str | Path):
        with context.fail_together(f"opening {pair.x}"):
            return _open_file(Path(pair.x), pair.y, wish)
    plan: ReadingPlan = (wish.reading or {}).get("plan", OPEN)
    with context.fail_together("reading x and y"):
        if labeled := _find_labeled(pair, wish):
            labels = labeled.labels
            check_complete(features, labels, missing=wish.missing)
        elif pair.x is not None:
            as_tokens = wish.tokens or wish.integers
            given = [*map(str, pair.x.columns)] if is_frame(pair.x) else []
            columns = {n: c for n, c in plan.columns.items() if n != "y" or n in given}
            stored = Roles(missing=wish.missing, plan=ReadingPlan(columns))
            features = read_features(pair.x, wish.known, tokens=as_tokens, stored=stored)
            features = with_channels_last(features)
            labels = None if pair.y is None else read_labels(pair.y, wish.label_names or ())
            _check_lengths(features, labels)
            check_complete(features, labels, missing=wish.missing)
            if wish.marks_columns and labels is not None:
                is_column = to_numeric_array(pair.y, "y").ndim > labels.ndim
        seen = LabelSummary(0) if labels is None else LabelSummary.of(labels)
    if wish.marks_columns:  # a rank may have no samples
        is_column = any(context.allgather_object(is_column, bool))
    coding = wish.coding or agree(seen, wish.task, context, plan.case_rule("y"))
    features = _with_common_precision(features, context)
    tokens = _count_tokens(features, context) if wish.tokens else 0
    with context.fail_together("reading y"):
        if labeled:
            source = labeled.open(coding)
            if labels is None:
                return source, _find_coding(source)
            return source.with_metadata({LABEL: _describe_label(coding)}), coding
        arrays = dict(features.arrays)
        if labels is not None:
            arrays[LABEL] = _encode_labels(labels, features, coding)
        source = _with_units(_source(arrays, features, coding, wish), pair)
        names = list_label_names(pair.y) if wish.label_names is None else wish.label_names
        are_columns = LABEL in arrays and (arrays[LABEL].shape[1:] or (1,)) == (len(names),)
        if are_columns and (coding.real or len(names) > 1):
            source = source.with_metadata({LABEL: {"columns": names}})
        if is_column and LABEL in arrays:
            reference = {**(_describe_label(coding).get("reference") or {}), GIVEN_AS: "column"}
            source = source.with_metadata({LABEL: {"reference": reference}})
        if tokens:
            source = source.with_metadata({name: {"classes": tokens} for name in features.arrays})
        return source, coding


def _with_units(source: Source, pair: Pair) -> Source:
    """Return the source with the units of the arguments that are DataArrays."""
    given = {**(pair.x if isinstance(pair.x, Mapping) else {FEATURES: pair.x}), LABEL: pair.y}
    units = {name: getattr(x, "attrs", {}).get("units") for name, x in given.items()}
    return source.with_metadata(
        {name: {"units": str(units[name])} for name in source.metadata if units.get(name)}
    )


def _with_common_precision(features: Features, context: Context) -> Features:
    """Return the columns of a DataFrame in float64 if those of any rank need it. Collective."""
    tables = {name: features.arrays[name] for name in features.columns}
    is_double = any(table.dtype == np.float64 for table in tables.values())
    if not any(context.allgather_object(is_double, bool)):
        return features
    tables = {name: table.astype(np.float64, copy=False) for name, table in tables.items()}
    return replace(features, arrays=features.arrays | tables)


def _find_labeled(pair: Pair, wish: SampleOptions) -> LabeledSamples | None:
    """Return the samples of an `xarray.Dataset`, unless it is read as a plain dict."""
    if wish.tokens or not is_xarray_dataset(pair.x):
        return None
    if wish.uses_axes or wish.reading or fails_as_dict(*pair):
        options = {"missing": wish.missing, "real_labels": wish.task == "regression"}
        return LabeledSamples(*pair, {**options, **(wish.reading or {})})
    return None


def _open_file(path: Path, label: Any, wish: SampleOptions) -> tuple[Source, Coding]:
    """Open a raw file as `mpidl shard` does."""
    if label is not None:
        names = list(label) if np.iterable(label) and not isinstance(label, str) else [label]
        if not all(isinstance(name, str) for name in names):
            what = f"y must name the label if x is a file, but it is a {type(label).__name__}"
            raise DataError(what, file=path, remedy='pass y="COLUMN", or pass x as an array too')
        label = list(map(str, names))
    real = wish.task == "regression"
    options: Any = {"missing": wish.missing, "known": wish.known or {}, **(wish.reading or {})}
    read = partial(open_source, [path], label, **options)
    source = read(real_labels=real)
    column = source.labels.get(LABEL) if source.plan and source.plan.columns else None
    if wish.task == "classification" and column and column.dtype == "float64":
        plan = ReadingPlan(labels="class")  # integers were taken for measurements
        source = read(plan=plan.with_words(options.get("plan", plan)))
    return source, _find_coding(source)


def _find_coding(source: Source) -> Coding:
    kinds = [np.dtype(label.dtype).kind for label in source.labels.values()]
    return Coding(real="f" in kinds)


def _describe_label(coding: Coding) -> FieldMetadata:
    reference: Reference = {TYPE: coding.kind} if coding.classes else {}
    if coding.form:
        reference = {**reference, CASE: coding.form}
    return {"role": "label", "class_names": coding.names, "reference": reference}


def check_complete(
    features: Features, labels: NDArray[Any] | None, *, missing: bool, remedy: str = ADD
) -> None:
    """Raise `DataError` for the first infinity or disallowed missing value.

    Args:
        missing: Whether missing values are allowed.
        remedy: The remedy to suggest for a missing feature value.
    """
    for name, array in features.arrays.items():
        bad = _find(np.isinf if missing else lambda a: ~np.isfinite(a), array)
        if bad is not None:
            columns = features.columns.get(name, ())
            column = f" in column {columns[bad[1]]!r}" if columns else ""
            lacks = np.isnan(array[bad])
            raise DataError(
                f"sample {bad[0]} has {'no value' if lacks else 'an infinity'}{column}",
                where="x" if name == FEATURES else f"x[{name!r}]",
                column=columns[bad[1]] if columns else "",
                remedy=remedy if lacks else "repair that value, or leave the sample out",
            )
    bad = None if labels is None else _find(np.isinf if missing else np.isnan, labels)
    if bad is not None:
        raise DataError(
            f"sample {bad[0]} has no label",
            where="y",
            remedy='remove such samples; for multi-target regression, missing="mean" masks missing '
            "targets instead",
        )


def _find(is_bad: Callable[[NDArray[Any]], Any], array: NDArray[Any]) -> tuple[int, ...] | None:
    """Return the index of the first value for which `is_bad` holds, or None."""
    # A finite sum rules out NaN and infinity without allocating a mask.
    if array.dtype.kind != "f" or np.isfinite(array.sum(dtype=np.float64)):
        return None
    bad = np.asarray(is_bad(array))
    return tuple(map(int, np.argwhere(bad)[0])) if bad.any() else None


def _check_lengths(features: Features, labels: NDArray[Any] | None) -> None:
    count = len(next(iter(features.arrays.values())))
    if labels is not None and len(labels) != count:
        raise DataError(
            f"x has {count:,} samples, y has {len(labels):,}",
            where="x, y",
            remedy="give a label for each sample",
        )


def _count_tokens(features: Features, context: Context) -> int:
    """Return the vocabulary size over all ranks, or 0 if there are no integer arrays."""
    integer_arrays = [array for array in features.arrays.values() if array.dtype.kind in "iu"]
    return int(
        largest(context.comm, max((int(ids.max(initial=0)) for ids in integer_arrays), default=-1))
        + 1
    )


def _source(
    arrays: dict[str, NDArray[Any]], features: Features, coding: Coding, wish: SampleOptions
) -> Source:
    count = len(next(iter(arrays.values()))) if arrays else 0
    known: dict[str, FieldMetadata] = {
        name: {"role": "feature", "columns": features.columns.get(name, ())} for name in arrays
    }
    specified = (wish.reading or {}).get("plan", OPEN).columns
    rules = {f"{CASE} of {name}": c.form for name, c in specified.items() if name != "y"}
    if any(arrays[name].dtype == np.float64 for name in features.columns):
        rules[PRECISION] = "float64"
    if rules:
        known |= {name: {**known[name], "reference": rules} for name in features.columns}
    if LABEL in arrays:
        known[LABEL] = _describe_label(coding)
    return Source(
        count,
        lambda start, stop: {name: array[start:stop] for name, array in arrays.items()},
        known,
        notes=features.notes,
        missing=wish.missing,
    )
