"""Registry and detection of batch schedulers."""

from __future__ import annotations

import shutil

from mpidl.base.environment import current_image
from mpidl.base.registry import Registry
from mpidl.cluster.schedulers.base import BY_HAND, INSTALL_OUTSIDE, JobRequest, Scheduler
from mpidl.errors import PlatformError

SCHEDULERS: Registry[type[Scheduler]] = Registry(
    "batch system",
    "cluster.scheduler",
    {
        "slurm": "mpidl.cluster.schedulers.slurm:Slurm",
        "pbs": "mpidl.cluster.schedulers.pbs:Pbs",
        "lsf": "mpidl.cluster.schedulers.lsf:Lsf",
        "flux": "mpidl.cluster.schedulers.flux:Flux",
    },
)


# Submit commands of unsupported schedulers
UNKNOWN = {
    "condor_submit": "HTCondor",
    "oarsub": "OAR",
    "pjsub": "Fujitsu TCS",
    "llsubmit": "LoadLeveler",
    "msub": "Moab",
}


def find_scheduler(name: str = "") -> Scheduler:
    """Return the batch scheduler `name`; if it is empty, detect the scheduler from the PATH.

    Raises:
        PlatformError: No supported scheduler was found.
    """
    if name:
        return SCHEDULERS[name]()
    for known in sorted(SCHEDULERS, key=lambda known: not SCHEDULERS[known].hides_others()):
        if shutil.which(SCHEDULERS[known].COMMAND):
            scheduler = SCHEDULERS[known]()
            scheduler.check()
            return scheduler
    for command, system in UNKNOWN.items():
        if shutil.which(command):
            raise PlatformError(f"{system} ({command}) is not supported", remedy=BY_HAND)
    if current_image():
        what = f"the batch system's commands are not available in the image {current_image()}"
        raise PlatformError(what, remedy=f"{INSTALL_OUTSIDE} (docs/reference/containers.md)")
    commands = ", ".join(SCHEDULERS[known].COMMAND for known in SCHEDULERS)
    raise PlatformError(
        f"there is no batch system here: none of {commands} is on the PATH",
        remedy="run this on a login node of the cluster (module load slurm?); on a machine without "
        "a batch system, start a script with mpidl launch --nproc-per-node N SCRIPT, and a run "
        "with mpirun -n N mpidl train RUN.toml",
    )


__all__ = ["SCHEDULERS", "JobRequest", "Scheduler", "find_scheduler"]
