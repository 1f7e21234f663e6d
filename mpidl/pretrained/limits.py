"""Limits on untrusted text, which apply before it is tokenized."""

from __future__ import annotations

from collections.abc import Callable

from mpidl.errors import DataError

MAX_CHARACTERS = 1 << 22  # per call of a tokenizer, which needs about 250 bytes for each
SHORT_TEXT = 1 << 13  # characters that are tokenized without looking for a shorter part
_LONGEST_PIECE = 1 << 18  # characters that are tokenized at once if they have no space
Tokenize = Callable[[str], list[int]]


def check_characters(text: str) -> None:
    """Raise `DataError` if a text is too long to be tokenized as a whole."""
    if len(text) > MAX_CHARACTERS:
        raise DataError(
            f"the text is too long: it has {len(text):,} characters, but at most "
            f"{MAX_CHARACTERS:,} can be tokenized",
            remedy="shorten or split it",
            where="",
            option="--truncate",
        )


def clip_text(text: str, tokens: int, tokenize: Tokenize, *, keeps_end: bool = False) -> str:
    """Return the text, or a part that has its first `tokens` tokens and at least one more.

    A cut can change the tokens near it. The part is therefore doubled until that leaves the wanted
    tokens unchanged.

    Args:
        keeps_end: Keep the last tokens instead.
    """
    size = max(SHORT_TEXT // 2, 2 * tokens)
    previous: list[int] = []
    while size < len(text) > SHORT_TEXT and size <= MAX_CHARACTERS:
        part = text[:size]
        if keeps_end:  # the tokens of a word depend on where it starts
            part = text[max(text.rfind(" ", 0, -size), len(text) - MAX_CHARACTERS, 0) :]
        ids = tokenize(part)
        wanted = ids[-tokens - 1 :] if keeps_end else ids[: tokens + 1]
        if len(wanted) > tokens and wanted == previous:
            return part
        previous = wanted
        size *= 2
    check_characters(text)
    return text


def find_shorter(texts: list[str], tokenize: Tokenize) -> int:
    """Return the index of the first text with the fewest tokens, which are counted in pieces."""
    counts = [0] * len(texts)
    positions = [0] * len(texts)
    while True:
        index = counts.index(min(counts))
        text = texts[index]
        start = positions[index]
        if start >= len(text):
            return index
        stop = text.find(" ", start + SHORT_TEXT, start + _LONGEST_PIECE)
        positions[index] = start + _LONGEST_PIECE if stop < 0 else stop
        counts[index] += len(tokenize(text[start : positions[index]]))
