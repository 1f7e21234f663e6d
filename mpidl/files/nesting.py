"""Finds JSON that is nested too deeply, or has too many containers, before it is parsed."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

MAX_DEPTH = 100  # levels of JSON arrays and objects
MAX_CONTAINERS = 1 << 22  # arrays and objects of one JSON value; each takes about 70 bytes
_BLOCK = 1 << 18
_STEPS = np.zeros(256, np.int8)
_STEPS[list(b"[{")] = 1
_STEPS[list(b"]}")] = -1
_NOT_BRACKETS = bytes(set(range(256)) - set(b'[]{}"'))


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
