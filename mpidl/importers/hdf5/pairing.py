"""Pairs the arrays of each field with those of the field that defines the samples.

For example, take `--feature 'runs/*/u' --label 'runs/*/nu'` and a file with these arrays:

    runs/a/u (3, 8)    runs/a/nu ()
    runs/b/u (2, 8)    runs/b/nu ()

Each pattern has two matches, whose keys are "a" and "b". The field with the most rows, here u, is
the main field, and defines the five samples. The arrays of nu are paired with those of u by their
keys. They are static (without a sample axis), so the first serves three samples and the second two.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.description import SampleBlocks
from mpidl.data.schema.ranges import Indices
from mpidl.data.sources.questions import or_opener
from mpidl.data.sources.source import name_files
from mpidl.errors import DataError
from mpidl.importers.hdf5.layout import Hdf5Layout, LayoutKind, check_lengths
from mpidl.importers.hdf5.paths import COLUMN, ArrayMatch
from mpidl.importers.hdf5.survey import SurveyedField


class SamplePairing:
    """The samples of a layout.

    Attributes:
        main: The field that defines the samples.
        blocks: The files or groups of the samples.
    """

    def __init__(self, layout: Hdf5Layout, fields: Mapping[str, SurveyedField]) -> None:
        self._layout = layout
        self._fields = fields
        self.main = max(
            fields.values(),
            key=lambda f: (
                f.arrays.sample_axis is not None and layout.kind is not LayoutKind.NAMED,
                f.rows.sum(),
                f.arrays.sample_axis is not None,
                len(f.rows),
            ),
        )
        self.samples = int(self.main.rows.sum())
        self.blocks = self.list_blocks(self.main.arrays.matches, self.main.rows)
        if layout.first is not None:  # the groups of these matches are only paths that differ
            self.blocks = SampleBlocks.of(layout.files.paths, self.main.rows)

    def list_blocks(self, matches: Sequence[ArrayMatch], rows: Indices) -> SampleBlocks:
        files, groups, _, first = zip(*matches, strict=True)
        first = tuple(row or 0 for row in first)
        paths = self._layout.files.paths
        return SampleBlocks.of(paths, rows, files=files, groups=groups, first=first)

    def check_files(self) -> None:
        """Reject a file without any field, unless a table chooses among the files."""
        used = {match.file for field in self._fields.values() for match in field.arrays.matches}
        unused = [path for n, path in enumerate(self._layout.files.paths) if n not in used]
        if unused and not self._layout.table:
            given = self.main.arrays.given
            what = f"has no dataset {given!r}, nor any other field"
            raise DataError(what, file=unused[0], column=given, remedy="omit the file")

    def pair(self, field: SurveyedField) -> tuple[Sequence[int], Indices]:
        """Return which of a field's arrays serve the samples, and how many samples each serves."""
        main = self.main
        is_parallel = len(field.arrays.matches) == len(main.arrays.matches)
        is_listed = bool(COLUMN.search(field.arrays.given + main.arrays.given))
        if self._layout.kind is not LayoutKind.NAMED:
            shared = None  # each file or group has all fields
        elif field.arrays.matches[0].key and main.arrays.matches[0].key:
            shared = self._pair_by_key(field)
        elif is_listed and (is_parallel or field.arrays.matches[0].group):
            shared = None  # the rows of the table pair the arrays
        else:
            shared = self._pair_by_file(field)
        if shared is not None:
            return shared, main.rows
        every = range(len(field.arrays.matches))
        if is_parallel and field.arrays.sample_axis is None:
            return every, main.rows
        self._check_rows(field)
        return every, field.rows

    def _pair_by_key(self, field: SurveyedField) -> list[int] | None:
        """Return the static array for each main array, or None if they pair up one to one.

        The static array with the key "a" also serves the nested groups "a/1" and "a/2".
        """
        main = self.main
        indices = {(match.file, match.key): n for n, match in enumerate(field.arrays.matches)}
        depth = field.arrays.matches[0].key.count("/") + 1
        outer = [
            (match.file, "/".join(match.key.split("/")[:depth])) for match in main.arrays.matches
        ]
        if field.arrays.sample_axis is None and indices.keys() == set(outer):
            return [indices[key] for key in outer]
        for ours, theirs in zip_longest(field.arrays.matches, main.arrays.matches):
            if ours is None or theirs is None or ours.key != theirs.key:
                raise self._unpaired(field, ours, theirs)
        return None

    def _pair_by_file(self, field: SurveyedField) -> list[int] | None:
        """Return the static array for each main array: that of its file, or the only one."""
        matches = self.main.arrays.matches
        by_file = {match.file: index for index, match in enumerate(field.arrays.matches)}
        lacking = [match for match in matches if match.file not in by_file]
        if 0 < len(lacking) < len(matches):
            raise self._unpaired(field, None, lacking[0])
        if field.arrays.sample_axis is not None or field.arrays.matches[0].group:
            return None
        if not lacking:
            return [by_file[match.file] for match in matches]
        if len(by_file) == 1:
            return [0] * len(matches)
        return None

    def _check_rows(self, field: SurveyedField) -> None:
        """Check that a field has the rows of the main field: in each array, or else in total."""
        main = self.main
        if len(field.rows) == len(main.rows) and (field.rows != main.rows).any():
            index = int(np.argmax(field.rows != main.rows))
            if self._layout.kind is not LayoutKind.NAMED:
                fields = (f for f in self._fields.values() if f.arrays.sample_axis is not None)
                lengths = {f.arrays.path_of(index): int(f.rows[index]) for f in fields}
                check_lengths(lengths, self._layout.files.paths[index])
            ours = self._name(field, field.arrays.matches[index]), field.rows[index]
            theirs = self._name(main, main.arrays.matches[index]), main.rows[index]
            raise self._unequal(field, ours, theirs)
        if (total := int(field.rows.sum())) != self.samples:
            raise self._unequal(
                field, (repr(field.arrays.given), total), (repr(main.arrays.given), self.samples)
            )

    def _name(self, field: SurveyedField, match: ArrayMatch) -> str:
        path = f"{match.group}/{field.arrays.path}".strip("/")
        return f"{path!r} in {self._layout.files.paths[match.file]}"

    def _unpaired(
        self, field: SurveyedField, ours: ArrayMatch | None, theirs: ArrayMatch | None
    ) -> DataError:
        if ours and (theirs is None or all(ours.key != m.key for m in self.main.arrays.matches)):
            what = f"{self._name(field, ours)} has no counterpart {self.main.arrays.given!r}"
        else:
            assert theirs is not None
            what = f"{self._name(self.main, theirs)} has no counterpart {field.arrays.given!r}"
        return DataError(
            what,
            column=field.arrays.given,
            remedy=or_opener("complete the files, or select fewer", "pair the arrays"),
        )

    def _unequal(
        self, field: SurveyedField, ours: tuple[str, int], theirs: tuple[str, int]
    ) -> DataError:
        return DataError(
            f"{ours[0]} has {ours[1]:,} samples, but {theirs[0]} has {theirs[1]:,}",
            column=field.arrays.given,
            remedy=or_opener(
                "if each array is one sample, add --sample-per group; if all rows share an "
                "array, name its axes without a sample axis, as in --axes NAME=channel",
                "give the arrays one sample axis",
            ),
        )

    def repeat_cells(self, cells: NDArray[Any]) -> NDArray[Any]:
        """Return a column of the table with a value for each sample."""
        table = self._layout.table
        assert table is not None
        main = self.main.arrays
        if COLUMN.search(main.given):
            return np.repeat(cells, self.main.rows)
        if len(cells) == self.samples and not main.matches[0].key:
            return cells
        raise DataError(
            f"its {len(cells):,} rows cannot be matched with the {self.samples:,} samples of "
            f"{main.given!r}",
            file=name_files(table.paths),
            remedy="take each row's array from a column, as in --feature 'data/{COLUMN}'",
        )
