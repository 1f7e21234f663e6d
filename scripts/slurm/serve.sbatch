#!/bin/bash
# Serves trained models under SLURM (docs/how-to/serving.md). Submit from the project's folder:
#   sbatch scripts/slurm/serve.sbatch runs/cnn
#   sbatch --nodes=2 --ntasks-per-node=4 --time=12:00:00 scripts/slurm/serve.sbatch models.toml
# Ask it, from any node that reaches the server's:
#   mpidl query runs/cnn --input x.npy --wait 600
#SBATCH --job-name=mpidl-serve
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=2
#SBATCH --time=04:00:00
#SBATCH --output=mpidl-serve-%j.out
#SBATCH --open-mode=append
# Two minutes before the time limit: answer the requests that wait, and start again. More than
# server.drain_timeout.
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
# GPU nodes: as in train.sbatch.
##SBATCH --gpus-per-node=2

# On a cluster with modules, load Python and MPI here (docs/how-to/hpc-centers.md).
source "${MPIDL_VENV:-.venv}/bin/activate"

if [ $# = 0 ]; then
    echo "what is to be served? sbatch serve.sbatch RUN, or models.toml" >&2
    exit 2
fi

# The functions with which all jobs of mpidl choose their launcher and signal their ranks
source "$(python -c 'import mpidl.cluster; print(mpidl.cluster.__path__[0])')/launcher.sh" || exit
choose_launcher slurm
set_launch "${SLURM_NTASKS:-$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))}" ''

# SIGUSR1 comes before the time limit; SIGTERM from scancel: then the server is not to start again.
again=no
trap 'again=yes; signal_ranks $job || kill -USR1 $job' USR1
trap 'signal_ranks $job || kill -USR1 $job 2>/dev/null' TERM

# Ports: any that are free, since other jobs may share the node; endpoint.json says which.
"${launch[@]}" mpidl serve --http-port 0 --grpc-port 0 "$@" &
job=$!
while kill -0 $job 2>/dev/null; do wait $job; done # a signal ends `wait`, not the job
wait $job; status=$?

if [ "$status" = 75 ]; then # stopped in order
    if [ "$again" = yes ]; then
        echo "time limit: asking SLURM to run job $SLURM_JOB_ID again"
        scontrol requeue "$SLURM_JOB_ID"
    fi
    exit 0
fi
# A server runs until it is told to stop: mpirun of Open MPI 5 may end with 0 when a node is lost.
[ "$status" != 0 ] || status=76
exit "$status"
