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

# On a cluster with modules:  module load openmpi hdf5-parallel python
source "${MPIDL_VENV:-.venv}/bin/activate"

if [ $# = 0 ]; then
    echo "what is to be served? sbatch serve.sbatch RUN, or models.toml" >&2
    exit 2
fi

# signal_ranks PROCESS: ask all ranks to save and stop. mpirun forwards SIGUSR1 to them. If mpirun
# is a shell script (Intel MPI), the signal would kill it, so signal the first descendant that
# blocks or handles SIGUSR1 instead.
signal_ranks() {
    local mask child found=1
    for mask in $(sed -n 's/^Sig\(Blk\|Cgt\):[[:space:]]*//p' "/proc/$1/status" 2>/dev/null); do
        if ((16#$mask >> ($(kill -l USR1) - 1) & 1)); then
            kill -USR1 "$1"
            return 0 # in a trap, `return` alone gives the status of what the signal has interrupted
        fi
    done
    for child in $(cat "/proc/$1/task/"*/children 2>/dev/null); do
        signal_ranks "$child" && found=0
    done
    return $found
}

# SIGUSR1 comes before the time limit; SIGTERM from scancel: then the server is not to start again.
again=no
trap 'again=yes; signal_ranks $job || kill -USR1 $job' USR1
trap 'signal_ranks $job || kill -USR1 $job 2>/dev/null' TERM

# With these variables, SLURM 21.08 confines all of a node's ranks to the cores of one task.
case $(srun --version 2>/dev/null) in
    *\ 21.08*) unset SLURM_CPUS_PER_TASK SLURM_THREADS_PER_CORE SLURM_HINT ;;
esac

# Ports: any that are free, since other jobs may share the node; endpoint.json says which.
# Unbound: mpirun would bind each rank to one core; mpidl divides all cores of the job on a node
# among its ranks there. Intel MPI knows only the variable.
export I_MPI_PIN=${I_MPI_PIN:-off}
${MPIRUN:-mpirun} --bind-to none -n "$SLURM_NTASKS" \
    mpidl serve --http-port 0 --grpc-port 0 "$@" &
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
