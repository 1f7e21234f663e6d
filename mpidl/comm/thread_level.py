"""Chooses the thread level that mpidl requests from MPI, and reports settings without effect.

mpi4py's settings do not lower the level: a job that has them in its environment may rely on the
features that need threads.
"""

from __future__ import annotations

import os
import sys
from types import ModuleType

from mpidl.base.environment import THREAD_LEVEL

LOST_FEATURES = (
    "the watchdog cannot identify missing ranks; communication, staging and MPI-IO do not run in "
    "the background; predict does not balance its work between nodes; and fault.mode is unavailable"
)


def requested_level(mpi: ModuleType) -> int:
    """Return the constant of `mpi4py.MPI` for the level to request."""
    return int(getattr(mpi, f"THREAD_{(THREAD_LEVEL.value or 'multiple').upper()}"))


def list_level_notes(mpi: ModuleType, *, has_requested: bool) -> list[str]:
    """Return the notes on the thread level, after MPI has been initialized.

    Args:
        has_requested: Whether mpidl has initialized MPI, and not the program.
    """
    notes = []
    setting = f"{THREAD_LEVEL.name}={THREAD_LEVEL.value}"
    if THREAD_LEVEL.value and mpi.Query_thread() != requested_level(mpi):
        if has_requested:
            notes.append(f"{setting} was requested, but MPI has granted another thread level")
        else:
            notes.append(
                f"{setting} has no effect, because the program has initialized MPI itself\n"
                f"  what to do: also set MPI4PY_RC_THREAD_LEVEL={THREAD_LEVEL.value}"
            )
    if THREAD_LEVEL.value and mpi.Query_thread() < mpi.THREAD_MULTIPLE:
        notes.append(f"without MPI_THREAD_MULTIPLE ({setting}), {LOST_FEATURES}")
    level = THREAD_LEVEL.value or "multiple"
    if has_requested and (overridden := _find_other_setting(level)):
        notes.append(
            f"mpidl requests MPI's thread level {level!r}, and overrides {overridden}\n"
            f"  what to do: choose the level with {THREAD_LEVEL.name}, or remove that setting"
        )
    return notes


def _find_other_setting(level: str) -> str:
    """Return the user's setting with which mpi4py would not request `level`, or ""."""
    name, value = _read_option("threads")
    if value.lower() in ("0", "false", "no", "n", "off"):
        return f"{name}={value}"
    name, value = _read_option("thread_level")
    is_default = value == "multiple" and name not in os.environ
    return "" if value == level or is_default else f"{name}={value}"


def _read_option(option: str) -> tuple[str, str]:
    variable = f"MPI4PY_RC_{option.upper()}"
    if os.environ.get(variable):
        return variable, os.environ[variable]
    return f"mpi4py.rc.{option}", str(getattr(sys.modules["mpi4py"].rc, option))
