#!/bin/bash
# Simulates and then trains across time limits. With mpidl's environment active, in this folder:
#     sbatch plume.sbatch
#SBATCH --job-name=plume
#SBATCH --ntasks-per-node=2
#SBATCH --time=10
#SBATCH --output=plume-%j.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@120

# SLURM signals this script 120 s before the time limit, and Open MPI forwards that to the ranks.
warned='' ranks=''
trap 'warned=1; kill -USR1 $ranks 2>/dev/null' USR1

stage() { # stage COMMAND...: run it on all ranks, and requeue the job if its time is over
    local status=75 # if the signal has arrived between two stages
    if [ -z "$warned" ]; then
        mpirun --bind-to none "$@" &
        ranks=$!
        # Bash runs a trap at once only while it is in `wait`.
        wait $ranks # until they end, or the signal arrives
        # If only some ranks stop, as in an ensemble, the others may wait for them forever.
        for _ in $(seq 100); do kill -0 $ranks 2>/dev/null || break; sleep 1; done
        if kill $ranks 2>/dev/null; then
            echo "ending the ranks that still run 100 s after the signal"
            status=1
        else
            wait $ranks
            status=$?
        fi
    fi
    [ $status != 0 ] || return 0
    if [ $status != 75 ]; then # fleet.STOPPED: the program has saved, and is not finished
        # The warning kills a program that is still starting. Every stage can be repeated,
        # but one that is stuck must not use one allocation after another.
        [ -n "$warned" ] || exit $status
        if [ "${SLURM_RESTART_COUNT:-0}" -ge 5 ]; then
            echo "giving up: after 5 or more requeues, this stage has not stopped by itself"
            exit 1
        fi
    fi
    echo "requeueing; if the job does not return, continue it with: sbatch plume.sbatch"
    until reply=$(scontrol requeue "$SLURM_JOB_ID" 2>&1); do
        echo "$reply"
        # A busy controller is asked again, until the time limit ends this script.
        [[ $reply =~ "Unable to contact"|"timed out"|"Zero Bytes"|standby|"try " ]] || exit 75
        sleep 3
    done
    exit
}

if [ ! -d data/forecast ]; then
    stage python plume.py
    stage mpidl index data/plume --feature smoke --label smoke --frames 1 --ahead 1 \
        --read run=series --split 0.75,0.25 --group run --out data/forecast
fi
stage mpidl train plume.toml --auto-resume
