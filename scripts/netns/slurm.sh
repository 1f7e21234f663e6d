#!/usr/bin/env bash
# SLURM for cluster.sh, which reads this file:
#   slurm [TIMEOUT]   start slurmctld on login, and one slurmd with 2 cores on each node. A node
#                     that does not respond for TIMEOUT seconds (default 60) is marked as down.
#                     Further arguments are lines of slurm.conf.
# Needs the packages slurm-wlm and munge. Logs are in $CLUSTER/HOST/tmp.

slurm() {
    local host count settings=$CLUSTER/settings
    count=$(nodes | wc -l)
    (umask 077; head -c 1024 /dev/urandom >"$settings/munge.key")
    echo CgroupPlugin=cgroup/v1 >"$settings/cgroup.conf" # unused, but slurmd cannot detect one
    cat >"$settings/slurm.conf" <<END
ClusterName=simulated
SlurmctldHost=login
SlurmUser=root
AuthInfo=socket=/tmp/munge.socket,cred_expire=10
StateSaveLocation=$settings/slurm-state
SlurmdSpoolDir=/tmp/slurmd
SlurmctldPidFile=/tmp/slurmctld.pid
SlurmdPidFile=/tmp/slurmd.pid
SlurmctldLogFile=/tmp/slurmctld.log
SlurmdLogFile=/tmp/slurmd.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
ReturnToService=2
SlurmdTimeout=${1:-60}
MessageTimeout=10
KillWait=10
SchedulerParameters=sched_interval=1,bf_interval=1,batch_sched_delay=0
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
NodeName=n[1-$count] CPUs=2 RealMemory=4000
PartitionName=all Nodes=ALL Default=YES MaxTime=1-0 State=UP
END
    printf '%s\n' "${@:2}" >>"$settings/slurm.conf"
    for host in $(hosts); do start_daemons "$host"; done
    for _ in $(seq 300); do
        [ "$(on login sinfo -h -N -p all -t idle -o %N | wc -l)" != "$count" ] || return 0
        sleep 0.2
    done
    tail -n 5 "$CLUSTER"/*/tmp/slurm*.log >&2
    return 1
}

start_daemons() {
    mkdir -p "$CLUSTER/$1/tmp/slurmd"
    (on "$1" munged --force --key-file="$CLUSTER/settings/munge.key" --socket=/tmp/munge.socket \
        --pid-file=/tmp/munged.pid --log-file=/tmp/munged.log --seed-file=/tmp/munge.seed)
    if [ "$1" = login ]; then (on "$1" slurmctld -i); else (on "$1" slurmd -b); fi
} </dev/null
