"""Data sets in one file: x_train, y_train, x_test, y_test, by the names that people use."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from mpidl.errors import DataError
from mpidl.options import Section

PARTS = {
    "train": ("train", "training", "tr", "trn"),
    "validation": ("val", "valid", "validation", "dev"),
    "test": ("test", "testing", "te", "tst"),
}
_WORDS = {word: part for part, words in PARTS.items() for word in words}
_SHORT = ("x", "y", "images", "labels", "data", "target")  # as in xtrain and Ytest
_ASIDE = ("set", "orig", "split")  # as in train_set_x_orig


class PartOptions(Section, frozen=True):
    """Which samples to read.

    Attributes:
        part: Which data set of a file with arrays such as x_train and x_test: train, validation or
            test (default: 'mpidl shard' makes a data set of each, other commands take the first).
    """

    part: str | None = None


def divide_names(names: Iterable[str]) -> dict[str, dict[str, str]]:
    """The data sets that arrays belong to: part -> field -> name of the array.

    Args:
        names: Names of arrays, or their paths in a file.

    Returns:
        Empty where there are not two parts with the same fields.
    """
    found: dict[str, dict[str, str]] = {}
    for name in names:
        part, field = _read_name(name)
        if part:
            found.setdefault(part, {})[field] = name
    fields = {frozenset(one) for one in found.values()}
    complete = len(found) > 1 and len(fields) == 1
    return {part: found[part] for part in PARTS if part in found} if complete else {}


def plain_field(name: str) -> str:
    """The name of a field without the part that it belongs to: "y" of "y_train"."""
    return _read_name(name)[1]


def _read_name(name: str) -> tuple[str, str]:
    """The part that an array belongs to, if it says so, and its name without."""
    words, part = [], ""
    for word in re.findall(r"[^\W_]+", re.sub(r"([a-z])([A-Z])", r"\1_\2", name)):
        stem, low = _split_word(word.lower())
        words += [stem] if stem else []
        if not part and low in _WORDS:
            part = _WORDS[low]
        elif low not in _ASIDE:
            words.append(word)
    return (part, "_".join(words) or "x") if part else ("", name)


def _split_word(word: str) -> tuple[str, str]:
    """ "x" and "train" of "xtrain", "y" and "test" of "testy"; other words stay whole."""
    for short in _SHORT:
        for rest in (word.removeprefix(short), word.removesuffix(short)):
            if rest != word and rest in _WORDS:
                return short, rest
    return "", word


def choose_part(
    found: Mapping[str, Mapping[str, str]], wanted: str | None, known: Collection[str], where: str
) -> tuple[str, str]:
    """The part to read, and a note where nobody chose it.

    Args:
        found: What `divide_names` returned.
        wanted: By the user.
        known: What a trained model takes: it is not given training data by chance.

    Raises:
        DataError: There is no such part, or it has to be chosen.
    """
    names = ", ".join(found)
    wanted = _WORDS.get(wanted or "", wanted)
    if wanted is None and not known:
        part = next(iter(found))
        return part, f"holds the data sets {names}: this is {part} (--part names another)"
    if wanted is None or wanted not in found:
        what = f"has no part {wanted!r}" if wanted else "holds several data sets"
        raise DataError(
            f"{what}: {names or 'none of its arrays says its part'}",
            file=where,
            option="--part",
            remedy=f"choose one: --part {list(found)[-1]}" if found else "leave out --part",
        )
    return wanted, ""
