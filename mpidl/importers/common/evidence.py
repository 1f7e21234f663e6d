"""Finds the columns that may pair inputs with labels, and ranks them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations, product
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.importers.common.keys import (
    KeyCodes,
    Match,
    are_distinct,
    combine_keys,
    encode_keys,
    is_running,
)

MAX_RENAMED = 32  # columns of each side whose values are compared whatever their names
MAX_PARTS = 6  # shared columns among which those that spoil their combination are sought
FEW = 8  # so many values of any two columns may be equal by chance
PROBES = 16  # values that show whether two columns are worth a comparison


class KeyColumns(NamedTuple):
    """The columns of one side, except the labels.

    Attributes:
        read: Returns a column; None unless it has one value for each sample.
        identifies: Returns whether the name or type of a column denotes an id or a time.
    """

    names: Sequence[str]
    read: Callable[[str], NDArray[Any] | None]
    identifies: Callable[[str], bool]

    def only_ids(self) -> KeyColumns:
        """Return the columns that denote ids or times."""
        return self._replace(names=list(filter(self.identifies, self.names)))


@dataclass(frozen=True, eq=False)
class SharedColumn:
    """Values that the inputs and the labels both have.

    Attributes:
        name: The name in the inputs; "" for the names of two lists of files.
        identifies: Whether its name or type shows that it is a key, as for an id or a time.
        is_weak: Whether other keys take precedence, as over the row numbers of pandas.
        may_be_reset: Whether it holds row numbers, which a program may have assigned anew.
        partner: The name in the label files, if it is another.
        at_best: The strictest match that it can count as.
        parts: The columns of a compound key, whose values are then codes.
    """

    name: str
    inputs: NDArray[Any]
    labels: NDArray[Any]
    identifies: bool = False
    is_weak: bool = False
    may_be_reset: bool = False
    partner: str = ""
    at_best: Match = Match.EXACT
    parts: Sequence[SharedColumn] = ()

    @property
    def columns(self) -> Sequence[SharedColumn]:
        """The parts of a compound key, or this column."""
        return self.parts or [self]

    @property
    def arguments(self) -> list[str]:
        """The values of --key that select this key."""
        return ["=".join(filter(None, (c.name, c.partner))) for c in self.columns]

    @property
    def title(self) -> str:
        """The name in messages."""
        return " and ".join(repr(name) if name else "the file names" for name in self.arguments)

    @cached_property
    def _encoded(self) -> tuple[KeyCodes, Match]:
        return encode_keys(self.inputs, self.labels, ignores_words=not self.name)

    @property
    def codes(self) -> KeyCodes:
        """The comparable form of the values."""
        return self._encoded[0]

    @cached_property
    def match(self) -> Match:
        """How strictly the values match."""
        is_partial = self.codes.is_unique and not self.codes.mostly_match
        return max(Match.PARTIAL if is_partial else self._encoded[1], self.at_best)

    @cached_property
    def running_sides(self) -> int:
        """The number of sides on which it only counts the rows. With 2, it is their position."""
        return is_running(self.inputs) + is_running(self.labels)

    @cached_property
    def is_key(self) -> bool:
        """Whether it is meant to identify the rows, even if some values repeat."""
        return self.identifies or (any(map(are_distinct, self.codes)) and self.codes.mostly_match)

    @property
    def is_quantity(self) -> bool:
        """Whether it is a measurement before and after a step, and so no evidence."""
        sides = self.inputs, self.labels
        if self.identifies or any(side.dtype.kind != "f" for side in sides):
            return False
        is_sorted = any(len(side) > 4 and (np.diff(side) >= 0).all() for side in sides)
        distinct = min(len(np.unique(codes)) for codes in self.codes)
        is_scattered = 10 * self.codes.shared < distinct and 2 * distinct > min(map(len, sides))
        return is_scattered and not is_sorted and bool((self.inputs % 1 > 0).any())

    @property
    def rank(self) -> tuple[int, ...]:
        """A sort key that puts the strongest evidence first."""
        flags = self.is_weak, self.running_sides == 2, not self.identifies
        return *flags, self.match, bool(self.partner), -self.codes.shared

    def outranks(self, other: SharedColumn) -> bool:
        """Return whether this key decides even if `other` pairs the rows differently."""
        if other.is_weak and not self.is_weak:
            return other.may_be_reset or other.running_sides == 2 or self.identifies
        if self.running_sides == 2:  # only the position, unless its name calls it an id
            has_names = other.inputs.dtype.kind in "OSU" and are_distinct(other.codes.inputs)
            is_rival = other.is_key or other.codes.is_permutation or has_names
            return self.identifies and not (self.is_weak or is_rival)
        if not (other.is_key and self.identifies):
            return not other.is_key
        if other.partner and not self.partner:
            return not (other.identifies and self.running_sides)
        is_rival = other.codes.is_permutation and other.running_sides < 2
        return self.match < other.match or not (other.identifies or is_rival)


def combine_columns(columns: Sequence[SharedColumn]) -> SharedColumn:
    """Return the key that consists of all `columns`."""
    if len(columns) == 1:
        return columns[0]
    return SharedColumn("+", *combine_keys([each.codes for each in columns]), parts=columns)


def find_compound_keys(columns: Sequence[SharedColumn]) -> list[SharedColumn]:
    """Return the combination of columns that identifies the rows and mostly matches, or [].

    A column is omitted only if many more rows then match, so that it is unrelated to the key.
    """
    groups: list[Sequence[SharedColumn]] = [columns, [c for c in columns if c.codes.is_permutation]]
    for omitted in (1, 2) if 2 < len(columns) <= MAX_PARTS else ():
        groups += combinations(columns, len(columns) - omitted)
    keys = []
    for key in (combine_columns(group) for group in groups if len(group) > 1):
        if key.codes.is_unique and key.codes.mostly_match:
            keys.append(key)
            if key.codes.is_permutation:
                break
    most = max((key.codes.shared for key in keys), default=0)
    return [key for key in keys if key.codes.shared > 0.8 * most][:1]


def find_renamed_keys(inputs: KeyColumns, labels: KeyColumns) -> Iterator[SharedColumn]:
    """Yield the unique columns whose values the other side has under another name."""
    if not (candidates := _read_unique(labels)):
        return
    for (name, ours), (partner, theirs) in product(_read_unique(inputs), candidates):
        are_ids = inputs.identifies(name) and labels.identifies(partner)
        if name.casefold() == partner.casefold() or not (are_ids or _overlap(ours, theirs)):
            continue
        # Any two numberings of the rows have the same values.
        is_chance = not are_ids and is_running(np.sort(_as_numbers(theirs)))
        column = SharedColumn(name, ours, theirs, are_ids, is_chance, is_chance, partner)
        is_telling = are_ids or column.codes.is_permutation or column.codes.shared > FEW
        if is_telling and column.codes.mostly_match and column.running_sides < 2:
            yield column


def _read_unique(side: KeyColumns) -> list[tuple[str, NDArray[Any]]]:
    names = sorted(side.names, key=side.identifies, reverse=True)[:MAX_RENAMED]
    columns = ((name, values) for name in names if (values := side.read(name)) is not None)
    # A few repeats are a fault of a key, which must not make it pass for another column.
    return [(n, v) for n, v in columns if len(v) > 1 and len(set(v.tolist())) > 0.9 * len(v)]


def _as_numbers(values: NDArray[Any]) -> NDArray[np.float64]:
    """Return numbers and their strings as floats, and NaN for anything else."""
    try:
        return values.astype(np.float64)
    except ValueError:
        return np.full(len(values), np.nan)


def _overlap(ours: NDArray[Any], theirs: NDArray[Any]) -> bool:
    """Return whether some of the first values of `theirs` are among `ours`, exactly."""
    if ours.dtype.kind != theirs.dtype.kind:
        ours, theirs = _as_numbers(ours), _as_numbers(theirs)
    return bool(np.isin(ours, theirs[:: 1 + len(theirs) // PROBES]).any())
