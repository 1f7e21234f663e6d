"""Matches the fields of raw files to a trained model's inputs and targets, and validates them."""

from __future__ import annotations

from typing import Any

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from mpidl.data.schema.field import Arrays, Field, refuse_other
from mpidl.data.schema.manifest import new_manifest
from mpidl.data.schema.missing import replace_missing
from mpidl.data.schema.packing import find_fill
from mpidl.data.schema.plan import OPEN, Role
from mpidl.data.sources.selection import order_columns
from mpidl.data.sources.source import Source
from mpidl.errors import DataError
from mpidl.inference.inputs.ids import KEY, Columns, encode_names, find_key, make_ids, name_bytes
from mpidl.messages import MessageText, Option
from mpidl.task import FieldSpec, Task

NAME_IT = MessageText(
    "name the field, or the column of a table, with ",
    Option("--label", "NAME"),
    "; images need folders of their classes, or --masks; or omit --metrics",
)


class RawSamples:
    """A `SampleSource` over raw files. A single feature or target may have any name.

    Args:
        source: The opened files.
        scored: Read the targets too.

    Raises:
        DataError: The files lack a field that the model needs, or its shape differs.
    """

    def __init__(self, source: Source, task: Task, where: str, *, scored: bool = False) -> None:
        self._task = task
        self._spec = spec = task.spec
        fields = (*spec.features, *spec.target.fields)
        source = order_columns(source, {field.name: field.columns for field in fields})
        self._source = source
        self._where = where
        self._fields = first = source.fields
        self.units = {name: field.units for name, field in first.items() if field.units}
        self._names = self._choose_features()  # model's field name -> source's field name
        self._renumbered: NDArray[np.int64] | None = None
        if scored:
            self._names |= self._choose_targets()
            self._names |= {name: name for name in task.extra_fields if name in first}
            self._renumbered = self._renumber()
            task.check(new_manifest("in-place", self._describe(), ()), where)
        kinds = {name: (field.shape, np.dtype(field.dtype).str) for name, field in first.items()}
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
            if actual is None or actual.shape != field.shape:
                raise self._misfit(field, source_name)
            refuse_other(source_name, actual, field, self._where, "the training data")
        return names

    def _misfit(self, wanted: FieldSpec, source_name: str) -> DataError:
        """Return the error for an input with missing columns or the wrong shape."""
        columns = self._fields[source_name].columns if source_name in self._fields else ()
        lacking = [name for name in wanted.columns if name not in columns]
        if columns and lacking:
            return DataError(
                f"has no column {', '.join(map(repr, lacking))}; the model takes "
                f"{', '.join(wanted.columns)}",
                file=self._where,
                column=lacking[0],
                remedy="add what is missing, with the names that the training data had",
            )
        shapes = {name: field.shape for name, field in self._fields.items()}
        return DataError(
            f"the model takes samples of shape {wanted.shape} in {wanted.name!r}, found {shapes}",
            file=self._where,
            column=wanted.name,
            remedy=MessageText(
                "give data of that shape (for images, use --size and --colors); to "
                "exclude a label column from the features, name it with ",
                Option("--label", "NAME"),
            ),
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
                f"the model takes {wanted.name!r}, which could be any of "
                f"{', '.join(map(repr, fitting))}",
                file=self._where,
                column=wanted.name,
                option="--feature",
                remedy=MessageText("name the right one with ", Option("--feature", "NAME")),
            )
        return (fitting or candidates or [wanted.name])[0]

    def _known_role(self, name: str) -> Role | None:
        """Return a field's explicitly declared role, if it has one."""
        return self._source.metadata.get(name, {}).get("role")

    def _choose_targets(self) -> dict[str, str]:
        """Map each target to a source field: as named by the user, by equal name, or by role."""
        fields, wanted = self._fields, [field.name for field in self._spec.target.fields]
        named = [name for name in self._source.metadata if self._known_role(name) == "label"]
        named = [name for name in named if name in fields]
        if not named or set(wanted) <= set(named):
            named = wanted
        if not set(named) <= set(fields):
            taken = set(self._names.values())
            named = [name for name in self._source.labels if name not in taken]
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
        ours, theirs = self._spec.target.class_names, self._source.class_names
        if theirs and self._spec.target.classes is None:
            raise DataError(
                f"the target must hold numbers, but holds strings such as {theirs[0]!r}",
                file=self._where,
                remedy=NAME_IT,
            )
        if not ours or not theirs or ours == theirs:
            return None
        numbers = {word: number for number, word in enumerate(ours)}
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
        """Describe the fields as a manifest would. Class ranges are checked later, on each read."""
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
                shape=_trim(field.shape, targets[name]) if name in targets else field.shape,
                role=role,
                classes=None,
                class_names=None,
                fill=None,
            )
        return fields

    def __len__(self) -> int:
        return self._source.samples

    def read(self, low: int, high: int) -> Arrays:
        raw = self._source.read(low, high)
        arrays = {name: np.asarray(raw[source_name]) for name, source_name in self._names.items()}
        for field in self._spec.target.fields:
            if field.name in arrays:
                arrays[field.name] = self._target(field, arrays[field.name], low)
        for field in self._spec.features:
            if field.missing:
                fill = self._fields[self._names[field.name]].fill
                arrays[field.name] = arrays[field.name].copy()
                replace_missing(arrays[field.name], field.missing, fill)
            self._check_feature(field.name, arrays[field.name], low)
        if self._key:
            arrays[self._key] = np.asarray(raw[self._key])
        return arrays

    def ids(self, low: int, arrays: Arrays) -> Columns:
        source = self._source
        rows = np.arange(low, low + len(next(iter(arrays.values()))))
        numbers = rows if source.numbers is None else source.numbers[rows]
        columns = make_ids(numbers, arrays, self._key)
        if source.keys:
            columns[KEY] = encode_names([source.keys[number] for number in numbers], self._width)
        return columns

    def _target(self, field: FieldSpec, array: NDArray[Any], low: int) -> NDArray[Any]:
        """Validate a target and convert it to the model's shape and class indices."""
        array = array.reshape(len(array), *_trim(array.shape[1:], field))
        classes = self._spec.target.classes
        if classes is None:
            fill = self._fields[self._names[field.name]].fill
            if fill is not None:
                array = array.astype(np.promote_types(array.dtype, np.float32))
                replace_missing(array, (np.nan,), fill)
            self._check_real(field.name, array, low, missing=field.present < 1)
            return array
        known = classes if self._renumbered is None else len(self._renumbered)
        bad = (array < 0) | (array >= known)
        ignored = getattr(self._task.options, "ignore", -1)
        if ignored >= 0:
            bad &= array != ignored
        self._refuse(bad, field.name, array, low, f"must lie in [0, {known})")
        return array if self._renumbered is None else self._renumbered[array.astype(np.int64)]

    def _check_real(self, name: str, array: NDArray[Any], low: int, *, missing: bool) -> None:
        """Reject non-finite targets, and multilabel targets other than 0 and 1."""
        if self._spec.task == "multilabel":
            self._refuse((array != 0) & (array != 1), name, array, low, "must be 0 or 1")
        bad = np.isinf(array) if missing else ~np.isfinite(array)
        self._refuse(bad, name, array, low, "must be finite")

    def _check_feature(self, name: str, array: NDArray[Any], low: int) -> None:
        """Reject tokens outside the vocabulary, non-finite values and fill values."""
        if self._task.gives_tokens:
            tokens = self._spec.target.classes or 0
            bad = (array < 0) | (array >= tokens)
            self._refuse(bad, name, array, low, f"must lie in [0, {tokens})")
            return
        if array.dtype.kind == "f":
            self._refuse(~np.isfinite(array), name, array, low, "must be finite")
        if (fill := self._fields[self._names[name]].fill) is not None:
            rule = "must not be the fill value, which marks missing data"
            self._refuse(find_fill(array, fill), name, array, low, rule)

    def _refuse(
        self, bad: NDArray[np.bool_], name: str, array: NDArray[Any], low: int, rule: str
    ) -> None:
        if bad.any():
            place = np.unravel_index(int(bad.argmax()), bad.shape)
            number = self._source.number(low + int(place[0]))
            raise DataError(
                f"sample {number} has {name!r} = {array[place]}, but values {rule}",
                file=self._where,
                column=name,
                remedy="correct the file, or leave this sample out",
            )

    def close(self) -> None:
        """Do nothing: the importers close their own files."""


def _trim(shape: tuple[int, ...], wanted: FieldSpec) -> tuple[int, ...]:
    """Return the target's shape, treating () and (1,) as interchangeable."""
    return wanted.shape if {shape, wanted.shape} <= {(), (1,)} else shape
