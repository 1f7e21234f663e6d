"""Draws jobs for a stub scheduler, with the launchers and setups that users write."""

import json
import sys
import sysconfig
import venv
from pathlib import Path

import numpy as np

from tests.support.mock_commands import executable

WRAPPERS = {
    "plain": 'exec "$@"',
    "logging": 'echo "starting $1" >&2; "$@"',
    "tuned": 'export MPIDL_WATCHDOG=900; exec "$@"',
    "prefixed": f'exec "{Path(sys.executable).parent}/$@"',
    "clearing": 'unset "${!MPIDL_@}"; exec "$@"',
}
ACTIVATE = '[ -z "$SLURM_JOB_ID" ] || source node-env/bin/activate'
SETUPS = (
    [],
    ["export CASE=setup"],
    ["mkdir logs", "export CASE=setup"],  # the job fails at mkdir, since `submit` has run it
    ["mkdir logs", ACTIVATE],
    [ACTIVATE, "mkdir logs"],
)
SCRIPT = """
import json, os, sys

if "--exec" in sys.argv and "CHANGED" not in os.environ:
    os.execve(sys.executable, [sys.executable, *sys.argv], os.environ | {"CHANGED": "1"})
if os.environ["RANK"] == "0":
    seen = {name: os.environ.get(name) for name in ("WORLD_SIZE", "MPIDL_WATCHDOG", "CASE")}
    print(json.dumps(seen | {"arguments": sys.argv[1:], "node": "node-env" in sys.executable}))
"""
RUN = 'data.train = "data"\nmodel.name = "mlp"\ntrain = {epochs = 1, global_batch = 8}\n'
# job.sh RANKS LABEL ARGUMENT...: submit, and then run the batch script as the scheduler would
JOB = """set -e
export PATH=$PWD/bin:$PATH MPIDL_JOBS=$PWD/records MPIDL_WATCHDOG=600
[ "$3" != run.toml ] || mpidl shard samples.npz --out data >&2
mpidl submit --cluster cluster.toml --ranks-per-node "$1" "${@:3}" >&2
SLURM_JOB_ID=41 SLURM_JOB_NUM_NODES=1 SLURM_NTASKS=$1 MPIRUN=mpirun bash records/*.sh
"""
STUB = "#!/bin/sh\ncase $0 in *sbatch) echo 41 ;; *srun) exit 1 ;; esac\n"


def draw_job(rng):
    """Write the files of a job into the working directory, and return its command."""
    arguments = rng.choice((["run.toml"], ["train.py", "--", "a b"], ["train.py", "--", "--exec"]))
    return write_job(rng.choice((1, 2)), rng.choice(["", *WRAPPERS]), rng.choice(SETUPS), arguments)


def write_job(ranks, wrapper, setup, arguments):
    Path("bin").mkdir()
    for name in ("sbatch", "squeue", "sacct", "sinfo", "scontrol", "srun"):
        executable(Path("bin", name), STUB)
    settings = {"scheduler": "slurm", "setup": setup}
    if wrapper:
        executable(Path("wrapper.sh"), f"#!/bin/bash\n{WRAPPERS[wrapper]}\n")
        settings["launcher"] = f"mpirun -n {ranks} ./wrapper.sh"
    if ACTIVATE in setup:
        venv.create("node-env", symlinks=True)
        (packages,) = Path("node-env").glob("lib/*/site-packages")
        shared = sysconfig.get_path("purelib")
        (packages / "shared.pth").write_text(f"import site; site.addsitedir({shared!r})\n")
    lines = (f"cluster.{key} = {json.dumps(value)}\n" for key, value in settings.items())
    Path("cluster.toml").write_text("".join(lines))
    Path("train.py").write_text(SCRIPT)
    Path("run.toml").write_text(RUN)
    Path("job.sh").write_text(JOB)
    np.savez("samples", x=np.eye(16, dtype="f4"), y=np.arange(16) % 2)
    return ["bash", "job.sh", str(ranks), f"wrapper={wrapper}", *arguments]
