# Bash needs no shared file system for the following, so a job can be requeued during an outage.
no_answer=@NO_ANSWER@
inherited=@INHERITED@

# ask_slurm COMMAND...: set $reply to the output. Return 1 for a refusal, and 2 for no answer.
ask_slurm() {
    local limit=()
    [[ $(type -t timeout) != file || $(type -t "$1") != file ]] || limit=(timeout -k 5 60)
    reply=$("${limit[@]}" "$@" 2>&1) && return 0
    local status=$?
    echo "${reply:-$1 has ended with status $status}" >&2
    [[ $status = 124 || $status -gt 128 || ${reply,,} =~ $no_answer ]] || return 1
    # Now, since the time limit may end this script at any moment
    [ -n "$has_advised" ] ||
        echo "SLURM does not answer: retrying. If the job does not return, run: $advice" >&2
    has_advised=1
    return 2
}

# pause_for SECONDS: wait before the next request, or fail if the job has no time left.
pause_for() {
    ((SECONDS < deadline)) && sleep "$1"
}

# await_slurm COMMAND...: as ask_slurm, but repeat a harmless command until it gets an answer.
await_slurm() {
    until ask_slurm "$@"; do
        [ $? = 2 ] || return 1
        pause_for 3 || return 2
    done
}

# requeue_job: return the job $name to the queue. The status is that of ask_slurm.
requeue_job() {
    until ask_slurm scontrol requeue "$name"; do
        [ $? = 2 ] || return 1
        pause_for 3 || return 2
        # The request may have succeeded. Another one would also revive a canceled job.
        await_slurm squeue -h --states=all -j "$name" -o %T
        case $?:$reply in
        2:*) return 2 ;;
        0:*PENDING | 0:*REQUEUE* | 0:*COMPLETING | 0:*CANCELLED) return 0 ;;
        esac
    done
}

# find_successor SCRIPT: set $number to another job of this task, or to nothing if there is none.
# Fail if that is unknown: a complete list has this job too.
find_successor() {
    local job command is_complete=''
    number=''
    await_slurm squeue -h -a -r -u "$UID" -o '%i|%o' || return 1
    while IFS='|' read -r job command; do
        [[ $command = "$1" && $job = "${job%_*}${task:+_$task}" ]] || continue
        if [ "$job" = "$name" ]; then is_complete=1; else number=${job%_*}; fi
    done <<<"$reply"
    [ -n "$number$is_complete" ]
}

# replace_job SCRIPT [OPTION...]: submit a job that follows this one, and record its ID.
replace_job() {
    local script=$1 variable cluster='' number=''
    local job_id=$'(^|\n)([0-9]+)(;|\n|$)' this_job=$SLURM_JOB_ID
    shift
    # A job that is no longer running was canceled, or SLURM has requeued it already.
    await_slurm squeue -h -j "$name" -o %T && [[ $reply = *RUNNING ]] || return 1
    [ -n "${!SBATCH_*}" ] || set --
    read -r cluster 2>/dev/null <"$script.cluster"
    for variable in $(compgen -e); do
        # srun never sets a binding without its _VERBOSE, so this one is the user's.
        [[ $variable =~ ^SLURM_(CPU|MEM)_BIND$ && ! -v ${variable}_VERBOSE ]] && continue
        if [[ $variable =~ ^($inherited)$ ]]; then unset "$variable"; fi
    done
    : 2>/dev/null >"$state.unconfirmed" # `mpidl jobs` then looks for a job whose ID is lost
    until [ -n "$number" ]; do
        ask_slurm sbatch --parsable "$@" ${cluster:+--clusters="$cluster"} \
            --dependency=afterany:"$name" ${task:+--array="$task"} \
            ${excluded:+--exclude="$excluded"} "$script"
        case $? in
        0) [[ $reply =~ $job_id ]] && number=${BASH_REMATCH[2]} ;;
        1) false ;;
        # The second look finds a request that was still waiting in the controller.
        2) find_successor "$script" &&
            { [ -n "$number" ] || { pause_for 10 && find_successor "$script"; }; } ;;
        esac || return 1
    done
    echo "submitted job $number"
    # The tasks of an array share the marker.
    if echo "$number $task" >>"$state.jobs" && [ -z "$task" ]; then rm -f "$state.unconfirmed"; fi
    echo "$this_job" >"$notes.closed"
}

set +eu
unset "${!SQUEUE_@}" # filters, which would hide jobs
[ -z "${SLURM_CLUSTER_NAME:-}" ] || unset SLURM_CLUSTERS
# One task of an array shares its SLURM_JOB_ID with the array, and would requeue all tasks.
name=$SLURM_JOB_ID
[ -z "$task" ] || name=${SLURM_ARRAY_JOB_ID}_$task
@OWN_ID@
advice=@ADVICE@
has_advised=''
deadline=$((SECONDS + ${seconds_left:-0} + 60)) # SLURM kills a job up to a minute after its limit
echo "$cause: asking SLURM to run job $name again"
# Only a pending job can exclude nodes, and requeueing sends SIGTERM to this script.
[ -z "$excluded" ] || trap '' TERM
requeue_job
case $? in
0)
    [ -z "$excluded" ] || await_slurm scontrol update JobId="$name" ExcNodeList="$excluded"
    exit 0
    ;;
1)
    trap - TERM
    echo "SLURM refuses to requeue the job" >&2
    @REPLACE@
    ;;
esac
echo "mpidl: error: the work is unfinished, and SLURM has confirmed no further job" >&2
echo "  what to do: if no job continues it, run: $advice" >&2
