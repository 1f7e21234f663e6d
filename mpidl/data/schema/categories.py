"""Decides which spellings are one category: Clay and clay are, but Co and CO may not be."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from unicodedata import normalize

ANY_CASE, EXACT_CASE = "any case", "exact case"  # the values of `ColumnPlan.form` for categories
CASE = "letter case"  # begins the keys of `Field.reference` with these values, if there is no plan
_PLAIN = re.compile(r"(?=(?:.*?[^\W\d_]){4})[^\W\d_]+(?:[ '_-]+[^\W\d_]+)*|(?i:yes|no|on|off)")
_SEPARATOR = re.compile(r"(?<=[^\W\d_])[\s_-]+(?=[^\W_])")  # but A- is not A, nor 1-2 "1 2"


def _fold(word: str) -> str:
    """Return a word without its letter case, its kind of separators and a final period."""
    return _SEPARATOR.sub(" ", normalize("NFKC", word).casefold()).removesuffix(".")


def _key(word: str, form: str | None) -> str:
    if form == ANY_CASE:
        return _fold(word)
    return word.casefold() if form != EXACT_CASE and _PLAIN.fullmatch(word) else word


def merge_spellings(counts: Mapping[str, int], form: str | None) -> set[str]:
    """Return the most frequent spelling of each category, given the count of each spelling."""
    ranked = sorted(counts, key=lambda word: (counts[word], word))
    return set({_key(word, form): word for word in ranked}.values())


def find_case_twins(words: Collection[str]) -> tuple[str, str] | None:
    """Return two words that differ only in letter case or separators, if there are any."""
    seen: dict[str, str] = {}
    for word in sorted(words):
        if (twin := seen.setdefault(_fold(word), word)) != word:
            return twin, word
    return None


def match_spelling(words: Collection[str], form: str | None) -> Callable[[str], str]:
    """Return a function that spells a cell as in `words`, or leaves it if it is not among them."""
    by_key: dict[str, list[str]] = {}
    for word in words:
        by_key.setdefault(_key(word, form), []).append(word)

    def match(cell: str) -> str:
        candidates = by_key.get(_key(cell, form), [])
        return candidates[0] if len(candidates) == 1 else cell

    return match
