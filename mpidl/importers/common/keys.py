"""Compares the keys of two files, which may spell them differently: 7, 007, a/case_7.nc."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import partial
from itertools import product, takewhile
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from mpidl.data.schema.ranges import Indices

GAP = -1  # the code of a missing key
ROUNDING = 1e-5  # relative, as a table with six digits has it
_FOLDERS = 3  # trailing parts of a path that may identify a file
_SUFFIX = re.compile(r"(?<=.)\.[a-z]\w{0,5}(\.(gz|bz2|xz|zst))?\Z")
_WORDS = re.compile(r"[1-9][0-9]*|0(?![0-9])|[^\W\d_]+")
Texts = Sequence[str]


class Match(IntEnum):
    """How much of their spelling two keys must ignore to match."""

    EXACT = 0  # only case, leading zeros and rounding
    NAME = 1  # the folder
    STEM = 2  # the suffix too
    PARTIAL = 3  # most keys have no partner in any spelling
    NUMBERS = 4  # all but the parts that vary
    CHANCE = 5  # and most numbers repeat


class KeyCodes(NamedTuple):
    """An integer for each key of two files, which is equal for keys that mean the same."""

    inputs: Indices
    labels: Indices

    @property
    def is_aligned(self) -> bool:
        """Whether both files have the same keys in the same order."""
        return bool(np.array_equal(self.inputs, self.labels))

    @property
    def is_permutation(self) -> bool:
        """Whether both files have each key equally often."""
        return bool(np.array_equal(np.sort(self.inputs), np.sort(self.labels)))

    @property
    def is_unique(self) -> bool:
        """Whether no key is missing or repeated in either file."""
        return all(map(are_distinct, self))

    @property
    def shared(self) -> int:
        """The number of distinct keys that both files have."""
        return _count(self.inputs) + _count(self.labels) - _count(np.concatenate(self))

    @property
    def mostly_match(self) -> bool:
        """Whether at least half of the keys of the shorter file have a partner."""
        return 2 * self.shared >= min(map(len, self))


def are_distinct(codes: Indices) -> bool:
    """Return whether no key of one file is missing or repeated."""
    return _count(codes) == len(codes)


def _count(codes: Indices) -> int:
    return int(np.count_nonzero(np.bincount(codes[codes > GAP])))


def is_running(keys: NDArray[Any]) -> bool:
    """Return whether keys count the rows from 0 or 1, judging by up to 1,000 of them."""
    rows = np.arange(0, len(keys), 1 + len(keys) // 1000)
    return any(spell_keys(keys[rows]) == spell_keys(rows + start) for start in (0, 1))


def encode_keys(
    inputs: NDArray[Any], labels: NDArray[Any], *, ignores_words: bool = False
) -> tuple[KeyCodes, Match]:
    """Return the codes of two vectors of numbers, times or strings.

    Args:
        ignores_words: Let x_7 match y_7, as in two lists of files.
    """
    kinds = {inputs.dtype.kind, labels.dtype.kind}
    if kinds <= {*"iub"} or kinds == {"M"}:
        return _encode_exactly(inputs, labels), Match.EXACT
    if kinds <= {*"iubf"}:
        return _encode_floats(inputs.astype(np.float64), labels.astype(np.float64)), Match.EXACT
    return _encode_texts(spell_keys(inputs), spell_keys(labels), ignores_words)


def combine_keys(columns: Sequence[KeyCodes]) -> KeyCodes:
    """Return the codes of a key that has several columns, any of which may have gaps."""
    combined = np.zeros(sum(map(len, columns[0])), np.int64)
    for column in columns:
        codes = np.concatenate(column) - GAP
        combined = np.unique(combined * (codes.max() + 1) + codes, return_inverse=True)[1]
    return KeyCodes(*np.split(combined, [len(columns[0].inputs)]))


def spell_keys(keys: NDArray[Any]) -> list[str]:
    """Return keys as strings without surrounding spaces; "" for a missing key."""
    if keys.dtype.kind == "M":
        return ["" if key is None else str(key) for key in keys.astype("M8[us]").tolist()]
    texts = []
    for key in keys.tolist():
        if isinstance(key, bytes):
            texts.append(key.decode(errors="replace").strip())
        elif isinstance(key, float) and key.is_integer():
            texts.append(str(int(key)))
        else:
            texts.append("" if key is None or key != key else str(key).strip())
    return texts


def _encode_exactly(inputs: NDArray[Any], labels: NDArray[Any]) -> KeyCodes:
    if inputs.dtype.kind != "M":  # NumPy would join int64 and uint64 as floats
        inputs, labels = inputs.astype(np.int64), labels.astype(np.int64)
    values = np.concatenate([inputs, labels])
    codes = np.unique(values, return_inverse=True)[1]
    codes[values != values] = GAP
    return KeyCodes(*np.split(codes, [len(inputs)]))


def _encode_floats(inputs: NDArray[np.float64], labels: NDArray[np.float64]) -> KeyCodes:
    """Give one code to close fractions, such as 0.1 in float32 and in a text."""
    values = np.concatenate([inputs, labels])
    distinct, codes = np.unique(values, return_inverse=True)
    is_input = np.isin(distinct, inputs)
    is_label = np.isin(distinct, labels)
    steps = np.diff(distinct)
    is_close = (steps <= ROUNDING * np.abs(distinct[1:])) & (is_input != is_label)[1:]
    is_close &= (is_input[1:] != is_input[:-1]) & (is_label[1:] != is_label[:-1])
    is_close &= (distinct[1:] % 1 != 0) | (distinct[:-1] % 1 != 0)
    neighbors = np.pad(steps, 1, constant_values=np.inf)
    is_close &= ~(4 * steps >= np.fmin(neighbors[:-2], neighbors[2:]))
    low, high = distinct[:-1][is_close], distinct[1:][is_close]
    is_close[is_close] = _rounds_to(low, high) | _rounds_to(high, low)
    codes = np.cumsum(np.append(False, ~is_close))[codes]
    if (values % 1 > 0).any() and _is_rounded_copy(inputs, labels):  # also of close values
        codes[len(inputs) :] = codes[: len(inputs)]
    codes[np.isnan(values)] = GAP
    return KeyCodes(*np.split(codes, [len(inputs)]))


def _rounds_to(fine: NDArray[np.float64], coarse: NDArray[np.float64]) -> NDArray[np.bool_]:
    """Return which values become their counterparts in float32, or with fewer digits."""
    with np.errstate(all="ignore"):
        single = fine.astype(np.float32)
        scale = 10 ** np.floor(np.log10(np.abs(fine)))
        forms = [np.round(fine / scale, digits) * scale for digits in range(4, 13)]
    forms += [single, single.astype(str).astype(np.float64)]
    return np.asarray(np.isclose(forms, coarse, 1e-14, 0).any(axis=0))


def _is_rounded_copy(inputs: NDArray[np.float64], labels: NDArray[np.float64]) -> bool:
    """Return whether one vector has, in each row, its value that is nearest to the other's."""
    if len(inputs) != len(labels) or not np.allclose(inputs, labels, ROUNDING, 0, equal_nan=True):
        return False
    inputs, labels = inputs[np.isfinite(inputs)], labels[np.isfinite(inputs)]
    errors = np.abs(inputs - labels)
    for fine, coarse in (inputs, labels), (labels, inputs):
        grid = np.concatenate([[-np.inf], np.unique(coarse), [np.inf]])
        above = grid.searchsorted(fine)
        nearest = np.minimum(grid[above] - fine, fine - grid[above - 1])
        is_far = errors > nearest  # both vectors may have been rounded
        if _rounds_to(fine[is_far], coarse[is_far]).all():
            return bool(errors.max() <= np.ptp(inputs) * (0.25 / len(inputs) + ROUNDING))
    return False


def _encode_texts(inputs: Texts, labels: Texts, ignores_words: bool) -> tuple[KeyCodes, Match]:
    """Return the codes of the strictest spelling in which the most keys have a partner."""
    best, match = _number(inputs, labels), Match.EXACT
    counts = [_count(codes) for codes in best]
    spellings = _list_spellings(inputs, labels, ignores_words)
    while best.shared < min(counts) and (spelling := next(spellings, None)):
        codes = _number(*spelling[1:])
        if codes.shared > best.shared and [_count(each) for each in codes] == counts:
            best, match = codes, spelling[0]
    return best, match


def _number(inputs: Sequence[Hashable], labels: Sequence[Hashable]) -> KeyCodes:
    known: dict[Hashable, int] = {"": GAP}

    def encode(keys: Sequence[Hashable]) -> Indices:
        return np.array([known.setdefault(key, len(known) - 1) for key in keys], np.int64)

    return KeyCodes(encode(inputs), encode(labels))


def _list_spellings(
    inputs: Texts, labels: Texts, ignores_words: bool
) -> Iterator[tuple[Match, Sequence[Hashable], Sequence[Hashable]]]:
    """Yield both lists in forms that ignore more and more of their spelling."""
    yield Match.EXACT, list(map(_canonical, inputs)), list(map(_canonical, labels))
    if any(mark in text for text in (*inputs[:9], *labels[:9]) for mark in "./\\"):
        for match, depth in product((Match.NAME, Match.STEM), range(_FOLDERS, 0, -1)):
            form = partial(_path_end, depth=depth, suffix=match == Match.NAME)
            yield match, list(map(form, inputs)), list(map(form, labels))
    fewer, more = sorted(map(_find_fixed_words, (inputs, labels)), key=len)
    if not (ignores_words or fewer <= more):  # test_7 is not train_7
        return
    ours, titles = _find_varying_parts(inputs)
    theirs, wanted = _find_varying_parts(labels)
    if titles and sorted(set(titles)) == sorted(titles) == sorted(wanted):
        # x_run1_seed2.h5 matches y_seed2_run1.h5
        ours = [tuple(key[titles.index(title)] for title in wanted) for key in ours]
    yield Match.NUMBERS, ours, theirs


def _find_fixed_words(names: Texts) -> set[str]:
    """Return the words that all names have, in the parts of their paths that differ."""
    paths = [re.split(r"[/\\]", _SUFFIX.sub("", name.casefold())) for name in names if name]
    same = set(paths[0]).intersection(*paths) if len(paths) > 1 else set()
    words = [set(_WORDS.findall(" ".join(set(path) - same))) for path in paths]
    return set.intersection(*words) if words else set()


def _canonical(text: str) -> Hashable:
    if text[:1].isdigit() and "_" not in text:
        for convert in int, float:
            with suppress(ValueError):
                return convert(text)
    return text.casefold()


def _path_end(text: str, depth: int, suffix: bool) -> Hashable:
    end = "/".join(text.casefold().replace("\\", "/").split("/")[-depth:])
    return _canonical(end if suffix else _SUFFIX.sub("", end))


def _find_varying_parts(names: Texts) -> tuple[list[tuple[str, ...]], list[str]]:
    """Return the words and numbers that distinguish names, and the fixed word before each.

    For x_01.h5 and x_02.h5, these are [("1",), ("2",)] and ["x"].
    """
    parts = [_WORDS.findall(name) for name in names]
    if len(set(map(len, parts))) > 1:
        start = _count_common(parts)
        end = _count_common([words[::-1] for words in parts])
        return [tuple(words[start : len(words) - end]) for words in parts], []
    titles = {}  # by column, because a folder may repeat the number of its file
    title = ""
    for column in zip(*parts, strict=True):
        if len(set(column)) == 1:
            title = column[0]
        else:
            titles[column] = title
    return list(zip(*titles, strict=True)) or [()] * len(names), list(titles.values())


def _count_common(parts: Sequence[Texts]) -> int:
    """Return the number of words with which all lists begin."""
    return len(list(takewhile(lambda words: len(set(words)) == 1, zip(*parts, strict=False))))
