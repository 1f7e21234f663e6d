#!/bin/bash
# run.toml, by mpidl submit
#SBATCH --job-name=sweep
#SBATCH --nodes=4
#SBATCH --ntasks-per-node=2
#SBATCH --cpus-per-task=8
#SBATCH --gpus-per-node=2
#SBATCH --time=01:00:00
#SBATCH --partition=gpu
#SBATCH --account=me
#SBATCH --output=sweep-%A_%a.out
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120
#SBATCH --requeue

# Some clusters leave SLURM_NTASKS unset if only the tasks per node are given.
: "${SLURM_NTASKS:=$((SLURM_JOB_NUM_NODES * SLURM_NTASKS_PER_NODE))}"
# A site's WaitTime would end the last rank's final save.
export SLURM_WAIT=${SLURM_WAIT:-0}

type module &>/dev/null || { inherited=$PATH; source /etc/profile; PATH=$inherited:$PATH; }
# check_setup STATUS COMMAND: report a command of cluster.setup that has failed, and keep its
# status. The trap finds the failure in `a; b`, and STATUS the one in `a && b`.
# $setup_suspect is a failed command that may have left the wrong Python. Once a command has
# selected a Python, earlier failures are harmless, and so are later ones such as that of `mkdir`.
setup_failures=() setup_status=0 setup_depth=${BASH_SOURCE[*]:-}
setup_suspect='' setup_selected='' setup_python=$(type -P python || :)
trap 'setup_last=$?; [ "${BASH_SOURCE[*]:-}" != "$setup_depth" ] ||
    setup_status=$setup_last setup_failed=$BASH_COMMAND' ERR
check_setup() {
    local guard='^ *(\[|\(\(|(test|type|hash|which|command -v|if|for|while|case) )'
    local selects='activate|PATH|(^|[ ;&])(source|\.|eval|load|module|ml|workon|return) '
    local python=$(type -P python || :)
    [[ $1 = 0 || $2 =~ $guard ]] || setup_status=$1 setup_failed=$2
    [ "$python" = "$setup_python" ] || setup_python=$python setup_selected=yes setup_suspect=''
    if [ "$setup_status" != 0 ]; then
        setup_failures+=("'$2' (exit status $setup_status)")
        echo "mpidl: warning: a line of cluster.setup has failed: ${setup_failures[*]: -1}" >&2
        if [[ -z $setup_selected || $setup_failed =~ $selects ]]; then
            setup_suspect=${setup_suspect:-${setup_failures[*]: -1}}
        fi
    fi
    setup_status=0
    return "$1"
}

# find_python PROGRAM: print the interpreter that runs PROGRAM, which is python or mpidl.
find_python() {
    local path=''
    [ "$1" = python ] || read -r path <"$(type -P "$1")" || :
    path=${path#'#!'}
    [[ $path = */python* && -x $path ]] || path=$(python -c 'import sys; print(sys.executable)')
    if [ -x "$path" ]; then echo "$path"; else command -v python || :; fi
} 2>/dev/null </dev/null

# check_python PROGRAM EXPECTED: log the job's Python. Exit if a failure may have left another one.
check_python() {
    local path
    path=$(find_python "$1")
    echo "mpidl: the job's Python is ${path:-missing}" >&2
    [[ -n $setup_suspect && -n $2 && ! ${path%/*} -ef ${2%/*} ]] || return 0
    echo "mpidl: error: cluster.setup has failed at $setup_suspect," \
        "and the job's Python is ${path:-missing} instead of $2" >&2
    echo "  what to do: correct that line in cluster.toml, and submit again" >&2
    exit 1
}

module load openmpi
check_setup $? 'module load openmpi' && :

task=${SLURM_ARRAY_TASK_ID:-}
set -- run.toml --set train.seed=%a
case $task in
    0) set -- "$@" --set optim.lr=0.1 ;;
    1) set -- "$@" --set 'model.name="a b"' ;;
esac

# Path prefix of this task's status files, through which the ranks report to the supervisor.
state=/home/me/job.sh
notes=$state${task:+.$task}
export MPIDL_SAVED=$notes.saved
index=${task:-${parent_task:-}} # of this task, or of the one that has submitted this job
[ -z "$index" ] || set -- "${@//%a/$index}"

# mpi_library: print the version string of the MPI library that mpi4py loads, without starting MPI.
mpi_library() {
    MPI4PY_RC_INITIALIZE=0 python -c \
        'from mpi4py import MPI; print(MPI.Get_library_version().splitlines()[0].strip("\0"))'
} 2>/dev/null

# choose_launcher SCHEDULER [PROGRAM]: set $program to the command that starts ranks, and $launcher
# to its type. Under SLURM, choose srun if there is no mpirun or if the library is Cray MPICH.
choose_launcher() {
    scheduler=$1 program=${2:-${MPIRUN:-}}
    if [ "$1" = flux ] && [ -z "${2:-}" ]; then
        program=flux
    elif [ -z "$program" ]; then
        if type -P mpirun; then program=mpirun; elif type -P mpiexec; then program=mpiexec; fi
        if [ "$1" = slurm ] && [[ -z $program || $(mpi_library) = *CRAY* ]]; then program=srun; fi
    fi >/dev/null
    : "${program:=mpirun}"
    case ${program%% *} in
    srun | */srun) launcher=srun ;;
    flux) launcher=flux ;;
    *)
        case $($program --version 2>&1 </dev/null) in
        *"Open MPI"* | *OpenRTE*) launcher=openmpi ;;
        *Intel*) launcher=intel ;;
        *HYDRA*) launcher=hydra ;; # MPICH and MVAPICH
        *"mpiexec version"*) launcher=pals ;; # HPE's Parallel Application Launch Service
        *) launcher=unknown ;;
        esac
        ;;
    esac
    forward_environment
    # By default, Intel MPI ignores --bind-to none.
    export I_MPI_PIN=${I_MPI_PIN:-off}
    if [ "$launcher" = srun ]; then # srun of SLURM 22.05 and 23.02 reads only this variable
        [ -z "${SLURM_CPUS_PER_TASK:-}" ] || export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
    elif [ -n "${SLURM_JOB_ID:-}" ] && [[ $(srun --version 2>/dev/null) = *\ 21.08* ]]; then
        # With these variables, SLURM 21.08 confines all of a node's ranks to the cores of one task.
        task_cores=${SLURM_CPUS_PER_TASK:-}
        unset SLURM_CPUS_PER_TASK SLURM_THREADS_PER_CORE SLURM_HINT
    fi
}

# offers_srun: return whether srun could replace the mpirun that `choose_launcher slurm` has found.
offers_srun() {
    [ -z "${MPIRUN:-}" ] && [ "$launcher" != srun ] || return 1
    plugin=${SLURM_MPI_TYPE:-$(srun_plugin)}
    [[ $(srun --mpi=list 2>&1) = *"${plugin%%_v*}"* ]]
}

# prefer_srun: in a job, switch to srun if it can connect two ranks of this MPI library. SLURM then
# signals the ranks themselves, whereas the signal of a preemption would kill mpirun's daemons.
prefer_srun() {
    local plugin ranks=$((${SLURM_NTASKS:-1} > 1 ? 2 : 1)) hosts=$((${nodes:-1} > 1 ? 2 : 1))
    local test='from mpi4py import MPI; print(f"connected {MPI.COMM_WORLD.allreduce(1)}")'
    if offers_srun && [[ $(timeout -k 5 60 srun --mpi="$plugin" --cpu-bind=none --nodes=$hosts \
        --ntasks=$ranks --ntasks-per-node=$((ranks / hosts)) --kill-on-bad-exit=1 \
        python -c "$test" 2>/dev/null </dev/null) = *"connected $ranks"* ]]; then
        [ -z "${task_cores:-}" ] || export SLURM_CPUS_PER_TASK=$task_cores
        choose_launcher slurm srun
    fi
}

# flux_plugin: print "pmix" if the MPI library needs that plugin of Flux, as Open MPI 5 does, or
# "missing" if Flux lacks it.
flux_plugin() {
    local folders folder IFS=:
    [[ $(mpi_library) = "Open MPI v"[5-9]* ]] || return 0
    folders=$(flux getattr conf.shell_pluginpath 2>/dev/null) && [[ $folders = /* ]] || return 0
    for folder in $folders ${FLUX_SHELL_RC_PATH:-}; do
        if compgen -G "$folder/*pmix*" >/dev/null; then echo pmix; return; fi
    done
    echo missing
}

# adapt_to_flux PROGRAM: pass that plugin to flux run. Without it, mpirun can still start mpidl on
# one node. A script keeps flux run, since it may not use MPI.
adapt_to_flux() {
    [ -n "${FLUX_URI:-}" ] || return 0
    case $(flux_plugin):$1:$nodes in
    pmix:*) flux_pmi=pmix ;;
    missing:mpidl:1) [ "$ranks" = 1 ] || choose_launcher flux mpirun ;;
    esac
}

# forward_environment: let the ranks on all nodes inherit this shell's variables. Hydra, PALS and
# Flux do that by default, and srun unless the job was submitted with --export=NONE. Open MPI needs
# the options in the array $forward, because ssh starts its remote ranks with a login environment.
forward_environment() {
    local name
    forward=()
    [ "$scheduler" != slurm ] || export SLURM_EXPORT_ENV=ALL
    [ "$launcher" = openmpi ] || return 0
    for name in $(compgen -e); do
        case $scheduler:$name in # except variables that describe this shell or this node
        *:_ | *:PWD | *:OLDPWD | *:SHLVL | *:HOST | *:HOSTNAME | *:DISPLAY | *:SSH_*) ;;
        *_VISIBLE_DEVICES | *:GPU_DEVICE_ORDINAL | *:ZE_AFFINITY_MASK) ;;
        *:PBS_NODENUM | *:PBS_TASKNUM | *:PBS_VNODENUM | *:SLURM* | slurm:TMPDIR) ;;
        *) forward+=(-x "$name") ;;
        esac
    done
}

# srun_plugin: print the PMI plugin with which srun connects the ranks of this MPI library.
srun_plugin() {
    local config default='' pattern='MpiDefault *= *([a-z0-9_]+)'
    for _ in {1..12}; do # the controller may be busy
        config=$(scontrol show config 2>&1) && break
        [[ $config =~ "Unable to contact"|"timed out"|"Zero Bytes"|standby ]] || break
        sleep 3
    done
    if [[ $config =~ $pattern ]]; then default=${BASH_REMATCH[1]}; fi
    case $(mpi_library):$default in
    *CRAY*) echo cray_shasta ;;
    "Open MPI"*) echo pmix ;;
    *: | *:none | *:cray_shasta) echo pmi2 ;;
    *) echo "$default" ;;
    esac
}

# set_launch RANKS PER_NODE [OPTION...]: set the array $launch to the command that starts RANKS
# ranks without CPU binding. An empty PER_NODE keeps the placement of the allocation.
set_launch() {
    local ranks=$1 each=$2 placement=()
    shift 2
    case $launcher in
    srun)
        # Without --kill-on-bad-exit, the other ranks would wait for a rank that has died.
        launch=($program --mpi="${SLURM_MPI_TYPE:-$(srun_plugin)}" --cpu-bind=none
            --kill-on-bad-exit=1 --ntasks="$ranks" ${each:+--ntasks-per-node="$each"})
        ;;
    flux)
        # By default, Flux kills the last rank 30 s after the first has finished. Without that
        # timeout, a rank that fails must end the others. -o exit-on-error would discard their last
        # output, and acts only on the first rank that exits.
        local guard='trap : USR1 TERM; "$@" && exit; status=$?
            sleep 1 && flux job raise --type=rank-failed "$FLUX_JOB_ID"; exit $status'
        launch=(flux run --nodes=$((ranks / each)) --tasks-per-node="$each" --exclusive
            -o cpu-affinity=off -o gpu-affinity=off -o exit-timeout=none
            ${flux_pmi:+-o pmi=$flux_pmi} sh -c "$guard" rank)
        ;;
    pals) launch=($program -n "$ranks" ${each:+--ppn "$each"} --cpu-bind none) ;;
    *)
        if [ -n "$each" ]; then placement=(--map-by "ppr:$each:node"); fi
        if [[ -n $each && $launcher =~ hydra|intel ]]; then
            placement=(-ppn "$each")
            export I_MPI_JOB_RESPECT_PROCESS_PLACEMENT=off # otherwise Intel MPI ignores -ppn
        fi
        launch=($program --bind-to none "$@" ${hostfile:+--hostfile "$hostfile"}
            "${forward[@]}" "${placement[@]}" -n "$ranks")
        ;;
    esac
}

# signal_ranks PROCESS [SIGNAL]: send SIGUSR1, or SIGNAL, to a launcher or supervisor. If that is a
# shell script (Intel MPI, a wrapper of Python), the signal would kill it or be lost, so signal the
# first descendant that blocks or handles SIGUSR1 instead.
signal_ranks() {
    local mask child found=1
    for mask in $(sed -n 's/^Sig\(Blk\|Cgt\):[[:space:]]*//p' "/proc/$1/status" 2>/dev/null); do
        if ((16#$mask >> ($(kill -l USR1) - 1) & 1)); then
            kill -"${2:-USR1}" "$1"
            return 0 # in a trap, `return` alone gives the status of what the signal has interrupted
        fi
    done
    for child in $(cat "/proc/$1/task/"*/children 2>/dev/null); do
        signal_ranks "$child" "${2:-USR1}" && found=0
    done
    return $found
}

check_python mpidl ''
ranks="$SLURM_NTASKS" nodes=$SLURM_JOB_NUM_NODES hostfile=""
choose_launcher slurm
prefer_srun
set_launch "$SLURM_NTASKS" ''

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
options+=(--ranks="$ranks" --nodes="${nodes:-1}" --notice=120
    --signal='signal_ranks $job || kill -USR1 $job')
[ "$nodes" = 1 ] || options+=(--probes "$(probe "$nodes")" "$(probe 1)")
# --auto-resume: the first start finds no checkpoint; later ones continue from the latest.
options+=(--rank-command=train)
set -- mpidl train "$@" ${index:+--subfolder "task-$index"} --auto-resume --json

# The supervisor starts and restarts the ranks. They start unbound, because mpidl partitions each
# node's cores among them. If the job needs a new allocation, the cause is written to descriptor 3.
python=python
file=$(mktemp); exec 3>"$file" 4<"$file"; rm "$file"
rm -f "$notes.warning"
trap '' USR1
"$python" -P -m mpidl.cluster.allocation "${options[@]}" -- "${launch[@]}" "$@" &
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
# Bash needs no shared file system for the following, so a job can be requeued during an outage.
no_answer='unable to contact|unable to connect|timed out|zero bytes were|standby mode|'\
'rate limit|communication [a-z]+ failure|message (send|receive) failure|'\
'unexpected message|socket error|connection (refused|reset|rejected|forced)|'\
'not connected|broken pipe|temporarily un|try again later|'\
'protocol authentication error|configuration source'
inherited='SLURM_(ARRAY|JOB|STEP|MEM|CPU|GPU|NTASKS|TRES|TOPOLOGY|SUBMIT|SRUN_COMM|PTY|HET|'\
'DIST).*|SLURM_(NNODES|NODE.*|NPROCS|PROCID|LOCALID|GTIDS|TASK_PID|TASKS_PER_NODE|'\
'RESTART_COUNT)|SLURM_(THREADS_PER_CORE|OVERCOMMIT|CONTAINER.*|SHARDS_ON_NODE|'\
'LAUNCH_NODE_IPADDR|EXPORT_ENV)|SLURM_(CLUSTER_NAME|WORKING_CLUSTER|PMIX_MAPPING_SERV|'\
'PMIXP_.*|.*_HET_GROUP_.*)|SLURMD_NODENAME|SRUN_CPUS_PER_TASK|MPIDL_(TASK|SAVED)|'\
'OMPI_COMM_WORLD_.*|PMI_(FD|PORT|RANK|SIZE|JOBID)|PMIX_(RANK|NAMESPACE|HOSTNAME|'\
'SERVER_.*)'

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
advice="mpidl jobs $name --continue"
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
    [ -n "$can_resume" ] && replace_job /home/me/job.sh && exit 0
    ;;
esac
echo "mpidl: error: the work is unfinished, and SLURM has confirmed no further job" >&2
echo "  what to do: if no job continues it, run: $advice" >&2
exit 75
