"""Pairs each input with its label, in any format: by a key, by file names, or else by position."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.base.messages import list_names
from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError
from mpidl.importers.common.evidence import (
    KeyColumns,
    SharedColumn,
    combine_columns,
    find_compound_keys,
    find_renamed_keys,
)
from mpidl.importers.common.file_order import is_sorted
from mpidl.importers.common.keys import GAP, are_distinct, spell_keys

SKIP_UNMATCHED = "--skip-unmatched"
SHOWN = 5  # keys in a message
_IN_ORDER = f"to pair them in the order in which they are stored, add {BY_POSITION}"
_SPLIT_FOLDER = re.compile(r"(?i)(?:^|[/\\])(train|test|val)[a-z]*[/\\][^/\\]*$")


class JoinSide(NamedTuple):
    """The files of the inputs, or those of the labels.

    Attributes:
        where: Their name in messages.
        files: The name of each file, or of each sample if the format names them.
        rows: The number of samples for each of `files`.
        columns: Its columns, among which a key is sought.
    """

    where: str
    files: Sequence[str]
    rows: Sequence[int]
    columns: KeyColumns

    @property
    def is_list(self) -> bool:
        """Whether there are several files, each of which is one sample."""
        return len(self.files) > 1 and sum(self.rows) == len(self.files)


class RowPairs(NamedTuple):
    """The result of a join.

    Attributes:
        inputs: The ascending rows of the inputs that have a label; None for all.
        labels: The row of the label of each of these; None for the stored order.
        keys: The columns that have decided the pairs, or that confirm them.
    """

    inputs: Indices | None = None
    labels: Indices | None = None
    keys: Sequence[SharedColumn] = ()
    notes: Sequence[str] = ()


@dataclass(frozen=True)
class RowJoin:
    """Finds the label of each input.

    Attributes:
        by_position: Ignore all keys and names.
        skips_unmatched: Leave out the samples without a partner; None if no option does that.
        key: The values of --key.
    """

    inputs: JoinSide
    labels: JoinSide
    by_position: bool = False
    skips_unmatched: bool | None = None
    key: Sequence[str] = ()

    def pair(self, shared: Sequence[SharedColumn]) -> RowPairs:
        """Return the pairs of rows, on which all evidence that no other outranks must agree.

        Args:
            shared: The columns that both sides have, or that name the files of the other side.

        Raises:
            DataError: A key is repeated, has no partner or contradicts another key; or there is no
                key, and the order or the number of the samples is in doubt.
        """
        if self.by_position:
            self._require_equal_lengths()
            return RowPairs()
        if self.key:
            return self._join(combine_columns([self._read_key(each, shared) for each in self.key]))
        evidence = [column for column in shared if not column.is_quantity]
        repeated = [c for c in evidence if not (c.is_weak or (c.is_key and c.codes.is_unique))]
        # An id that counts the rows of a side may match by chance, and then has rivals.
        ids = [column for column in evidence if column.identifies and column.codes.is_unique]
        if running := min((column.running_sides for column in ids), default=2):
            sides = self.inputs.columns, self.labels.columns
            evidence += find_renamed_keys(*(s.only_ids() if running == 1 else s for s in sides))
        if not all(column.codes.is_aligned for column in evidence):
            evidence += find_compound_keys(repeated)
        differing = [column for column in evidence if not column.codes.is_aligned]
        if unique := [column for column in evidence if column.is_key and column.codes.is_unique]:
            key = min(unique, key=lambda column: column.rank)
            if key.identifies or differing or not (self._has_two_lists or key.running_sides):
                self._reject_doubtful(key)
                return self._join(key, [other for other in evidence if not key.outranks(other)])
        if self.inputs.is_list and self.labels.is_list:  # their names pair them, not their position
            differing = [each for each in differing if each.is_key or each.codes.is_permutation]
        if not differing:
            return self._pair_files()._replace(keys=evidence)
        if self._has_two_lists:
            files = self._compare_files().codes
            codes = zip(files, (self.inputs, self.labels), strict=True)
            ours, theirs = (np.repeat(each, side.rows) for each, side in codes)
            repeated.append(SharedColumn("", ours, theirs))
        keys = find_compound_keys(repeated) or [combine_columns(repeated or differing)]
        return self._join(keys[0], keys)

    def _read_key(self, argument: str, shared: Sequence[SharedColumn]) -> SharedColumn:
        """Return the columns that a value of --key names: NAME, or INPUTS=LABELS."""
        if column := next((each for each in shared if each.name == argument), None):
            return column
        name, _, partner = argument.partition("=")
        values = []
        for side, wanted in (self.inputs, name), (self.labels, partner or name):
            cells = side.columns.read(wanted) if wanted in side.columns.names else None
            if cells is None and not side.is_list:
                what = f"has no column {wanted!r} for --key, only {list_names(side.columns.names)}"
                remedy = "name one column in each --key; if its names differ, write --key id=sample"
                raise DataError(what, file=side.where, option="--key", remedy=remedy)
            values.append(np.array(side.files, object) if cells is None else cells)
        return SharedColumn(name, values[0], values[1], partner=partner)

    def _reject_doubtful(self, key: SharedColumn) -> None:
        """Reject a key whose values may match by chance."""
        ours, theirs = (spell_keys(values[:1])[0] for values in (key.inputs, key.labels))
        splits = {found[1].lower() for found in map(_SPLIT_FOLDER.search, (ours, theirs)) if found}
        is_shuffled = key.codes.is_permutation and not key.codes.is_aligned
        if len(splits) > 1 and key.match:
            what = f"{key.title} names files of another split: {theirs} is not beside {ours}"
        elif key.may_be_reset and is_shuffled and (key.running_sides or key.partner):
            what = f"{key.title} may be a key, or row numbers that were assigned after a shuffle"
        else:
            return
        raise self._error(what, self._advise(key))

    def _join(self, key: SharedColumn, checked: Sequence[SharedColumn] = ()) -> RowPairs:
        """Join on `key`, and require that the `checked` columns then agree."""
        codes = key.codes
        if not codes.is_unique:
            raise self._explain_repeats(key)
        rows = np.full(max(each.max(initial=0) for each in codes) + 1, GAP)
        rows[codes.labels] = np.arange(len(codes.labels))
        partners = rows[codes.inputs]
        kept = np.flatnonzero(partners != GAP)
        partners = partners[kept]
        for other in checked:
            wrong = np.flatnonzero(other.codes.inputs[kept] != other.codes.labels[partners])[:1]
            if len(wrong):
                ours, theirs = _show_pairs(other, kept[wrong], partners[wrong])
                raise self._error(
                    f"the keys contradict each other: rows that {key.title} pairs have "
                    f"{ours[0]!r} and {theirs[0]!r} in {other.title}",
                    self._advise(key, *[other] * other.codes.is_unique),
                )
        unmatched = ", and ".join(_describe_unmatched(key, kept, partners))
        if unmatched and not (self.skips_unmatched and len(kept)):
            raise self._explain_unmatched(key, unmatched, has_matches=bool(len(kept)))
        ends = np.unique(np.arange(len(kept))[[0, -1] if len(kept) else []])
        shown = zip(*_show_pairs(key, kept[ends], partners[ends]), ends, strict=True)
        examples = [
            f"{a} (row {kept[n] + 1}) with {b} (row {partners[n] + 1})" for a, b, n in shown
        ]
        notes = [f"paired the samples by {key.title}, such as {' and '.join(examples)}"]
        if unmatched:
            notes.append(f"skipped the samples without a partner by {key.title}: {unmatched}")
        keys = [column for each in (key, *checked) for column in each.columns]
        if codes.is_aligned:
            return RowPairs(keys=keys, notes=notes if self._has_options else ())
        return RowPairs(kept if len(kept) < len(codes.inputs) else None, partners, keys, notes)

    @property
    def _has_options(self) -> bool:
        """Whether the files come from --label-files, and are not merely merged."""
        return self.skips_unmatched is not None

    def _advise(self, *keys: SharedColumn) -> str:
        """Return the remedy that offers these keys, or any other, and the position."""
        options = [" ".join(f"--key {shlex.quote(name)}" for name in k.arguments) for k in keys]
        choice = f"to name the key, add {', or '.join(options) or '--key COLUMN'}"
        return f"{choice if self._has_options else 'correct the files'}; {_IN_ORDER}"

    def _explain_unmatched(
        self, key: SharedColumn, unmatched: str, *, has_matches: bool
    ) -> DataError:
        what = f"does not have the same values of {key.title} as {self.inputs.where}: {unmatched}"
        if not key.name:
            what = f"the names do not match those of {self.inputs.where}: {unmatched}"
        remedies = [self._advise() if key.name else _IN_ORDER]
        if has_matches and self._has_options:
            remedies.insert(0, f"to keep only the matches, add {SKIP_UNMATCHED}")
        for column in key.columns:
            are_times = column.inputs.dtype.kind == column.labels.dtype.kind == "M"
            if are_times and column.inputs.shape == column.labels.shape:
                leads = np.unique(column.labels - column.inputs)
                if len(leads) == 1 and leads[0]:
                    lead = abs(leads[0]).astype("m8[us]").item()
                    what += f". Each label is {lead} from its input, as in a forecast"
                    remedies = [_IN_ORDER, *remedies[:-1]]
        return self._error(what, "; ".join(remedies))

    def _explain_repeats(self, key: SharedColumn) -> DataError:
        is_input = not are_distinct(key.codes.inputs)
        values = key.codes.inputs if is_input else key.codes.labels
        row = np.flatnonzero((values == GAP) | (np.bincount(values - GAP)[values - GAP] > 1))[:1]
        value = _show([each.inputs if is_input else each.labels for each in key.columns], row)[0]
        where = self.inputs.where if is_input else self.labels.where
        problem = f"has {value} several times" if value else "has a row without a value"
        return self._error(
            f"the rows differ in {key.title}, but cannot be joined by it: {where} {problem}",
            f"give each sample its own key in both files; {self._advise()}",
        )

    @property
    def _has_two_lists(self) -> bool:
        return min(len(self.inputs.files), len(self.labels.files)) > 1

    def _compare_files(self) -> SharedColumn:
        ours, theirs = (np.array(side.files, object) for side in (self.inputs, self.labels))
        return SharedColumn("", ours, theirs)

    def _pair_files(self) -> RowPairs:
        """Pair the files by their names, and their rows by position."""
        inputs, labels = self.inputs, self.labels
        if not self._has_two_lists:
            self._require_known_order()
            self._require_equal_lengths()
            return RowPairs(notes=["paired the samples by position"] * self._has_options)
        files = self._compare_files()
        is_split_otherwise = len(inputs.files) != len(labels.files) and not (
            inputs.is_list or labels.is_list
        )
        # As in Noise2Noise, where the names would pair each file with itself
        is_same_list = sorted(inputs.files) == sorted(labels.files) and inputs.where != labels.where
        if (is_split_otherwise and sum(inputs.rows) == sum(labels.rows)) or (
            is_same_list and not files.codes.is_aligned
        ):
            self._require_equal_lengths()
            return RowPairs(notes=[f"the files are paired as given: {self._describe_order()}"])
        pairs = self._join(files)
        if pairs.labels is not None and not (is_sorted(inputs.files) and is_sorted(labels.files)):
            raise self._error(
                f"the given order pairs {self._describe_order()}, but the names do not",
                f"to pair them by their names, give both lists as patterns; {_IN_ORDER}",
            )
        ours = np.arange(len(inputs.files)) if pairs.inputs is None else pairs.inputs
        theirs = ours if pairs.labels is None else pairs.labels
        self._require_equal_rows(ours, theirs)
        return RowPairs(
            None if pairs.inputs is None else _list_rows(inputs.rows, ours),
            None if pairs.labels is None else _list_rows(labels.rows, theirs),
            notes=pairs.notes,
        )

    def _require_known_order(self) -> None:
        for side, other in (self.inputs, self.labels), (self.labels, self.inputs):
            if side.is_list:
                raise self._error(
                    f"cannot be paired with {self.inputs.where}: no column of {other.where} names "
                    "the files, and their order may differ from that of its rows",
                    "add a column with the name of each file. If the rows are in the order "
                    f"{', '.join(side.files[:SHOWN])}, ..., add {BY_POSITION}",
                )

    def _require_equal_lengths(self) -> None:
        if len(self.inputs.files) == len(self.labels.files):
            self._require_equal_rows(*[np.arange(len(self.inputs.files))] * 2)
        elif (count := sum(self.labels.rows)) != (expected := sum(self.inputs.rows)):
            raise self._explain_length(self.labels.where, count, self.inputs.where, expected)

    def _require_equal_rows(self, ours: Indices, theirs: Indices) -> None:
        inputs, labels = self.inputs, self.labels
        differs = np.take(inputs.rows, ours) != np.take(labels.rows, theirs)
        for first, second in zip(ours[differs], theirs[differs], strict=True):
            partner = inputs.files[first], inputs.rows[first]
            raise self._explain_length(labels.files[second], labels.rows[second], *partner)

    @staticmethod
    def _explain_length(file: str, rows: int, partner: str, expected: int) -> DataError:
        return DataError(
            f"has {rows:,} rows, but its partner {partner} has {expected:,}",
            file=file,
            remedy="give one label for each input, in the same order; or give both the same ids",
        )

    def _describe_order(self) -> str:
        inputs, labels = self.inputs.files, self.labels.files
        return f"{inputs[0]} with {labels[0]}, ..., {inputs[-1]} with {labels[-1]}"

    def _error(self, what: str, remedy: str) -> DataError:
        return DataError(what, file=self.labels.where, remedy=remedy)


def _show(columns: Sequence[NDArray[Any]], rows: Indices) -> list[str]:
    keys = zip(*(spell_keys(column[rows]) for column in columns), strict=True)
    return ["/".join(parts)[-80:] for parts in keys]


def _show_pairs(key: SharedColumn, ours: Indices, theirs: Indices) -> tuple[list[str], list[str]]:
    inputs, labels = zip(*((column.inputs, column.labels) for column in key.columns), strict=True)
    return _show(inputs, ours), _show(labels, theirs)


def _describe_unmatched(key: SharedColumn, kept: Indices, partners: Indices) -> Iterator[str]:
    ours = np.delete(np.arange(len(key.inputs)), kept)
    theirs = np.delete(np.arange(len(key.labels)), partners)
    problems = "input(s) have no label", "label(s) have no input"
    shown = _show_pairs(key, ours[:SHOWN], theirs[:SHOWN])
    for rows, what, values in zip((ours, theirs), problems, shown, strict=True):
        if len(rows):
            yield f"{len(rows):,} {what} ({', '.join(values)}{', ...' * (len(rows) > SHOWN)})"


def _list_rows(lengths: Sequence[int], files: Indices) -> Indices:
    """Return the rows of some files, counted over all files."""
    counts = np.take(lengths, files)
    shifts = np.cumsum(lengths)[files] - np.cumsum(counts)
    rows: Indices = np.arange(counts.sum()) + np.repeat(shifts, counts)
    return rows
