"""Dispatch modes that do not import PyTorch's compiler, which takes seconds."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager
from inspect import unwrap

from torch.utils import flop_counter

from mpidl.base.patches import private
from mpidl.base.patches.untraced import COMPILER_PACKAGE


class EagerDispatchMode(private.TorchDispatchMode):  # type: ignore[misc]
    """A dispatch mode whose handler needs `untraced` if compiled code may reach it.

    PyTorch hides the handlers of other modes from the compiler, and imports it to do so.
    """

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


def counting_flops(counter: flop_counter.FlopCounterMode) -> AbstractContextManager[object]:
    """Return a context that adds to `counter`, for code that has run once already."""
    base = getattr(flop_counter, "_FlopCounterMode", None)
    if base is None or COMPILER_PACKAGE in sys.modules:
        return counter  # type: ignore[no-any-return]
    handler = {"__torch_dispatch__": unwrap(base.__torch_dispatch__)}
    return type("FlopMode", (EagerDispatchMode, base), handler)(counter)  # type: ignore[no-any-return]
