"""Sample jobs, and a folder in which their batch scripts run."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.mock_commands import executable

REACH_LIMIT = "kill -USR1 $PPID\n"  # the warning before the time limit, to the supervisor
# A mock mpirun: its first start waits for the signal and saves, its second start finishes
TRAINER = f"""#!/bin/bash
[ "$1" != --version ] || exit 0
trap 'echo saved >>"$FOLDER/saved"; exit 75' USR1
echo $$ >"$FOLDER/pid"
echo "$@" >>"$FOLDER/started"
[ -f "$FOLDER/saved" ] && echo '{{"status": 0}}' && exit 0
{REACH_LIMIT}for _ in $(seq 1000); do sleep 0.05; done
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """With stand-ins for every command of the scripts: all note their arguments."""
    for name in ("scontrol", "qsub"):
        note = f'[[ $* = *show* ]] || echo {name} "$@" >>"$FOLDER/calls"; echo 124.server\n'
        executable(tmp_path / name, f"#!/bin/bash\n{note}")
    executable(tmp_path / "mpirun", TRAINER)
    executable(tmp_path / "srun", "#!/bin/sh\n")
    flux = (
        '#!/bin/bash\ncase "$*" in\n    run*) exec mpirun "$@" ;;\n'
        '    "job killall"*) kill -USR1 "$(cat "$FOLDER/pid")" ;;\n'
        '    *) echo flux "$@" >>"$FOLDER/calls"; echo f124 ;;\nesac\n'
    )
    executable(tmp_path / "flux", flux)
    return tmp_path


JOBS = {
    "slurm": {"SLURM_JOB_ID": "12", "SLURM_ARRAY_JOB_ID": "11", "SLURM_ARRAY_TASK_ID": "1",
              "SLURM_NTASKS": "8"},
    "pbs": {"PBS_ARRAY_INDEX": "1", "PBS_NODEFILE": "nodes"},
    "lsf": {"LSB_JOBINDEX": "2", "LSB_DJOB_HOSTFILE": "nodes"},
    "flux": {"MPIDL_TASK": "1"},
}  # fmt: skip
AGAIN = {
    "slurm": (0, "scontrol requeue 11_1\n"),
    "pbs": (0, "qsub -v MPIDL_TASK=1 {job}\n"),
    "lsf": (75, ""),  # LSF does it by the exit status
    "flux": (0, "flux --parent batch --env=MPIDL_TASK=1 {job}\n"),
}
