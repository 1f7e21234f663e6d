"""Controls inject.c, which makes chosen file calls of a job fail."""

from __future__ import annotations

import atexit
import ctypes
import mmap
import os
import subprocess
import sys
import tempfile
from pathlib import Path


class Plan(ctypes.Structure):
    """The call that fails.

    It is the `countdown`-th `call` on a file below `root` that matches `pattern`, counted over all
    processes. If `is_lasting`, all later calls below `root` fail too; for a full disk only those
    that need space. With `code` 0, the calls are listed in `trace` instead. A negative `code`
    is a signal that the process receives before the call.
    """

    _fields_ = [
        *((name, ctypes.c_int) for name in ("code", "countdown", "is_lasting", "failures")),
        *((name, ctypes.c_int) for name in ("has_stepped", "had_stepped", "traced")),
        ("root", ctypes.c_char * 512),
        ("call", ctypes.c_char * 16),
        ("pattern", ctypes.c_char * 512),
        ("trace", ctypes.c_char * (1 << 22)),
    ]


PLAN = Plan.from_buffer(mmap.mmap(-1, ctypes.sizeof(Plan)))  # forked processes share it


def build_injector(folder):
    """Compile inject.c into a folder, and return the value for LD_PRELOAD."""
    source = Path(__file__).with_name("inject.c")
    library = f"{folder}/inject.so"
    subprocess.run(["cc", "-O1", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


def call_with_injector(module, call):
    """Evaluate a call in a new process and folder that can use `arm`; return its exit status."""
    code = f"from tests.jobs.outages import {module}; raise SystemExit({module}.{call})"
    with tempfile.TemporaryDirectory() as folder:
        environment = os.environ | {"LD_PRELOAD": build_injector(folder), "OMP_NUM_THREADS": "1"}
        environment["PYTHONPATH"] = str(Path(__file__).parents[3])
        return subprocess.call([sys.executable, "-c", code], env=environment, cwd=folder)


def set_plan(root, **fields):
    ctypes.memset(ctypes.byref(PLAN), 0, ctypes.sizeof(PLAN))
    for name, value in (fields | {"root": f"{root}/"}).items():
        setattr(PLAN, name, value.encode() if isinstance(value, str) else value)


def arm():
    """Apply the plan to this process."""
    ctypes.CDLL(None).arm(ctypes.byref(PLAN))
    atexit.register(ctypes.CDLL(None).arm, None)  # MPICH makes file calls after PLAN is unmapped
