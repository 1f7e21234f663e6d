"""Reads and assigns the variables of the frame that runs a loop."""

from __future__ import annotations

import ctypes
import inspect
import sys
from types import FrameType
from typing import Any

from mpidl.base.usercode.loop_exit import is_leaving_loop
from mpidl.torch.resume.liveness import HIDDEN_GLOBAL, Need, find_need

_HAS_PROXY = sys.version_info >= (3, 13)  # `f_locals` writes through to the frame (PEP 667)


def script_frames() -> list[FrameType]:
    """Return the innermost frames outside of mpidl, up to one that is no generator or wrapper."""
    frames = []
    frame = sys._getframe(1)
    while frame.f_back is not None:
        if not str(frame.f_globals.get("__name__")).startswith("mpidl."):
            code = frame.f_code
            if not (code.co_flags & inspect.CO_GENERATOR or code.co_name == "__next__"):
                break
            frames.append(frame)
        frame = frame.f_back
    return [*frames, frame]


def script_frame() -> FrameType:
    """Return the innermost frame that belongs neither to mpidl nor to a wrapper such as tqdm."""
    return script_frames()[-1]


class FrameReference:
    """A weak reference to a running frame, which Python does not provide.

    A strong one would keep an iterator in the frame's variables alive after the function returns.
    """

    def __init__(self, frame: FrameType) -> None:
        self._id = id(frame)
        self._code = frame.f_code
        self._offset = frame.f_lasti
        self.globals = frame.f_globals

    def find(self) -> FrameType | None:
        """Return the frame, or None if it is not among the callers."""
        frame: FrameType | None = sys._getframe(1)
        while frame is not None and (id(frame) != self._id or frame.f_code is not self._code):
            frame = frame.f_back
        return frame

    def view(self, *, has_globals: bool = True) -> FrameView:
        """Return the variables; only the global ones if the frame has returned."""
        return FrameView(self.find(), self.globals if has_globals else {})

    def need(self, name: str) -> Need:
        """Return whether the code reads a variable first, from where this reference was made."""
        return find_need(self._code, self._offset, name)

    def is_leaving_loop(self) -> bool:
        """Return whether the frame is executing a `break` or a `return` within a loop."""
        frame = self.find()
        return frame is not None and is_leaving_loop(frame)


class FrameView(dict[str, Any]):
    """A copy of the global and local variables of a frame, with a method that assigns them.

    A global variable that has the name of a local one is listed as "global NAME".

    Attributes:
        local_names: The local variables of a function, whether they are assigned or not.
    """

    def __init__(self, frame: FrameType | None, global_values: dict[str, Any]) -> None:
        self._frame = frame
        self._globals = global_values
        self.local_names: set[str] = set()
        local: Any = {} if frame is None else frame.f_locals
        if frame is not None and frame.f_code.co_flags & inspect.CO_OPTIMIZED:  # a function
            code = frame.f_code
            self.local_names = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
        variables = {name: it for name, it in global_values.items() if name not in self.local_names}
        variables.update(local)
        hidden = sorted(self.local_names & global_values.keys())
        for name, value in variables.items():
            # Besides Python's own names, this omits the temporaries of pytest's assertions.
            if name.isidentifier() and not name.startswith("__") and value is not local:
                self[name] = value
        self.update({HIDDEN_GLOBAL + name: global_values[name] for name in hidden})
        is_held = any(value is local for value in variables.values())  # as by `config = locals()`
        if self.local_names and not _HAS_PROXY and not is_held:
            local.clear()  # this copy would keep the tensors of a batch alive

    def assign(self, name: str, value: Any) -> None:
        """Set a variable."""
        self[name] = value
        if self._frame is None or name not in self.local_names:
            self._globals[name.removeprefix(HIDDEN_GLOBAL)] = value
            return
        self._frame.f_locals[name] = value
        if not _HAS_PROXY:
            ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(self._frame), ctypes.c_int(0))
