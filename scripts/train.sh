#!/usr/bin/env bash
# The run of `make train`: on this machine's NVIDIA GPUs if they work, and otherwise on its CPUs.
#     train.sh CONFIG RANKS LAUNCHER...
# An empty RANKS means one rank per GPU, or 2 on CPUs. USE_GPUS=0 selects the CPUs.
set -uo pipefail
read -ra config <<<"$1" # the file, and any options
ranks=$2 launcher=("${@:3}") python=${MPIDL_VENV:-.venv}/bin/python
scripts=$(dirname "${BASH_SOURCE[0]}")
trap 'exit 130' INT

train() {  # train DEFAULT_RANKS
    local arguments=(-n "${ranks:-$1}" mpidl train "${config[@]}" --overwrite)
    echo "${launcher[-1]} ${arguments[*]}"
    "${launcher[@]}" "${arguments[@]}"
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
    elif ! gpus=$("$python" "$scripts/check_gpus.py" count "${ranks:-0}"); then
        cause="the GPUs have failed their check"
    else
        train "$gpus"
        status=$?
        case $status in 0 | 75 | 130 | 143) exit $status ;; esac # finished, or stopped on request
        cause="the run on GPUs has ended with status $status"
    fi
    echo "[gpu] $cause, as printed above; training on the CPUs instead" >&2
    export MPIDL_BACKEND=numpy
fi
train 2
