"""Limits on untrusted text, which apply before it is parsed or tokenized."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from mpidl.errors import DataError

MAX_DEPTH = 100  # levels of JSON arrays and objects
MAX_CONTAINERS = 1 << 22  # arrays and objects of one JSON value; each takes about 70 bytes
MAX_CHARACTERS = 1 << 22  # per call of a tokenizer, which needs about 250 bytes for each
SHORT_TEXT = 1 << 13  # characters that are tokenized without looking for a shorter part
_BLOCK = 1 << 18
_STEPS = np.zeros(256, np.int8)
_STEPS[list(b"[{")] = 1
_STEPS[list(b"]}")] = -1
_NOT_BRACKETS = bytes(set(range(256)) - set(b'[]{}"'))
Tokenize = Callable[[str], list[int]]


class JsonStructure:
    """Tracks the strings and the nesting of JSON text that arrives in blocks."""

    def __init__(self) -> None:
        self.depth = 0
        self._in_string = False
        self._is_escaped = False

    def mask_escapes(self, block: bytes) -> bytes:
        """Overwrite the escaped quotes of the next block, which must not be empty."""
        if self._is_escaped:
            block = b"_" + block[1:]
        block = block.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        self._is_escaped = block.endswith(b"\\")
        return block

    def advance(self, masked: bytes) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
        """Return the bytes of a block with its strings set to zero, and the depth after each."""
        codes = np.frombuffer(masked, np.uint8)
        in_string = np.logical_xor.accumulate(codes == ord('"')) ^ self._in_string
        codes = codes * ~in_string
        depths = self.depth + np.cumsum(_STEPS[codes], dtype=np.int64)
        self._in_string = bool(in_string[-1])
        self.depth = int(depths[-1])
        return codes, depths


def find_nesting_problem(data: bytes | bytearray | memoryview) -> str:
    """Return why JSON text must not be parsed, or ""."""
    if isinstance(data, memoryview):
        data = data.tobytes()
    if data.count(b"[") + data.count(b"{") <= MAX_DEPTH:
        return ""
    structure = JsonStructure()
    containers = 0
    for start in range(0, len(data), _BLOCK):
        masked = structure.mask_escapes(bytes(data[start : start + _BLOCK]))
        codes, depths = structure.advance(masked.translate(None, _NOT_BRACKETS) + b" ")
        containers += int((_STEPS[codes] > 0).sum())
        if depths.max() > MAX_DEPTH:
            return f"is nested more than {MAX_DEPTH} levels deep"
        if containers > MAX_CONTAINERS:
            return f"has more than {MAX_CONTAINERS:,} arrays and objects"
    return ""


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
        stop = text.find(" ", start + SHORT_TEXT, start + _BLOCK)
        positions[index] = start + _BLOCK if stop < 0 else stop
        counts[index] += len(tokenize(text[start : positions[index]]))
