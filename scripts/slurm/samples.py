"""The texts of train.sbatch and serve.sbatch, which scripts/document.py writes."""

from __future__ import annotations

from mpidl.cluster.schedulers import JobRequest, Scheduler
from mpidl.cluster.schedulers.base import HOUR
from mpidl.cluster.script import Script, render

SETUP = (
    "# On a cluster with modules, load Python and MPI here (docs/how-to/hpc-centers.md).",
    'source "${MPIDL_VENV:-.venv}/bin/activate"',
)
SAMPLE_NOTES = "${MPIDL_JOBS:-$PWD/mpidl-runs/.jobs}/sbatch-$SLURM_JOB_ID"


def sample_script(scheduler: Scheduler) -> str:
    """Return scripts/slurm/train.sbatch, which trains the run given on its command line."""
    intro = (
        "Trains as `make train` does, under SLURM. Submit from the project's folder:",
        "  sbatch scripts/slurm/train.sbatch",
        "Your own run:",
        "  sbatch --nodes=4 --ntasks-per-node=2 --cpus-per-task=8 scripts/slurm/train.sbatch \\",
        "      my-run.toml --set optim.lr=0.2",
        "Job array, %a stands for the number of the task:",
        "  sbatch --array=0-3 --output=mpidl-%A_%a.out scripts/slurm/train.sbatch my-run.toml \\",
        "      --set train.seed=%a",
        "GPU nodes: --gpus-per-node=N, with as many ranks as GPUs on a node. All ranks must see",
        "all of them, because CUDA copies between GPUs directly only where one process sees both",
        "(so not --gpus-per-task).",
        "`mpidl submit` writes such scripts for your cluster (docs/how-to/clusters.md). This one",
        "is made from the same text: mpidl/cluster/job.sh.",
    )
    arguments = ("[ $# -gt 0 ] || set -- examples/fashion-mnist/cnn.toml",)
    script = Script(
        "scripts/slurm/train.sbatch", intro, SETUP, arguments, notes=SAMPLE_NOTES, reuses_notes=True
    )
    return render(scheduler, JobRequest("mpidl"), script)


def sample_server_script(scheduler: Scheduler) -> str:
    """Return scripts/slurm/serve.sbatch, which serves the models given on its command line."""
    intro = (
        "Serves models under SLURM (docs/how-to/serving.md). Submit from the project's folder:",
        "  sbatch scripts/slurm/serve.sbatch runs/cnn",
        "  sbatch --nodes=2 --ntasks-per-node=4 scripts/slurm/serve.sbatch models.toml",
        "Query it from any node that reaches the server's:",
        "  mpidl query runs/cnn --input x.npy --wait 600",
        "`mpidl submit serve` writes such scripts for your cluster. This one is made from the same",
        "text: mpidl/cluster/job.sh.",
    )
    usage = "usage: sbatch serve.sbatch RUN, or models.toml"
    arguments = (f'[ $# -gt 0 ] || {{ echo "{usage}" >&2; exit 2; }}',)
    path = "scripts/slurm/serve.sbatch"
    script = Script(
        path, intro, SETUP, arguments, kind="serve", notes=SAMPLE_NOTES, reuses_notes=True
    )
    return render(scheduler, JobRequest("mpidl-serve", seconds=4 * HOUR), script)
