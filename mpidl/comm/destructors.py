"""Lets a rank run the destructors of its program before it waits for the other ranks at exit.

A master may stop its workers in the `__del__` of a global. Python calls that method only after all
exit handlers, so a barrier in such a handler would wait for the workers forever.
"""

from __future__ import annotations

import dis
import gc
import inspect
import sys
from collections.abc import Mapping
from pathlib import Path
from types import FunctionType, GeneratorType
from typing import TYPE_CHECKING

from mpidl.base.usercode.local import is_installed
from mpidl.comm import mpi

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def has_pending_destructors() -> bool:
    """Return whether releasing a living object would run code that may communicate.

    That is a `__del__` method, or a `try` or `with` in a suspended generator. It counts if it is in
    the user's files, or if it belongs to a package that has access to MPI.
    """
    methods: dict[int, object] = {}  # by the id of the class
    for value in gc.get_objects():
        kind = type(value)
        if id(kind) not in methods:
            methods[id(kind)] = inspect.getattr_static(kind, "__del__", None)
        if isinstance(method := methods[id(kind)], FunctionType):
            if _may_communicate(method.__globals__, getattr(value, "__dict__", {})):
                return True
        elif kind is GeneratorType and value.gi_suspended:
            operations = {entry.opname for entry in dis.get_instructions(value.gi_code)}
            frame = value.gi_frame
            if "PUSH_EXC_INFO" in operations and _may_communicate(frame.f_globals, frame.f_locals):
                return True
    return False


def _may_communicate(module: Mapping[str, object], variables: Mapping[str, object]) -> bool:
    if str(module.get("__name__")).partition(".")[0] in ("mpidl", *sys.stdlib_module_names):
        return False
    if not is_installed(Path(str(module.get("__file__", "")))):
        return True
    MPI = mpi.load()
    values = (*module.values(), *variables.values())
    return any(value is MPI or issubclass(type(value), MPI.Comm) for value in values)


def wait_after_destructors(requests: list[MPITypes.Request]) -> None:
    """Complete the requests when Python clears `sys`, which follows the program's modules."""
    vars(sys)["_mpidl_exit_requests"] = _PendingRequests(requests)


class _PendingRequests:
    def __init__(self, requests: list[MPITypes.Request]) -> None:
        self._requests = requests
        self._is_finalized = mpi.load().Is_finalized  # no global is usable in `__del__`

    def __del__(self) -> None:
        if not self._is_finalized():
            for request in self._requests:
                request.Wait()
