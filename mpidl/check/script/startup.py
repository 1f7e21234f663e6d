"""Sets up every Python process of a trial at its start, through `sitecustomize`."""

from __future__ import annotations

import os
import sys
from typing import Any

import msgspec

from mpidl.base.environment import TRIAL
from mpidl.base.files.confinement import confine_writes
from mpidl.base.files.decoding import decode_json
from mpidl.base.patches.imports import after_import
from mpidl.check.script.guard import WriteGuard
from mpidl.check.script.records import TrialPlan
from mpidl.launch.files.access import observe_native_files


def enter_trial() -> None:
    """Guard this process's writes, and record its steps once it imports PyTorch."""
    plan = decode_json(TRIAL.value, TrialPlan)
    guard = WriteGuard(plan)
    # The guard explains a blocked write, but only the kernel sees those of native code. Only the
    # launcher is confined, and the ranks inherit its domain: processes in separate domains cannot
    # read each other's memory, as MPI does within a node.
    if not plan.is_entered:
        if not confine_writes([plan.mirror, plan.records, *plan.writable, "/dev", "/proc"]):
            guard.note("unconfined")
        entered = msgspec.structs.replace(plan, is_entered=True)
        os.environ[TRIAL.name] = msgspec.json.encode(entered).decode()
    sys.addaudithook(guard.audit)

    def on_torch(torch: Any) -> None:
        from mpidl.check.script.recorder import StepRecorder

        StepRecorder(guard).install()

    observe_native_files(guard.on_native_open)
    after_import("torch", on_torch)
