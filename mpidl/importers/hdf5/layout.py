"""The result of resolving the options: the HDF5 datasets of each field, and their sample axis."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import Any, Literal

import numpy as np

from mpidl.base.files import reading
from mpidl.base.messages import list_names
from mpidl.data.schema.field import plain_name
from mpidl.data.schema.plan import ArrayPlan
from mpidl.data.sources.axes import read_axes, sample_axis
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import Roles
from mpidl.data.storage.hdf5 import USE_PYTHON, trusted_dataset
from mpidl.errors import DataError, Reason, find_reason
from mpidl.importers.formats.sample_list import SampleList
from mpidl.importers.hdf5.discovery import NAME_FIELDS, FileListing
from mpidl.importers.hdf5.paths import COLUMN, ArrayMatch, Hdf5Files

SamplePer = Literal["row", "file", "group"]
Column = tuple[str, np.dtype[Any]]  # the HDF5 path and dtype of one value per sample, read as it is


class LayoutKind(Enum):
    """How the fields were chosen. Stored datasets and models depend on these differences.

    Attributes:
        ROWS: Each file has all fields, with samples as rows. A copy also gets ids and the like.
        TURNED: As `ROWS`, but --axes or all dimension names put samples elsewhere.
        SEPARATE: Each sample is a file, a group or a row with lists, and may have its own shape.
        NAMED: The fields are exactly the named paths, patterns or members, in any of the files.
    """

    ROWS = auto()
    TURNED = auto()
    SEPARATE = auto()
    NAMED = auto()


@dataclass(frozen=True)
class FieldArrays:
    """The HDF5 datasets of one field.

    Attributes:
        given: The field's name in the options, or else its path.
        path: The part of each HDF5 path that follows the group of its match.
        plan: The names of the axes, if the options, the file or a trained model give some.
        sample_axis: None if a whole array is one sample, or is static: shared by several samples.
        member: The only member to read of a compound dataset.
    """

    given: str
    matches: Sequence[ArrayMatch]
    path: str
    plan: ArrayPlan = field(default=ArrayPlan())
    sample_axis: int | None = 0
    member: str = ""

    def path_of(self, index: int) -> str:
        return f"{self.matches[index].group}/{self.path}".strip("/")


@dataclass(frozen=True)
class Hdf5Layout:
    """What to read from some files. All ranks have the same layout.

    Attributes:
        per: The value of --sample-per, given or inferred.
        aliases: The field of each name in the options, if the kind is `NAMED`.
        columns: Further fields, which all files have under one path.
        labels_of_strings: The `columns` that are named labels.
        auxiliary: The fields that are neither features nor labels, such as coordinates.
        static: The named features that have no sample axis, beside others that have one.
        first: The contents of the first file, if the kind is `ROWS` or `TURNED`.
        members: The only objects that the groups of a sample may have; None allows any.
        incomplete: The advice for a file or group that lacks a field.
    """

    kind: LayoutKind
    files: Hdf5Files
    roles: Roles
    fields: Mapping[str, FieldArrays]
    per: SamplePer | None = None
    table: SampleList | None = None
    aliases: Mapping[str, str] = field(default_factory=dict)
    columns: Mapping[str, Column] = field(default_factory=dict)
    labels_of_strings: frozenset[str] = frozenset()
    auxiliary: frozenset[str] = frozenset()
    static: frozenset[str] = frozenset()
    first: FileListing | None = None
    members: frozenset[str] | None = None
    incomplete: str = "complete the group, or narrow the pattern"
    parts: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def open(self, arrays: FieldArrays, index: int) -> Any:
        """Return the h5py dataset of one of a field's matches."""
        number = arrays.matches[index].file
        path = arrays.path_of(index)
        file = self.files.paths[number]
        try:
            if all(map(plain_name, path.split("/"))):
                with reading(file):
                    return trusted_dataset(self.files.file(number), path, file, records=True)
        except DataError as error:
            if find_reason(error) != Reason.NO_DATASET:
                raise
        raise self.missing(arrays, index)

    def missing(self, arrays: FieldArrays, index: int) -> DataError:
        """Return the error for a match whose HDF5 dataset does not exist."""
        path = arrays.path_of(index)
        file = self.files.paths[arrays.matches[index].file]
        if self.table is not None and COLUMN.search(arrays.given):
            what = f"names {path!r}, which is no dataset of {file}"
            remedy = f"correct the row, or remove it; if rows name slices, {USE_PYTHON}"
            return self.table.error(index, what, remedy)
        what = f"has no dataset {path!r}"
        return DataError(what, file=file, column=arrays.given, remedy=self.incomplete)

    def locate(self, match: ArrayMatch) -> str:
        """Return the group and file of a match, for messages."""
        file = self.files.paths[match.file]
        return f"{match.group!r} of {file}" if match.group else file


def read_user_axes(
    names: Sequence[str], count: int, roles: Roles, file: Path | str
) -> ArrayPlan | None:
    """Return the axis names that --axes gives an array with `count` axes, if it gives any.

    Args:
        names: The array's name in the options or its HDF5 path, and then its field name if known.
    """
    names = [*names, names[0].rpartition("/")[2]]
    plans = ((name, roles.plan.array(name)) for name in names)
    key = next((name for name, plan in plans if plan.axes and not plan.why), names[0])
    return read_axes(key, count, roles.plan, str(file))


def find_sample_axis(
    names: Sequence[str],
    count: int,
    stored: ArrayPlan,
    roles: Roles,
    file: Path | str,
    *,
    is_whole: bool,
) -> tuple[ArrayPlan, int | None]:
    """Return the axis names and the sample axis of an array; see `read_user_axes`.

    The user's names take precedence over those of the file. Without names, samples are rows.

    Args:
        stored: The axis names that the file gives.
        is_whole: Whether the array is known to have no sample axis.
    """
    plan = read_user_axes(names, count, roles, file) or stored
    if not count:
        return plan, None
    if not is_whole:
        return plan, sample_axis(plan.axes) if plan.axes else 0
    trained = roles.plan.array(names[-1])
    if not plan.axes and len(trained.axes) == count:
        plan = ArrayPlan(trained.axes, why=trained.why)
    if sample_axis(plan.axes) is not None:  # such as the time within a trajectory
        plan = ArrayPlan(("sample", *plan.axes), why=plan.why)
    return plan, None


def check_lengths(lengths: Mapping[str, int], file: Path | str) -> None:
    """Check that the arrays of a file, given by their paths, have equally many samples."""
    if len(set(lengths.values())) < 2:
        return
    is_ragged = any(f"{name}_index" in lengths for name in lengths)
    ragged = f"; for ragged arrays with an _index, {USE_PYTHON}" if is_ragged else ""
    shown = list_names([f"{name} ({count:,})" for name, count in lengths.items()])
    raise DataError(
        f"its datasets have different lengths along the axis that counts the samples: {shown}",
        file=file,
        remedy=or_opener(
            "name those to use with " + NAME_FIELDS + ragged, "give the arrays one sample axis"
        ),
    )


def list_spellings(path: str) -> tuple[str, ...]:
    """Return the names by which options can refer to an HDF5 dataset."""
    return path, path.replace("/", "."), path.rpartition("/")[2]


def is_dropped(path: str, roles: Roles) -> bool:
    """Return whether `--read NAME=drop` omits an HDF5 dataset."""
    return any(roles.plan.array(name).kind == "drop" for name in list_spellings(path))
