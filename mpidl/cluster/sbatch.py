"""`python -m mpidl.cluster.sbatch train|serve`: prints the body of a script of scripts/slurm.

Users keep copies of these scripts, so this command must keep working.
"""

import argparse

from mpidl.cluster.schedulers import SCHEDULERS, JobRequest
from mpidl.cluster.script import JobKind, Script, render

NOTES = "${MPIDL_JOBS:-$PWD/mpidl-runs/.jobs}/sbatch-$SLURM_JOB_ID"


def render_body(kind: JobKind) -> str:
    """Return shell code that runs `mpidl KIND "$@"` in the current SLURM job."""
    path = f"scripts/slurm/{kind}.sbatch"
    script = Script(path, (), (), (), kind=kind, notes=NOTES, reuses_notes=True)
    text = render(SCHEDULERS["slurm"](), JobRequest("mpidl"), script)
    return text.partition("\n\n")[2]  # the caller has its own #SBATCH lines


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=render_body.__doc__)
    parser.add_argument("kind", choices=["train", "serve"])
    print(render_body(parser.parse_args().kind), end="")
