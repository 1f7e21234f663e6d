"""Tells how a program has left a `for` loop over a generator."""

from __future__ import annotations

import dis
from types import FrameType


def is_leaving_loop(frame: FrameType) -> bool:
    """Return whether `break` or `return`, and not an exception, is discarding an iterator.

    A generator receives `GeneratorExit` in both cases, but only these statements have an
    instruction that pops the iterator.
    """
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")
