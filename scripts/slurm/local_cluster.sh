#!/usr/bin/env bash
# local_cluster.sh start|stop FOLDER: a real SLURM (munge, slurmctld, slurmd) on loopback, for
# tests. It has two nodes, both of them this machine, where slurmd can be started several times
# (--enable-multiple-slurmd, as Debian builds it); else one. Needs root and the packages slurm-wlm
# and munge; writes into FOLDER only. `start` prints the line that points clients to it.
set -euo pipefail
action=$1
mkdir -p "$2"
folder=$(cd "$2" && pwd)
PORT=${SLURM_TEST_PORT:-16817}

stop_one() {  # stop_one PIDFILE: end the process that we started, and wait for it
    [ -f "$1" ] || return 0
    local pid; pid=$(cat "$1")
    kill "$pid" 2>/dev/null || true
    for _ in $(seq 50); do kill -0 "$pid" 2>/dev/null || break; sleep 0.1; done
    rm -f "$1"
}

stop() {
    stop_one "$folder/slurmctld.pid"
    local pid
    for pid in "$folder"/slurmd-*.pid; do stop_one "$pid"; done
    stop_one "$folder/munged.pid"
}

node_lines() {  # node_lines NODE...: each with a port of its own
    local port=$PORT node cores; cores=$(env -u OMP_NUM_THREADS nproc)
    for node in "$@"; do
        port=$((port + 1))
        echo "NodeName=$node NodeHostname=$(hostname -s) NodeAddr=127.0.0.1 Port=$port" \
            "CPUs=$cores State=UNKNOWN"
    done
}

start() {
    local host nodes; host=$(hostname -s)
    nodes=("$host")
    if slurmd -h 2>&1 | grep -q -- '-N node'; then nodes+=("$host-2"); fi
    mkdir -p "$folder"/{state,log}
    chmod 755 "$folder" "$folder/log"
    # munge of our own: own key, own socket, as the user who runs this
    dd if=/dev/urandom of="$folder/munge.key" bs=1 count=1024 status=none
    chmod 400 "$folder/munge.key"
    munged --force --key-file="$folder/munge.key" --socket="$folder/munge.socket" \
        --pid-file="$folder/munged.pid" \
        --log-file="$folder/log/munged.log" --seed-file="$folder/munge.seed" --num-threads=2
    cat >"$folder/slurm.conf" <<CONF
ClusterName=local
SlurmctldHost=$host(127.0.0.1)
SlurmctldPort=$PORT
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket=$folder/munge.socket,cred_expire=5
CredType=cred/munge
StateSaveLocation=$folder/state
SlurmdSpoolDir=$folder/spool-%n
TmpFS=$folder/spool-%n
SlurmctldPidFile=$folder/slurmctld.pid
SlurmdPidFile=$folder/slurmd-%n.pid
SlurmctldLogFile=$folder/log/slurmctld.log
SlurmdLogFile=$folder/log/slurmd-%n.log
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
JobAcctGatherType=jobacct_gather/none
AccountingStorageType=accounting_storage/none
SwitchType=switch/none
MpiDefault=none
ReturnToService=2
SchedulerType=sched/backfill
SchedulerParameters=requeue_delay=1,sched_interval=1,bf_interval=1,batch_sched_delay=0
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
JobRequeue=1
KillWait=5
$(node_lines "${nodes[@]}")
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
CONF
    export SLURM_CONF="$folder/slurm.conf"
    # SLURM listens either on all addresses, or on that of the host's name.
    if [[ $(getent ahostsv4 "$(hostname)") = "127.0.0.1 "* ]]; then
        echo CommunicationParameters=NoCtldInAddrAny,NoInAddrAny >>"$SLURM_CONF"
    else
        cc -shared -fPIC -o "$folder/loopback.so" "$(dirname "$0")/loopback.c" || { stop; exit 1; }
        export LD_PRELOAD=$folder/loopback.so
    fi
    slurmctld -i
    local node
    for node in "${nodes[@]}"; do
        mkdir -p "$folder/spool-$node"
        if [ "${#nodes[@]}" = 1 ]; then slurmd; else slurmd -N "$node"; fi
    done
    for _ in $(seq 100); do
        if [ "$(sinfo -h -N -t idle -o %N 2>/dev/null | wc -l)" = "${#nodes[@]}" ]; then
            echo "export SLURM_CONF=$folder/slurm.conf"; return
        fi
        sleep 0.2
    done
    echo "SLURM did not come up; its logs are in $folder/log" >&2
    tail -n 5 "$folder"/log/*.log >&2
    stop
    exit 1
}

case $action in
start) start ;;
stop) stop ;;
*) echo "usage: $0 start|stop FOLDER" >&2; exit 2 ;;
esac
