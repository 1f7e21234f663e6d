#!/bin/bash
# Simulates once, then trains across time limits. With mpidl's environment active, in this folder:
#     sbatch train.sbatch
#     sbatch train.sbatch ensemble.py    # another program than train.py
# With GPUs, request one rank for each. Avoid --gpus-per-task, which hides them from each other:
#     sbatch --gpus-per-node=4 --ntasks-per-node=4 train.sbatch
#SBATCH --job-name=heat
#SBATCH --ntasks-per-node=2
#SBATCH --time=10
#SBATCH --output=heat-%j.out
#SBATCH --open-mode=append
#SBATCH --requeue
#SBATCH --signal=B:USR1@120

# The dataset appears only when it is complete.
[ -d data/heat ] || mpirun --bind-to none python simulate.py || exit

began=$(date +%s)
# SLURM signals this script 120 s before the time limit, and Open MPI forwards that to the ranks.
# Bash runs a trap at once only while it is in `wait`.
mpirun --bind-to none python "${1:-train.py}" &
ranks=$!
trap 'kill -USR1 $ranks' USR1
wait $ranks # until they end, or the signal arrives
# If only some ranks stop, as in an ensemble, the others may wait for them forever.
for _ in $(seq 100); do kill -0 $ranks 2>/dev/null || break; sleep 1; done
if kill $ranks 2>/dev/null; then
    echo "ending the ranks that still run 100 s after the signal"
    status=75
    # A program that is stuck must not use one allocation after another.
    saved=$(find runs -name '*.h5' -newermt "@$began" 2>/dev/null)
    if [ -z "$saved" ] && [ "${SLURM_RESTART_COUNT:-0}" -ge 5 ]; then
        echo "giving up: the job was requeued 5 times or more, and has now saved nothing in runs/"
        status=1
    fi
else
    wait $ranks
    status=$?
fi

# 75 is fleet.STOPPED: the program has saved, and is not finished.
[ $status = 75 ] || exit $status
echo "requeueing; if the job does not return, continue it with: sbatch train.sbatch $*"
until reply=$(scontrol requeue "$SLURM_JOB_ID" 2>&1); do
    echo "$reply"
    # A busy controller is asked again, until the time limit ends this script.
    [[ $reply =~ "Unable to contact"|"timed out"|"Zero Bytes"|standby|"try " ]] || exit 75
    sleep 3
done
