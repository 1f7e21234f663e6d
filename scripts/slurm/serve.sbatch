#!/bin/bash
# Serves models under SLURM (docs/reference/serving.md). Submit from the project's folder:
#   sbatch scripts/slurm/serve.sbatch runs/cnn
#   sbatch --nodes=2 --ntasks-per-node=4 scripts/slurm/serve.sbatch models.toml
# Query it from any node that reaches the server's:
#   mpidl query runs/cnn --input x.npy --wait 600
# `mpidl submit serve` writes such scripts for your cluster (docs/reference/clusters.md).
#SBATCH --job-name=mpidl-serve
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --time=04:00:00
#SBATCH --output=mpidl-serve-%j.out
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120
#SBATCH --requeue

# On a cluster with modules, load Python and MPI here (docs/reference/hpc-centers.md).
source "${MPIDL_VENV:-.venv}/bin/activate"

[ $# -gt 0 ] || { echo "usage: sbatch serve.sbatch RUN, or models.toml" >&2; exit 2; }

# The rest comes from the installed package (mpidl/cluster/job.sh). It chooses srun or mpirun, runs
# `mpidl serve "$@"` on each task, forwards the time-limit signal, and requeues the job if needed.
# To read it, or to paste and edit it here, run the command in the parentheses.
rest=$(python -P -m mpidl.cluster.sbatch serve) || {
    echo "mpidl: error: this job has no Python with mpidl 0.9 or newer" >&2
    echo "  what to do: submit from the project's folder, or set MPIDL_VENV" >&2
    exit 1
}
eval "$rest"
