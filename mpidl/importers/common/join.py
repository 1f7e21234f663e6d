"""Pairs each input with its label, in any format: by a key, by file names, or else by position."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.grid_comparison import BY_POSITION
from mpidl.data.schema.ranges import Indices
from mpidl.errors import DataError
from mpidl.importers.common.file_order import is_sorted
from mpidl.importers.common.keys import (
    GAP,
    KeyCodes,
    are_distinct,
    combine_keys,
    encode_keys,
    spell_keys,
)

SKIP_UNMATCHED = "--skip-unmatched"
SHOWN = 5  # keys in a message
FILE_NAMES = "the file names"
_IN_ORDER = f"to pair them in the order in which they are stored, add {BY_POSITION}"


@dataclass(frozen=True, eq=False)
class SharedColumn:
    """A column that the inputs and the labels both have.

    Attributes:
        title: Its name in messages, such as "'id'".
        identifies: Whether its name or type shows that it is a key, as for an id or a time.
        is_weak: Whether any other key takes precedence, as over the row numbers of pandas.
        may_be_reset: Whether it is such an index, which a program may have numbered anew.
    """

    title: str
    inputs: NDArray[Any]
    labels: NDArray[Any]
    identifies: bool = False
    is_weak: bool = False
    may_be_reset: bool = False

    @cached_property
    def codes(self) -> KeyCodes:
        """The comparable form of the values."""
        return encode_keys(self.inputs, self.labels)

    @property
    def is_key(self) -> bool:
        """Whether its values must agree. Otherwise it may be a quantity before and after a step."""
        codes = self.codes
        if self.identifies or codes.is_permutation:
            return True
        return any(map(are_distinct, codes)) and codes.mostly_match


class JoinSide(NamedTuple):
    """The files of the inputs, or those of the labels.

    Attributes:
        where: Their name in messages.
        files: The name of each file, or of each sample if the format names them.
        rows: The number of samples for each of `files`.
    """

    where: str
    files: Sequence[str]
    rows: Sequence[int]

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
    """

    inputs: JoinSide
    labels: JoinSide
    by_position: bool = False
    skips_unmatched: bool | None = None

    def pair(self, columns: Sequence[SharedColumn]) -> RowPairs:
        """Return the pairs of rows.

        Raises:
            DataError: A key is repeated, has no partner or contradicts another key; or there is no
                key, and the order or the number of the samples is in doubt.
        """
        if self.by_position:
            self._require_equal_lengths()
            return RowPairs()
        keys = self._choose_keys(columns)
        is_aligned = all(key.codes.is_aligned for key in keys)
        unique = sorted((key for key in keys if key.codes.is_unique), key=lambda k: -k.codes.shared)
        if unique and (unique[0].identifies or not is_aligned):
            self._reject_reset_index(unique[0])
            return self._join(unique[:1], keys)
        if is_aligned:
            return self._pair_files()._replace(keys=keys)
        if not combine_keys([key.codes for key in keys]).is_unique and self._has_two_lists:
            files = self._compare_files()
            sides = zip(files.codes, (self.inputs, self.labels), strict=True)
            ours, theirs = (np.repeat(codes, side.rows) for codes, side in sides)
            keys = [*keys, SharedColumn(FILE_NAMES, ours, theirs)]
        return self._join(keys, keys)

    def _reject_reset_index(self, key: SharedColumn) -> None:
        if key.may_be_reset and key.codes.is_permutation and not key.codes.is_aligned:
            rows = np.arange(len(key.inputs))
            if any(np.array_equal(codes, rows) for codes in key.codes):
                raise self._error(
                    f"only one of the files is sorted by {key.title}, which may be a key, or row "
                    "numbers that were assigned after a shuffle",
                    f"to join by it, add --read {key.title}=id; {_IN_ORDER}",
                )

    @staticmethod
    def _choose_keys(columns: Sequence[SharedColumn]) -> list[SharedColumn]:
        keys = [column for column in columns if column.is_key]
        strong = [key for key in keys if not key.is_weak]
        if any(key.identifies and key.codes.is_unique for key in strong):
            return [key for key in strong if key.identifies or key.codes.is_permutation]
        return strong if any(not key.codes.is_aligned for key in strong) else keys

    def _join(self, keys: Sequence[SharedColumn], checked: Sequence[SharedColumn]) -> RowPairs:
        """Join on the combination of `keys`, and require that the `checked` columns then agree."""
        title = " and ".join(key.title for key in keys)
        codes = keys[0].codes if len(keys) == 1 else combine_keys([key.codes for key in keys])
        if not codes.is_unique:
            raise self._explain_repeats(keys, codes, title)
        rows = np.full(max(each.max(initial=0) for each in codes) + 1, GAP)
        rows[codes.labels] = np.arange(len(codes.labels))
        partners = rows[codes.inputs]
        kept = np.flatnonzero(partners != GAP)
        partners = partners[kept]
        notes = []
        if unmatched := self._describe_unmatched(keys, kept, partners):
            if not (self.skips_unmatched and len(kept)):
                raise self._explain_unmatched(keys, title, unmatched, has_matches=bool(len(kept)))
            notes.append(f"skipped the samples without a partner by {title}: {unmatched}")
        for other in checked:
            wrong = np.flatnonzero(other.codes.inputs[kept] != other.codes.labels[partners])[:1]
            if len(wrong):
                ours = spell_keys(other.inputs[kept[wrong]])[0]
                theirs = spell_keys(other.labels[partners[wrong]])[0]
                raise self._error(
                    f"the keys contradict each other: rows that {title} pairs have {ours!r} and "
                    f"{theirs!r} in {other.title}",
                    f"remove or correct the wrong column; {_IN_ORDER}",
                )
        if codes.is_aligned:
            return RowPairs(keys=checked)
        notes.insert(0, f"joined the labels to the inputs by {title}")
        return RowPairs(kept if len(kept) < len(codes.inputs) else None, partners, checked, notes)

    def _describe_unmatched(
        self, keys: Sequence[SharedColumn], kept: Indices, partners: Indices
    ) -> str:
        sides = (
            ("input(s) have no label", [key.inputs for key in keys], kept),
            ("label(s) have no input", [key.labels for key in keys], partners),
        )
        texts = []
        for what, columns, matched in sides:
            if len(rows := np.delete(np.arange(len(columns[0])), matched)):
                more = ", ..." * (len(rows) > SHOWN)
                texts.append(f"{len(rows):,} {what} ({_show(columns, rows[:SHOWN])}{more})")
        return ", and ".join(texts)

    def _explain_unmatched(
        self, keys: Sequence[SharedColumn], title: str, unmatched: str, *, has_matches: bool
    ) -> DataError:
        what = f"does not have the same values of {title} as {self.inputs.where}: {unmatched}"
        if title == FILE_NAMES:
            what = f"the names do not match those of {self.inputs.where}: {unmatched}"
        remedies = [_IN_ORDER]
        if has_matches and self.skips_unmatched is not None:
            remedies.insert(0, f"to keep only the matches, add {SKIP_UNMATCHED}")
        for key in keys:
            are_times = key.inputs.dtype.kind == key.labels.dtype.kind == "M"
            if are_times and key.inputs.shape == key.labels.shape:
                leads = np.unique(key.labels - key.inputs)
                if len(leads) == 1 and leads[0]:
                    lead = abs(leads[0]).astype("m8[us]").item()
                    what += f". Each label is {lead} from its input, as in a forecast"
                    remedies.reverse()
        return self._error(what, "; ".join(remedies))

    def _explain_repeats(
        self, keys: Sequence[SharedColumn], codes: KeyCodes, title: str
    ) -> DataError:
        is_input = not are_distinct(codes.inputs)
        values = codes.inputs if is_input else codes.labels
        row = np.flatnonzero((values == GAP) | (np.bincount(values - GAP)[values - GAP] > 1))[:1]
        key = _show([each.inputs if is_input else each.labels for each in keys], row)
        where = self.inputs.where if is_input else self.labels.where
        problem = f"has {key} several times" if key else "has a row without a value"
        return self._error(
            f"the rows differ in {title}, but cannot be joined by it: {where} {problem}",
            f"give each sample its own key in both files; {_IN_ORDER}",
        )

    @property
    def _has_two_lists(self) -> bool:
        return min(len(self.inputs.files), len(self.labels.files)) > 1

    def _compare_files(self) -> SharedColumn:
        ours, theirs = (np.array(side.files, object) for side in (self.inputs, self.labels))
        return SharedColumn(FILE_NAMES, ours, theirs)

    def _pair_files(self) -> RowPairs:
        """Pair the files by their names, and their rows by position."""
        inputs, labels = self.inputs, self.labels
        if not self._has_two_lists:
            self._require_known_order()
            self._require_equal_lengths()
            return RowPairs()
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
        pairs = self._join([files], [])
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


def _show(columns: Sequence[NDArray[Any]], rows: Indices) -> str:
    keys = zip(*(spell_keys(column[rows]) for column in columns), strict=True)
    return ", ".join("/".join(parts)[:80] for parts in keys)


def _list_rows(lengths: Sequence[int], files: Indices) -> Indices:
    """Return the rows of some files, counted over all files."""
    counts = np.take(lengths, files)
    shifts = np.cumsum(lengths)[files] - np.cumsum(counts)
    rows: Indices = np.arange(counts.sum()) + np.repeat(shifts, counts)
    return rows
