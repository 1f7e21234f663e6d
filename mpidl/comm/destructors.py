"""Lets a rank run the destructors of its program before it waits for the other ranks at exit.

A master may stop its workers in the `__del__` of a global. Python calls that method only after all
exit handlers, so a barrier in such a handler would wait for the workers forever.
"""

from __future__ import annotations

import dis
import gc
import sys
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, GeneratorType
from typing import TYPE_CHECKING

from mpidl.comm import mpi
from mpidl.usercode.local import is_installed

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def has_pending_destructors() -> bool:
    """Return whether the user's files have code that runs when a living object is released."""
    files = {code.co_filename for code in _list_destructors()}
    return not all(file.startswith("<frozen") or is_installed(Path(file)) for file in files)


def _list_destructors() -> Iterator[CodeType]:
    """Yield the `__del__` methods, and the suspended generators that have a `try` or `with`."""
    kinds: dict[int, type] = {}
    for value in gc.get_objects():
        kinds[id(type(value))] = type(value)
        if type(value) is GeneratorType and value.gi_suspended:
            operations = {entry.opname for entry in dis.get_instructions(value.gi_code)}
            if "PUSH_EXC_INFO" in operations:
                yield value.gi_code
    for kind in kinds.values():
        for base in kind.__mro__:
            if isinstance(method := vars(base).get("__del__"), FunctionType):
                yield method.__code__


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
