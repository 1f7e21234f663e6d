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
trap 'limit=reached; @SIGNAL@' USR1

# End the job if a node is unreachable for 80 s. This must happen before the ranks time out, after
# which Open MPI 5 would need 15 minutes to detect the failure.
export PRTE_MCA_oob_tcp_keepalive_time=${PRTE_MCA_oob_tcp_keepalive_time:-20}
export PRTE_MCA_oob_tcp_keepalive_intvl=10 PRTE_MCA_oob_tcp_keepalive_probes=8
