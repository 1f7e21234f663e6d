"""Lets a rank run the destructors of its program before it waits for the other ranks at exit.

A master may stop its workers in the `__del__` of a global. Python calls that method only after all
exit handlers, so a barrier in such a handler would wait for the workers forever.
"""

from __future__ import annotations

import gc
import sys
from pathlib import Path
from types import FunctionType
from typing import TYPE_CHECKING

from mpidl.comm import mpi
from mpidl.usercode.local import is_installed

if TYPE_CHECKING:
    from mpi4py import MPI as MPITypes


def has_pending_destructors() -> bool:
    """Return whether an object exists whose `__del__` is in the user's files."""
    for kind in {id(type(value)): type(value) for value in gc.get_objects()}.values():
        for base in kind.__mro__:
            method = vars(base).get("__del__")
            if isinstance(method, FunctionType):
                file = method.__code__.co_filename
                if not (file.startswith("<frozen") or is_installed(Path(file))):
                    return True
    return False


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
