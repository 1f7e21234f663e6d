"""Opens a stored dataset or raw files as a `SampleSource` for a trained model."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.assembly.by_name import check_sentinels, describe_value
from mpidl.assembly.evaluate import CheckedReader
from mpidl.base.files import reading
from mpidl.base.messages import MessageText, Option
from mpidl.comm.context import Context, single_rank, together
from mpidl.data.admission import open_signed
from mpidl.data.aligned import align_manifest, align_reader
from mpidl.data.prepare.written_source import describe_grids
from mpidl.data.schema.axes import PAST
from mpidl.data.schema.column_units import check_units, list_units
from mpidl.data.schema.field import Arrays, Field, check_projections, is_cut, refuse_other
from mpidl.data.schema.grid import NO_GRIDS, FieldGrid, StoredGrids
from mpidl.data.schema.grid_comparison import BY_POSITION, TRAINING_DATA
from mpidl.data.schema.manifest import NAME as MANIFEST
from mpidl.data.schema.manifest import load_manifest, new_manifest, require_dense
from mpidl.data.schema.missing import UNLABELED, find_missing, mask_name, replace_missing
from mpidl.data.schema.packing import find_fill
from mpidl.data.schema.plan import OPEN, Role, label_kind, training_options
from mpidl.data.schema.sentinels import find_sentinels
from mpidl.data.sources.questions import suggest_opener
from mpidl.data.sources.selection import order_columns
from mpidl.data.sources.source import Source
from mpidl.data.storage.reader import Reader
from mpidl.data.volumes import (
    LatestSample,
    SampleBox,
    Shapes,
    VolumeReader,
    list_varying,
    read_dense,
    with_shapes,
)
from mpidl.errors import DataError, MpidlError, Reason, with_reason
from mpidl.importers.common.aligning import align_with_model, check_planned_step
from mpidl.importers.common.labels import respell_classes
from mpidl.importers.common.series.windows import Windows, cut_series
from mpidl.importers.opener.file import find_results
from mpidl.importers.planning.recall import open_as_planned
from mpidl.inference.inputs.axes import find_missing_axes, has_ambiguous_target, under_source_names
from mpidl.inference.inputs.columns import list_unread_targets, regroup_columns
from mpidl.inference.inputs.ids import KEY, Columns, encode_names, find_key, make_ids, name_bytes
from mpidl.inference.predict import Predictor
from mpidl.migrations.recovery.axis_order import settle_axis_order
from mpidl.nn.losses.base import squeeze
from mpidl.storage import content_sha256
from mpidl.task import FieldSpec, InputSpec, Task

NAME_IT = MessageText(
    "name the field, or the column of a table, with ",
    Option("--label", "NAME"),
    "; images need folders of their classes, or --masks; or omit --metrics",
)


class RawSamples:
    """Reads a trained model's inputs from raw files, such as CSV, NumPy or images.

    If the model has only one input or one target, its name in the files may differ.

    Args:
        source: The opened files.
        scored: Read the targets too.

    Raises:
        DataError: The files lack a field that the model needs, or its shape differs.
    """

    masked: Sequence[str] = ()

    def __init__(self, source: Source, task: Task, where: str, *, scored: bool = False) -> None:
        self._task = task
        self._spec = spec = task.spec
        fields = (*spec.features, *spec.target.fields)
        source = regroup_columns(source, task)
        self.source = source = order_columns(source, {each.name: each.columns for each in fields})
        self._where = where
        self._latest = LatestSample(source.read)
        first = source.fields
        if spec.tiles:
            first = with_shapes(first, _measure_raw(source, 0))
        self._fields = first
        self.units = {name: field.units for name, field in first.items() if field.units}
        self._names = self._choose_features()  # model's field name -> source's field name
        self._renumbered: NDArray[np.int64] | None = None
        if scored:
            self._names |= self._choose_targets()
            self._names |= {name: name for name in task.extra_fields if name in first}
            self._renumbered = self._renumber()
            task.check(new_manifest("in-place", self._describe(), ()), where)
        grids = (describe_grids(source) or NO_GRIDS).fields
        self.grids = grids | {name: grids[n] for name, n in self._names.items() if n in grids}
        kinds = {name: (field.shape, np.dtype(field.dtype).str) for name, field in first.items()}
        used = [sizes for name, sizes in source.sizes.items() if name in self._names.values()]
        self.varies = any((sizes != sizes[:1]).any() for sizes in used)
        taken = {*self._names.values(), *spec.field_names}
        self._key = "" if source.keys else find_key(kinds, taken)
        self._width = max(map(len, map(name_bytes, source.keys or ())), default=0)

    def _choose_features(self) -> dict[str, str]:
        """Map each input field of the model to a field of the source."""
        spec = self._spec
        names = {field.name: field.name for field in spec.features}
        if len(spec.features) == 1:
            names = {spec.features[0].name: self._find_feature(spec.features[0])}
        for field in spec.features:
            source_name = names[field.name]
            actual = self._fields.get(source_name)
            if actual is not None:
                require_dense({source_name: actual}, self._where)
            if actual is None or actual.shape != field.shape:
                raise self._mismatch_error(field, source_name)
            refuse_other(source_name, actual, field, self._where, "the training data")
        return names

    def _mismatch_error(self, wanted: FieldSpec, source_name: str) -> DataError:
        """Return the error for an input with missing columns or the wrong shape."""
        columns = self._fields[source_name].columns if source_name in self._fields else ()
        lacking = [name for name in wanted.columns if name not in columns]
        if columns and lacking:
            return DataError(
                f"has no column {', '.join(map(repr, lacking))}; the model takes "
                f"{', '.join(wanted.columns)}",
                file=self._where,
                column=lacking[0],
                remedy="add the missing columns, with the names that the training data had",
            )
        shapes = {name: field.shape for name, field in self._fields.items()}
        remedy: str = MessageText(
            "give data of that shape (for images, use --size and --colors); to "
            "exclude a label column from the features, name it with ",
            Option("--label", "NAME"),
        )
        if index := find_missing_axes(shapes.get(source_name, ()), wanted.shape):
            action = f"return {{{wanted.name!r}: array[{index}]}}"
            remedy = f"the first axis counts the samples; to add axes, {suggest_opener(action)}"
        return DataError(
            f"the model takes samples of shape {wanted.shape} in {wanted.name!r}, found {shapes}",
            file=self._where,
            column=wanted.name,
            remedy=remedy,
        )

    def _find_feature(self, wanted: FieldSpec) -> str:
        """Return the source field for the model's only feature, by name or else by shape."""
        fields = self._fields
        if wanted.name in fields and self._known_role(wanted.name) != "other":
            return wanted.name
        labels = {field.name for field in self._spec.target.fields}
        candidates = [
            name for name, item in fields.items() if name not in labels and item.role == "feature"
        ]
        fitting = [name for name in candidates if fields[name].shape == wanted.shape]
        if len(fitting) > 1:
            raise DataError(
                f"the model's input {wanted.name!r} is ambiguous: it could be any of "
                f"{', '.join(map(repr, fitting))}",
                file=self._where,
                column=wanted.name,
                option="--feature",
                remedy=MessageText("name the right one with ", Option("--feature", "NAME")),
            )
        return (fitting or candidates or [wanted.name])[0]

    def _known_role(self, name: str) -> Role | None:
        """Return whether a field was declared a "feature", "label" or "other"; None if not."""
        return self.source.metadata.get(name, {}).get("role")

    def _choose_targets(self) -> dict[str, str]:
        """Map each target to a field in the files: the --label field, or by name, or by role."""
        fields, wanted = self._fields, [field.name for field in self._spec.target.fields]
        named = [name for name in self.source.metadata if self._known_role(name) == "label"]
        named = [name for name in named if name in fields]
        if not named or set(wanted) <= set(named):
            named = wanted
        if not set(named) <= set(fields):
            taken = set(self._names.values())
            named = [name for name in self.source.labels if name not in taken]
        if len(named) != len(wanted):
            raise DataError(
                f"metrics need the target {self._target_names()!r}, found "
                f"{', '.join(map(repr, fields))}",
                file=self._where,
                option="--label",
                remedy=NAME_IT,
            )
        return dict(zip(wanted, named, strict=True))

    def _target_names(self) -> str:
        """Return the names of the training table's label columns, or else of the target fields."""
        return ", ".join((self._spec.plan or OPEN).label_columns) or self._spec.target.names

    def _renumber(self) -> NDArray[np.int64] | None:
        """Return a lookup table from the source's class indices to the model's, if they differ."""
        ours, theirs = self._spec.target.class_names, self.source.class_names
        if theirs and self._spec.target.classes is None:
            raise DataError(
                f"the target must hold numbers, but holds strings such as {theirs[0]!r}",
                file=self._where,
                remedy=NAME_IT,
            )
        if not ours or not theirs or ours == theirs:
            return None
        numbers = {word: number for number, word in enumerate(ours)}
        theirs = tuple(respell_classes(self.source, theirs, ours))
        unknown = [word for word in theirs if word not in numbers]
        if unknown:
            raise DataError(
                f"the class {unknown[0]!r} is unknown to the model, which has "
                f"{', '.join(ours[:20])}",
                file=self._where,
                remedy="correct the labels, or omit --metrics",
            )
        return np.array([numbers[word] for word in theirs], np.int64)

    def _describe(self) -> dict[str, Field]:
        """Return the fields' metadata in the form of a dataset manifest, without class counts."""
        targets = {field.name: field for field in self._spec.target.fields}
        fields = {}
        for name, source_name in self._names.items():
            field, role = self._fields[source_name], "label" if name in targets else "feature"
            if np.dtype(field.dtype).kind not in "iuf":
                what = f"{source_name!r} holds {np.dtype(field.dtype)}, but metrics compare numbers"
                raise DataError(what, file=self._where, column=source_name, remedy=NAME_IT)
            # A regression model treats integer targets as floats.
            real = name in targets and self._spec.target.classes is None
            fields[name] = replace(
                field,
                dtype="float64" if real else field.dtype,
                shape=_target_shape(field.shape, targets[name]) if name in targets else field.shape,
                role=role,
                classes=None,
                class_names=None,
                fill=None,
            )
        return fields

    def __len__(self) -> int:
        return self.source.samples

    def read(self, low: int, high: int) -> Arrays:
        if self._spec.tiles and high - low == 1:
            return self._convert(read_dense(self.source.read, low), low)
        return self._convert(self.source.read(low, high), low)

    def measure(self, sample: int) -> Shapes:
        """Return the shapes of the model's fields in a sample."""
        shapes = _measure_raw(self.source, sample)
        return {name: shapes[source_name] for name, source_name in self._names.items()}

    def read_box(self, sample: int, box: SampleBox) -> Arrays:
        """Return a box of a sample. Importers read whole samples, so the latest one is kept."""
        box = box._replace(axes={self._names[name]: axes for name, axes in box.axes.items()})
        whole = self._latest.get(sample)
        names = filter(None, [*self._names.values(), self._key])
        return self._convert(box.cut({name: whole[name] for name in names}), sample)

    def _convert(self, raw: Arrays, low: int) -> Arrays:
        arrays = {name: np.asarray(raw[source_name]) for name, source_name in self._names.items()}
        for field in self._spec.target.fields:
            if field.name in arrays:
                stored = arrays[field.name]
                arrays[field.name] = self._target(field, stored, low)
                if (is_unlabeled := self._find_unlabeled(field, stored)).any():
                    arrays[UNLABELED] = is_unlabeled
        for field in self._spec.features:
            if field.missing:
                fill = self._fields[self._names[field.name]].fill
                arrays[field.name] = arrays[field.name].copy()
                if field.name in self.masked:
                    arrays[mask_name(field.name)] = find_missing(arrays[field.name], fill)
                replace_missing(arrays[field.name], field.input_fill, fill)
            self._check_feature(field, arrays[field.name], low)
        if self._key:
            arrays[self._key] = np.asarray(raw[self._key])
        return arrays

    def ids(self, low: int, arrays: Arrays) -> Columns:
        source = self.source
        rows = np.arange(low, low + len(next(iter(arrays.values()))))
        numbers = rows if source.numbers is None else source.numbers[rows]
        columns = make_ids(numbers, arrays, self._key)
        if source.keys:
            columns[KEY] = encode_names([source.keys[number] for number in numbers], self._width)
        return columns

    def _target(self, field: FieldSpec, array: NDArray[Any], low: int) -> NDArray[Any]:
        """Validate a target and convert it to the model's shape and class indices."""
        array = array.reshape(len(array), *_target_shape(array.shape[1:], field))
        classes = self._spec.target.classes
        if classes is None:
            fill = self._fields[self._names[field.name]].fill
            if fill is not None:
                array = array.astype(np.promote_types(array.dtype, np.float32))
                replace_missing(array, (np.nan,), fill)
            self._check_real(field, array, low)
            return array
        known = classes if self._renumbered is None else len(self._renumbered)
        bad = (array < 0) | (array >= known)
        ignored = getattr(self._task.options, "ignore", -1)
        if ignored >= 0:
            bad &= array != ignored
        bad[self._find_unlabeled(field, array)] = False
        self._refuse(bad, field, array, low, f"must lie in [0, {known})")
        return array if self._renumbered is None else self._renumbered[array.astype(np.int64)]

    def _find_unlabeled(self, field: FieldSpec, array: NDArray[Any]) -> NDArray[np.bool_]:
        """Return which samples have no target at all, unless the metrics must mask these."""
        spec, rows = self._spec, array.reshape(len(array), -1)
        is_coded = self.source.class_names or (self.source.plan or OPEN).columns
        if len(spec.target.fields) > 1 or field.present < 1 or any(map(is_cut, spec.features)):
            return np.zeros(len(rows), bool)
        is_missing = rows == -1 if spec.target.classes and is_coded else np.isnan(rows)
        return np.asarray(is_missing.all(axis=1))

    def _check_real(self, field: FieldSpec, array: NDArray[Any], low: int) -> None:
        """Reject infinite targets and sentinels, and multilabel targets other than 0 and 1."""
        if self._spec.task == "multilabel":
            bad = (array != 0) & (array != 1) & ~np.isnan(array)
            self._refuse(bad, field, array, low, "must be 0 or 1")
        bad = np.isinf(array) if self._task.leaves_out else ~np.isfinite(array)
        self._refuse(bad, field, array, low, "must be finite")
        self._refuse_sentinels(field, array, low)

    def _check_feature(self, field: FieldSpec, array: NDArray[Any], low: int) -> None:
        """Reject tokens outside the vocabulary, non-finite values, fill values and sentinels."""
        if self._task.gives_tokens:
            tokens = self._spec.target.classes or 0
            bad = (array < 0) | (array >= tokens)
            self._refuse(bad, field, array, low, f"must lie in [0, {tokens})")
            return
        if array.dtype.kind == "f":
            reason = ", since this input had no gaps in training" if field.complete else ""
            self._refuse(~np.isfinite(array), field, array, low, f"must be finite{reason}")
        if (fill := self._fields[self._names[field.name]].fill) is not None:
            rule = "must not be the fill value, which marks missing data"
            self._refuse(find_fill(array, fill), field, array, low, rule)
        self._refuse_sentinels(field, array, low)

    def _refuse_sentinels(self, field: FieldSpec, array: NDArray[Any], low: int) -> None:
        if (bad := find_sentinels(array, field.sentinel_limits or None)) is not None:
            row = int(bad.reshape(len(bad), -1).any(axis=1).argmax())
            check_sentinels(field, array[row:], self.source.number(low + row), self._where)

    def _refuse(
        self, bad: NDArray[np.bool_], field: FieldSpec, array: NDArray[Any], low: int, rule: str
    ) -> None:
        if bad.any():
            row, value = describe_value(field, array, bad)
            if in_table := self.source._find_bad_cell(self._names[field.name], low + row):
                raise with_reason(Reason.BAD_SAMPLE, in_table)
            error = DataError(
                f"sample {self.source.number(low + row)} has {value}, but values {rule}",
                file=self._where,
                column=field.name,
                remedy="correct the file, or leave this sample out",
            )
            raise with_reason(Reason.BAD_SAMPLE, error)

    def close(self) -> None:
        """Do nothing: the importers close their own files."""


def _target_shape(shape: tuple[int, ...], wanted: FieldSpec) -> tuple[int, ...]:
    """Return `shape`, or the model's target shape if they differ only in axes of length 1."""
    return wanted.shape if squeeze(shape) == squeeze(wanted.shape) else shape


def _measure_raw(source: Source, sample: int) -> Shapes:
    shapes = {}
    for name, field in source.fields.items():
        if name in source.sizes and sample < source.samples:
            field = field.with_sizes(field.axes, source.sizes[name][sample : sample + 1])
        shapes[name] = field.shape
    return shapes


def follow_samples(
    predictor: Predictor,
    paths: Sequence[Path],
    context: Context,
    options: Mapping[str, Any] | None = None,
) -> None:
    """Adapt a model to the grid size of the samples in `paths`. Collective.

    Args:
        predictor: The model. A model-parallel predictor is left unchanged.
        paths: A dataset, or raw files.
        options: Options of `open_source`, for raw files.

    Raises:
        ShapeError: The samples have a size that the model cannot adapt to.
    """
    if type(predictor) is not Predictor:
        return
    has_ids = predictor.inputs.ids and not predictor.task.gives_tokens
    if len(predictor.task.input_shape) < 2 and not (predictor.spec.apart or has_ids):
        return
    look = f"looking at {', '.join(map(str, paths))}"
    shapes = context.on_root(lambda: _shapes(paths, predictor.spec, options or {}), look, Shapes)
    with context.fail_together(look):
        predictor.follow(shapes)


def _shapes(paths: Sequence[Path], spec: InputSpec, options: Mapping[str, Any]) -> Shapes:
    """Return the shape of each field. Errors are ignored here and reported by the later read."""
    with suppress(MpidlError, OSError):
        if is_dataset(paths):
            fields = align_manifest(load_manifest(paths[0]), expected_grids(spec, options)).fields
            if not (spec.tiles and list_varying(fields)):
                return {name: field.shape for name, field in fields.items()}
            with Reader(paths[0]) as reader:
                return VolumeReader(reader).measure(0)
        return _measure_raw(open_as_trained(paths, spec, options), 0)
    return {}


def expected_grids(spec: InputSpec, options: Mapping[str, Any] | None) -> StoredGrids | None:
    """Return the grids with which a model's data are aligned; None for --by-position."""
    if options and options.get("by_position"):
        return None
    return spec.grids or None


class SampleSource(Protocol):
    """Random access to the samples for a prediction."""

    masked: Sequence[str]  # see `CheckedReader`
    grids: dict[str, FieldGrid]  # by field, aligned with the model

    @property
    def units(self) -> Mapping[str, str]:
        """Return the units of the fields that have units."""

    def __len__(self) -> int: ...

    def read(self, low: int, high: int) -> Arrays:
        """Return samples [low, high) by field, with tokens and labels checked for range."""

    def ids(self, low: int, arrays: Arrays) -> Columns:
        """Return the index and key columns for `arrays`, which start at sample `low`."""

    def close(self) -> None:
        """Close all files."""


class StoredSamples(CheckedReader):
    """A `SampleSource` over a stored dataset. The constructor is collective.

    Args:
        names: The fields to read.
        context: The ranks, which verify the files in parallel.
        expected: The result of `expected_grids`.
    """

    def __init__(
        self,
        folder: Path,
        names: Sequence[str],
        task: Task,
        context: Context,
        expected: StoredGrids | None = None,
    ) -> None:
        reader = open_signed(folder, context, driver="posix")
        with context.fail_together(f"opening {folder}"):
            reader = align_reader(reader, expected, TRAINING_DATA, BY_POSITION)
        self.grids = (reader.manifest.grids or NO_GRIDS).fields
        fields = reader.manifest.fields
        missing = task.missing_in(fields)
        if not any(field.name in names for field in task.spec.target.fields):
            # Only a held-out set gets all means, as in the validation of its run.
            missing |= {f.name: f.input_fill for f in task.spec.features if f.missing}
        super().__init__(reader, missing)
        self._used = [f for f in (*task.spec.features, *task.spec.target.fields) if f.name in names]
        self._where = str(folder)
        self.units: Mapping[str, str] = {
            name: field.units for name, field in fields.items() if field.units
        }
        kinds = {name: (field.shape, field.dtype) for name, field in fields.items()}
        self._key = find_key(kinds, names)
        self._reader.select([*names, self._key])
        if task.spec.tiles:
            with context.fail_together(f"reading {folder}"):
                self._reader = self._volumes = VolumeReader(reader)
        self.varies = self._reader._varies
        columns = (self._reader.manifest.plan or OPEN).columns.values()
        form = next((column.form for column in columns if column.kind == "id"), None) or ""
        self._digits = form.count("0") if self._key == "id" else 0

    def _check(self, arrays: Arrays, low: int, high: int) -> Arrays:
        arrays = super()._check(arrays, low, high)
        for field in self._used:
            check_sentinels(field, arrays[field.name], low, self._where)
        return arrays

    def ids(self, low: int, arrays: Arrays) -> Columns:
        count = len(next(iter(arrays.values())))
        columns = make_ids(np.arange(low, low + count), arrays, self._key)
        if self._digits:  # the table had ids such as 00007
            columns[KEY] = np.char.zfill(columns[KEY].astype(f"S{self._digits}"), self._digits)
        return columns

    def measure(self, sample: int) -> Shapes:
        """Return the shapes of the fields in a sample, for a task with tiles."""
        return self._volumes.measure(sample)

    def read_box(self, sample: int, box: SampleBox) -> Arrays:
        """Return a box of a sample, for a task with tiles."""
        return self._check(self._volumes.read_box(sample, box, self._threads), sample, sample + 1)

    def read_ids(self, rows: range) -> Columns:
        """Read samples, and return only their index and key columns."""
        return self.ids(rows.start, self.read(rows.start, rows.stop))

    def close(self) -> None:
        self._reader.close()


def open_keys(folder: Path, task: Task, context: Context) -> StoredSamples | None:
    """Open only the id field of a stored dataset, if it has one. Collective."""

    def has_key() -> bool:
        fields = {name: f for name, f in load_manifest(folder).fields.items() if not f.ragged}
        return bool(find_key({name: (f.shape, f.dtype) for name, f in fields.items()}, ()))

    is_keyed = context.on_root(has_key, f"opening {folder}", bool)
    return StoredSamples(folder, [], task, context) if is_keyed else None


def open_samples(
    paths: Sequence[Path],
    task: Task,
    context: Context | None,
    *,
    scored: bool = False,
    options: Mapping[str, Any] | None = None,
    aligns: bool = True,
) -> SampleSource:
    """Open a dataset or raw files and check them against the model's inputs. Collective.

    Args:
        paths: A folder with a manifest, or raw files.
        scored: The targets are needed too, for metrics.
        options: Options of `open_source`, for raw files.
        aligns: If false, reject raw files whose coordinates have another order.

    Raises:
        DataError: The samples do not match the model, or cannot be read.
    """
    where, spec = ", ".join(map(str, paths)), task.spec
    samples: SampleSource
    names: list[str] = []
    with together(context, f"opening {where}"):
        if is_dataset(paths):
            manifest = align_manifest(load_manifest(paths[0]), expected_grids(spec, options))
            if spec.tiles:  # the shapes of ragged fields are checked sample by sample
                shapes = {f.name: f.shape for f in (*spec.features, *spec.target.fields)}
                manifest = replace(manifest, fields=with_shapes(manifest.fields, shapes))
            task.check(manifest, where, needs_label=scored)
            check_units(list_units(manifest.plan), list_units(spec.plan), where, TRAINING_DATA)
            if not (options or {}).get("by_position"):
                check_planned_step(manifest.plan, spec.plan, where)
                check_projections(manifest.fields, _name_features(spec), where, TRAINING_DATA)
            names = [field.name for field in spec.features]
            if scored:
                names = [*spec.field_names, *task.extra_fields]
    if names:
        context = context or single_rank()
        samples = StoredSamples(paths[0], names, task, context, expected_grids(spec, options))
    else:
        given = {**(options or {}), "context": context}
        source = open_as_trained(paths, spec, given, scored=scored, aligns=aligns)
    with together(context, f"opening {where}"):
        if not names:
            samples = RawSamples(source, task, where, scored=scored)
        if not len(samples):
            raise DataError("has no samples", file=where, remedy="give other data")
    return samples


def open_as_trained(
    paths: Sequence[Path],
    spec: InputSpec,
    options: Mapping[str, Any],
    *,
    scored: bool = False,
    aligns: bool = True,
) -> Source:
    """Open raw files with the same reader options as the model's training data.

    Collective if `options` contain a context.

    Args:
        options: Arguments of `open_source` from the user, which take precedence.
        scored: Whether the targets are needed too.

    Raises:
        DataError: The files cannot be read.
    """
    where = ", ".join(map(str, paths))
    given = as_trained(spec, options)
    if scored and (spec.plan or OPEN).label_columns:
        given["unlabeled"] = True  # such rows are predicted, but not scored
        given["missing"] |= spec.task == "multilabel"  # `RawSamples` still checks the inputs
    if (
        scored
        and not given.get("label")
        and any(PAST in known for known in given["known"].values())
    ):
        given["label"] = [field.name for field in spec.target.fields]
    if spec.grids and spec.grids.aligned_axes is not None:
        given["aligned_axes"] = spec.grids.aligned_axes
    source = open_as_planned(paths, given, options, has_labels=scored)
    if scored and not given.get("label") and (names := list_unread_targets(source, spec)):
        given["label"] = names
        source = open_as_planned(paths, given, options, has_labels=scored)
    if not spec.grids:
        source = settle_axis_order(source, spec, paths, given, options, has_labels=scored)
    with together(given.get("context"), f"opening {where}"):
        windows = Windows.known(given["known"].values(), spec.plan)
        if windows:
            source = cut_series(source, windows, where, targets=scored)
        if options.get("by_position"):
            return source
        check_projections(source.fields, _name_features(spec), where, TRAINING_DATA)
        grids = spec.grids and under_source_names(spec, spec.grids, source)
        aligns = aligns and not has_ambiguous_target(spec)
        classes = spec.target.classes if spec.task == "classification" else 0
        return align_with_model(
            source, grids or None, spec.plan, where, aligns=aligns, classes=classes
        )


def _name_features(spec: InputSpec) -> dict[str, FieldSpec]:
    return {field.name: field for field in spec.features}


def as_trained(spec: InputSpec, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the reader options of a model's training data, overridden by `options`."""
    target = spec.target
    features, labels = (
        {field.name: field for field in fields} for fields in (spec.features, target.fields)
    )
    kind = label_kind(target.classes, target.class_names)
    return training_options(features, labels, kind, spec.plan, options)


def is_dataset(paths: Sequence[Path]) -> bool:
    """Return whether `paths` is a single stored dataset, as opposed to raw files."""
    return len(paths) == 1 and (paths[0] / MANIFEST).is_file()


def identify_samples(paths: Sequence[Path], options: Mapping[str, Any]) -> str:
    """Return a fingerprint of the data, so that a prediction resumes only on the same data.

    For a dataset it covers the manifest, which holds the shard digests. For raw files it covers
    their names, sizes and modification times. The reading `options` and --open are included.

    Raises:
        DataError: A file cannot be accessed.
    """
    digest = hashlib.sha256()
    for path in (*paths, *options.get("label_files", ())):
        if (results := find_results(path)) and (plan := results.plan):
            function = plan.name.rpartition(":")[2]
            digest.update(ascii((plan.sha256, function, sorted(plan.arguments.items()))).encode())
        with reading(path):
            if is_dataset([path]):
                digest.update(content_sha256(path / MANIFEST).encode())
                continue
            # links to nowhere hold no samples
            files = filter(Path.exists, sorted(path.rglob("*"))) if path.is_dir() else [path]
            for file in files:
                status = file.stat()
                stamp = f"{file.absolute()}\0{status.st_size}\0{status.st_mtime_ns}\0"
                digest.update(stamp.encode(errors="surrogateescape"))
    digest.update(repr(sorted((name, str(value)) for name, value in options.items())).encode())
    return digest.hexdigest()
