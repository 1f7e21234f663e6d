"""Notices that `python -m mpi4py` will abort the job, which it does after all exit handlers."""

import sys
from collections.abc import Callable
from types import ModuleType


def on_abort_status(mpi: ModuleType, callback: Callable[[], None]) -> None:
    """Call `callback` when mpi4py's runner records that the program has failed."""
    set_status = getattr(mpi, "_set_abort_status", None)
    if set_status is None or "mpi4py.run" not in sys.modules:
        return

    def notify(status: int) -> None:
        callback()
        set_status(status)

    vars(mpi)["_set_abort_status"] = notify
