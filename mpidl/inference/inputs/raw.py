"""Raw files as samples for a model: fields by their names, targets too where they are wanted."""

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
    "; images need folders of their classes, or --masks; or leave out --metrics",
)


class RawSamples:
    """Raw files as samples; a lone feature takes the name that the model knows, a target too.

    Args:
        source: The files.
        scored: Read the targets too.

    Raises:
        DataError: They do not have what the model takes.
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
        self._names = self._choose_features()  # ours -> the source's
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
        """The input fields: our name -> that of the source."""
        spec = self._spec
        names = {field.name: field.name for field in spec.features}
        if len(spec.features) == 1:
            names = {spec.features[0].name: self._find_feature(spec.features[0])}
        for field in spec.features:
            own = names[field.name]
            found = self._fields.get(own)
            if found is None or found.shape != field.shape:
                raise self._misfit(field, own)
            refuse_other(own, found, field, self._where, "the training data")
        return names

    def _misfit(self, wanted: FieldSpec, own: str) -> DataError:
        """Says that there is no such input: of a table, which of its columns are not there."""
        columns = self._fields[own].columns if own in self._fields else ()
        lacking = [name for name in wanted.columns if name not in columns]
        if columns and lacking:
            return DataError(
                f"has no column {', '.join(map(repr, lacking))}; the model takes "
                f"{', '.join(wanted.columns)}",
                file=self._where,
                column=lacking[0],
                remedy="add what is missing, with the names that the training data had",
            )
        found = {name: field.shape for name, field in self._fields.items()}
        return DataError(
            f"the model takes samples of shape {wanted.shape} in {wanted.name!r}, found {found}",
            file=self._where,
            column=wanted.name,
            remedy=MessageText(
                "give data of that shape, of images with --size and --colors; a "
                "label among its columns is left out with ",
                Option("--label", "NAME"),
            ),
        )

    def _find_feature(self, wanted: FieldSpec) -> str:
        """The source's name of the only feature of the model: the same, or that of its only one."""
        fields = self._fields
        if wanted.name in fields and self._known_role(wanted.name) != "other":
            return wanted.name
        labels = {field.name for field in self._spec.target.fields}
        found = [
            name for name, one in fields.items() if name not in labels and one.role == "feature"
        ]
        fitting = [name for name in found if fields[name].shape == wanted.shape]
        if len(fitting) > 1:
            raise DataError(
                f"the model takes {wanted.name!r}, which could be any of "
                f"{', '.join(map(repr, fitting))}",
                file=self._where,
                column=wanted.name,
                option="--feature",
                remedy=MessageText("name the right one with ", Option("--feature", "NAME")),
            )
        return (fitting or found or [wanted.name])[0]

    def _known_role(self, name: str) -> Role | None:
        """What a field is used for, where more than its name and shape says so."""
        return self._source.metadata.get(name, {}).get("role")

    def _choose_targets(self) -> dict[str, str]:
        """The label fields: those that the user names, of the model's names, or the only label."""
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
        """Those of the columns of the training data, where it was a table; else of the fields."""
        return ", ".join((self._spec.plan or OPEN).label_columns) or self._spec.target.names

    def _renumber(self) -> NDArray[np.int64] | None:
        """Number of a class here -> that of the model, where both have words for them."""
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
                remedy="correct the labels, or leave out --metrics",
            )
        return np.array([numbers[word] for word in theirs], np.int64)

    def _describe(self) -> dict[str, Field]:
        """The fields as a data set would describe them; classes are counted sample by sample."""
        targets = {field.name: field for field in self._spec.target.fields}
        found = {}
        for name, own in self._names.items():
            field, role = self._fields[own], "label" if name in targets else "feature"
            if np.dtype(field.dtype).kind not in "iuf":
                what = f"{own!r} holds {np.dtype(field.dtype)}, but metrics compare numbers"
                raise DataError(what, file=self._where, column=own, remedy=NAME_IT)
            # whole numbers are amounts to a model of real ones
            real = name in targets and self._spec.target.classes is None
            found[name] = replace(
                field,
                dtype="float64" if real else field.dtype,
                shape=_trim(field.shape, targets[name]) if name in targets else field.shape,
                role=role,
                classes=None,
                class_names=None,
                fill=None,
            )
        return found

    def __len__(self) -> int:
        return self._source.samples

    def read(self, low: int, high: int) -> Arrays:
        """See `Samples`."""
        found = self._source.read(low, high)
        arrays = {name: np.asarray(found[own]) for name, own in self._names.items()}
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
            arrays[self._key] = np.asarray(found[self._key])
        return arrays

    def ids(self, low: int, arrays: Arrays) -> Columns:
        """See `Samples`."""
        source = self._source
        rows = np.arange(low, low + len(next(iter(arrays.values()))))
        numbers = rows if source.numbers is None else source.numbers[rows]
        found = make_ids(numbers, arrays, self._key)
        if source.keys:
            found[KEY] = encode_names([source.keys[number] for number in numbers], self._width)
        return found

    def _target(self, field: FieldSpec, array: NDArray[Any], low: int) -> NDArray[Any]:
        """A target in the shape and the numbers of the model, checked."""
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
        """Refuse targets that are not finite, or no labels of 0 and 1 where these are wanted."""
        if self._spec.task == "multilabel":
            self._refuse((array != 0) & (array != 1), name, array, low, "must be 0 or 1")
        bad = np.isinf(array) if missing else ~np.isfinite(array)
        self._refuse(bad, name, array, low, "must be finite")

    def _check_feature(self, name: str, array: NDArray[Any], low: int) -> None:
        """Refuse numbers beyond a vocabulary, and what is no value, as a data set does."""
        if self._task.gives_tokens:
            tokens = self._spec.target.classes or 0
            bad = (array < 0) | (array >= tokens)
            self._refuse(bad, name, array, low, f"must lie in [0, {tokens})")
            return
        if array.dtype.kind == "f":
            self._refuse(~np.isfinite(array), name, array, low, "must be finite")
        if (fill := self._fields[self._names[name]].fill) is not None:
            rule = "must not be the fill value, which is none"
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
        """See `Samples`: importers close their files themselves."""


def _trim(shape: tuple[int, ...], wanted: FieldSpec) -> tuple[int, ...]:
    """The shape of a target; one number may be an array of one."""
    return wanted.shape if {shape, wanted.shape} <= {(), (1,)} else shape
