
# Path prefix of this task's status files, through which the ranks report to the supervisor.
state=@NOTES@
notes=$state${task:+.$task}
export MPIDL_SAVED=$notes.saved
@CLEAR@
@OVER@
index=${task:-${parent_task:-}} # of this task, or of the one that has submitted this job
[ -z "$index" ] || set -- "${@//%a/$index}"

@LAUNCHER@

# The job may have inherited a TMPDIR that exists only on the login node.
[ -d "${TMPDIR:-/tmp}" ] || export TMPDIR=/tmp

# Set MPIDL_NODE_DISK=/tmp to run Python from a copy on each node's local disk. This helps if
# imports from the shared file system make start-up slow.
if [ -n "${MPIDL_NODE_DISK:-}" ]; then
    eval "$(set_launch "$nodes" 1; "${launch[@]}" mpidl stage-env --folder "$MPIDL_NODE_DISK")"
fi

# End the job if a node is unreachable for 80 s. This must happen before the ranks time out, after
# which Open MPI 5 would need 15 minutes to detect the failure.
export PRTE_MCA_oob_tcp_keepalive_time=${PRTE_MCA_oob_tcp_keepalive_time:-20}
export PRTE_MCA_oob_tcp_keepalive_intvl=10 PRTE_MCA_oob_tcp_keepalive_probes=8

# probe COUNT: print a command that succeeds if the job's first COUNT nodes are alive.
probe() (
    set_launch "$1" 1
    if [ "$scheduler" = slurm ]; then
        launch=(srun --overlap --mpi=none --nodes="$1" --ntasks="$1" --ntasks-per-node=1)
        [ "$1" != 1 ] || launch+=(${SLURMD_NODENAME:+--nodelist="$SLURMD_NODENAME"})
    fi
    printf '%q ' "${launch[@]}" true
)

options=(--scheduler="$scheduler" --launcher="$launcher" --notes="$notes")
options+=(--ranks="$ranks" --nodes="${nodes:-1}" @OPTIONS@)
[ "$nodes" = 1 ] || options+=(--probes "$(probe "$nodes")" "$(probe 1)")
@COMMAND@

# The supervisor starts and restarts the ranks. They start unbound, because mpidl partitions each
# node's cores among them. If the job needs a new allocation, the cause is written to descriptor 3.
@PYTHON@
file=$(mktemp); exec 3>"$file" 4<"$file"; rm "$file"
rm -f "$notes.warning"
trap '' USR1
"$python" -P -m mpidl.cluster.allocation "${options[@]}" -- @LAUNCH@ "$@" &
supervisor=$!
# A wrapper of Python may drop signals, so the warning is also left as a file.
trap ': 2>/dev/null >"$notes.warning"; kill -USR1 $supervisor 2>/dev/null' USR1
for signal in TERM INT; do
    trap "signal_ranks $supervisor $signal || kill -$signal $supervisor 2>/dev/null" $signal
done
while kill -0 $supervisor 2>/dev/null; do wait $supervisor; done # a signal ends `wait`
wait $supervisor; status=$?
trap - TERM INT
read -r cause <&4 || exit "$status"
{ read -r can_resume; read -r excluded; read -r seconds_left || :; } <&4
@AGAIN@
exit 75
