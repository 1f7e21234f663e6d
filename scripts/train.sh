#!/usr/bin/env bash
# The run of `make train`: on this machine's NVIDIA GPUs if they work, and otherwise on its CPUs.
#     train.sh CONFIG RANKS LAUNCHER...
# An empty RANKS means one rank per GPU, or 2 on CPUs. USE_GPUS=0 selects the CPUs.
# Only the sample (IS_SAMPLE=1) replaces an earlier run without being asked.
set -uo pipefail
read -ra config <<<"$1" # the file, and any options
ranks=$2 launcher=("${@:3}") python=${MPIDL_VENV:-.venv}/bin/python
scripts=$(dirname "${BASH_SOURCE[0]}")
trap 'exit 130' INT

train() {  # train DEFAULT_RANKS
    local arguments=(-n "${ranks:-$1}" mpidl train "${config[@]}" ${IS_SAMPLE:+--overwrite}) status
    echo "${launcher[-1]} ${arguments[*]}"
    "${launcher[@]}" "${arguments[@]}"
    status=$?
    if [ $status = 124 ]; then
        echo "[train] the run has reached its time limit; LIMIT=0 removes it" >&2
    fi
    if [[ $status != 0 && -z ${IS_SAMPLE:-} ]]; then
        echo "[train] pass options as in: make train CONFIG='${config[0]} --resume'" >&2
    fi
    return $status
}

has_gpus() {  # without Python, whose start would delay a machine without GPUs
    case ${CUDA_VISIBLE_DEVICES-all} in '' | -1 | NoDevFiles) return 1 ;; esac
    local device
    for device in /dev/nvidia[0-9]*; do
        [ ! -w "$device" ] || return 0
    done
    hash nvidia-smi 2>/dev/null && [[ $(timeout 60 nvidia-smi -L 2>&1) = *'GPU '[0-9]* ]]
}

if [ "${USE_GPUS:-1}" = 0 ]; then
    export MPIDL_BACKEND=numpy
elif [ "${MPIDL_BACKEND:-}" != numpy ] && has_gpus; then
    echo "[gpu] this machine has NVIDIA GPUs; USE_GPUS=0 trains without them"
    if ! "$scripts/setup.sh" gpu; then
        cause="the GPU packages cannot be installed"
        if packages=$("$python" "$scripts/check_gpus.py" requirements 2>/dev/null); then
            mapfile -t packages <<<"$packages"
            echo "[gpu] if this node has no network, run this on a login node:" \
                "$python -m pip install ${packages[*]@Q}" >&2
        fi
    elif ! gpus=$("$python" "$scripts/check_gpus.py" count "${ranks:-0}"); then
        cause="the GPUs have failed their check"
    else
        train "$gpus"
        status=$?
        # Finished, or stopped on request or by the time limit
        case $status in 0 | 75 | 124 | 130 | 137 | 143) exit $status ;; esac
        # Without --overwrite, the next run refuses to replace this run's checkpoints.
        read -ra config <<<"${1//--overwrite/}"
        cause="the run on GPUs has ended with status $status"
    fi
    echo "[gpu] $cause, as printed above; training on the CPUs instead" >&2
    export MPIDL_BACKEND=numpy
fi
train 2
