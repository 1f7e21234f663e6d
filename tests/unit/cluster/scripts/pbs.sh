#!/bin/bash
# run.toml, by mpidl submit
#PBS -N sweep
#PBS -l select=4:ncpus=16:mpiprocs=2:ompthreads=8:ngpus=2
#PBS -l place=scatter
#PBS -l walltime=01:00:00
#PBS -q gpu
#PBS -A me
#PBS -j oe
#PBS -r y

cd "$PBS_O_WORKDIR" || exit
export I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=off
module load openmpi

task=${MPIDL_TASK:-${PBS_ARRAY_INDEX:-}}
set -- run.toml --set train.seed=%a
case $task in
    0) set -- "$@" --set optim.lr=0.1 ;;
    1) set -- "$@" --set 'model.name="a b"' ;;
esac

arguments=("$@")
if [ -n "$task" ]; then # a folder for each task of an array
    arguments=("${arguments[@]//%a/$task}" --subfolder "task-$task")
fi

# The job may have inherited a TMPDIR that exists only on the login node.
[ -d "${TMPDIR:-/tmp}" ] || export TMPDIR=/tmp

# mpirun_is REGEX: match the version text of mpirun. "HYDRA" identifies MPICH and MVAPICH.
mpirun_is() { [[ $(${MPIRUN:-mpirun} --version 2>/dev/null) =~ $1 ]]; }
# per_node N: print the mpirun options for N ranks per node.
per_node() {
    if mpirun_is 'HYDRA|Intel'; then echo "-ppn $1"; else echo "--map-by ppr:$1:node"; fi
}
# By default, Intel MPI ignores --bind-to none, and inside batch jobs also -ppn.
export I_MPI_PIN=${I_MPI_PIN:-off}

# Set MPIDL_NODE_DISK=/tmp to run Python from a copy on each node's local disk. This helps if
# imports from the shared file system make start-up slow.
if [ -n "${MPIDL_NODE_DISK:-}" ]; then
    eval "$(I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=off ${MPIRUN:-mpirun} $(per_node 1) \
        mpidl stage-env --folder "$MPIDL_NODE_DISK")"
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

# status_of STATUS: normalize mpirun's exit status to 128 + N if signal N killed a rank. MPICH omits
# the 128. Intel MPI 2021.10 returns 255 for any lost rank: treat that as SIGKILL before the time
# limit signal, and as SIGUSR1 after it.
status_of() {
    local status=$1
    case $status in
    6 | 7 | 9 | 10 | 11) ! mpirun_is HYDRA || status=$((128 + status)) ;;
    255) ! mpirun_is Intel || status=$((${limit:+1} + 137)) ;;
    esac
    echo "$status"
}

# The signal before the time limit reaches this shell, which passes it on to every rank.
trap 'limit=reached; signal_ranks $job || kill -USR1 $job' USR1

# End the job if a node is unreachable for 80 s. This must happen before the ranks time out, after
# which Open MPI 5 would need 15 minutes to detect the failure.
export PRTE_MCA_oob_tcp_keepalive_time=${PRTE_MCA_oob_tcp_keepalive_time:-20}
export PRTE_MCA_oob_tcp_keepalive_intvl=10 PRTE_MCA_oob_tcp_keepalive_probes=8

# Ranks start unbound (mpirun would bind each to one core), because mpidl partitions each node's
# cores among them.
# --auto-resume: the first start finds no checkpoint; later ones continue from the latest.
# The batch system does not signal this shell 120 s before the time limit, so use a timer.
(trap 'kill $!' TERM; sleep 3480 & wait $! && kill -USR1 $$) & timer=$!
trap 'kill $timer 2>/dev/null' EXIT
file=$(mktemp); exec 3>"$file" 4<"$file"; rm "$file" # for results
while
    ${MPIRUN:-mpirun} --bind-to none --hostfile "$PBS_NODEFILE" $(per_node 2) -n 8 \
        mpidl train "${arguments[@]}" --auto-resume --json >&3 &
    job=$!
    while kill -0 $job 2>/dev/null; do wait $job; done # a signal ends `wait`, not the job
    wait $job; status=$(status_of $?)
    # Open MPI 5 may end with exit status 0 when a node is lost, so also require a result.
    if result=$(grep . <&4); then echo "$result"; elif [ "$status" = 0 ]; then status=76; fi
    # Restart if a rank was killed, crashed or timed out (76), or if MPI lost a rank on another
    # node (14, 16, 17).
    case $status in 14 | 16 | 17 | 76 | 134 | 135 | 137 | 139) ;; *) false ;; esac
do
    if [ -n "${limit:-}" ]; then # a new job has more time
        status=75
        break
    fi
    # Resume from the latest state in memory or on disk. After several restarts without progress,
    # mpidl exits with a different status, which ends this loop.
    echo "a rank was lost (exit status $status): starting again" >&2
    again=yes
done

# SIGUSR1 arrived during start-up, but an earlier attempt has trained: treat it as a clean stop.
if [ "$status" = 138 ] && { [ -n "${again:-}" ]; }; then
    status=75
fi
if [ "$status" = 75 ]; then # stopped by the signal after saving
    echo "time limit: saved, submitting a job that continues"
    number=$(qsub -v MPIDL_TASK="$task" /home/me/job.sh) &&
        echo "$number $task" >>/home/me/job.sh.jobs && exit 0
    echo "PBS refuses: on a login node, qsub -v MPIDL_TASK=$task /home/me/job.sh" >&2
elif [ "$status" = 138 ]; then # ended by SIGUSR1: no rank had begun to train
    echo "the time limit is too short: the job was stopped before it began to train" >&2
fi
exit "$status"
