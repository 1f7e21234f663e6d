"""Sets up every Python process of a trial at its start, through `sitecustomize`."""

from __future__ import annotations

import sys
from typing import Any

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
    # The guard explains a blocked write, but only the kernel sees those of native code.
    confine_writes([plan.mirror, plan.records, *plan.writable, "/dev", "/proc"])
    guard = WriteGuard(plan)
    sys.addaudithook(guard.audit)

    def on_torch(torch: Any) -> None:
        from mpidl.check.script.recorder import StepRecorder

        StepRecorder(guard).install()

    observe_native_files(guard.on_native_open)
    after_import("torch", on_torch)
