"""The rules by which a job finds the checkpoints of a script. They differ between releases.

These heuristics are frozen: a new case gets an option, not another rule.
"""

from __future__ import annotations

from dataclasses import dataclass

from mpidl.compat import differences
from mpidl.launch.settings import ScriptLaunch


@dataclass(frozen=True)
class CheckpointRules:
    """The rules of one job. With neither of them, as in 0.5.0, the newest matching file is used.

    Attributes:
        guards_files: Since 0.6.0: a job locks its checkpoints, and rejects those of unknown runs.
        separates_runs: Since 0.7.0: runs own their wildcard folders, the user's own arguments may
            choose a checkpoint, and a restart prefers files with an optimizer.
    """

    guards_files: bool
    separates_runs: bool


def resolve_rules(settings: ScriptLaunch | None = None) -> CheckpointRules:
    """Return the rules that `MPIDL_COMPAT` and the release of a job's batch script select."""
    if differences.RUN_RECORDS.is_restored:
        return CheckpointRules(guards_files=False, separates_runs=False)
    return CheckpointRules(
        guards_files=settings is None or not settings.has_legacy_batch_script,
        separates_runs=not differences.NEWEST_FILE.is_restored,
    )
