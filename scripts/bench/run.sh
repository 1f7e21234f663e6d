#!/usr/bin/env bash
# run.sh [NAME]...: run benchmarks, each alternating with its baseline. Without names, run those of
# docs/evidence, and replace their tables; results from a busy machine are only shown.
# The other benchmarks run by name, and only print. Times depend on the machine: read the ratios.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
export OMP_NUM_THREADS=1
for variable in ${MPI_ENV:-}; do export "${variable?}"; done
wanted=" $* " started=" " printed=runs/bench missing=()
rm -rf "$printed"
mkdir -p "$printed"

wants() { [ "$wanted" = "  " ] || [[ $wanted == *" $1 "* ]]; }

is_quiet() { python scripts/bench/busy.py; }

bench() {  # bench NAME SECONDS COMMAND...: run it if it is wanted, for so many seconds at most
    wants "$1" || return 0
    local problem=
    started+="$1 "
    printf '\n=== %s\n' "$1"
    is_quiet || problem="the machine was busy"
    timeout "$2" "${@:3}" | tee "$printed/new" || problem="it has failed"
    is_quiet || problem=${problem:-"the machine was busy"}
    if [ "$problem" ]; then
        missing+=("$1: $problem")
    else
        mv "$printed/new" "$printed/$1.txt"
    fi
    rm -f "$printed/new"
}

extra() {  # extra NAME SECONDS COMMAND...: a benchmark that has no table in the manual
    [[ $wanted == *" $1 "* ]] || return 0
    started+="$1 "
    printf '\n=== %s\n' "$1"
    timeout "$2" "${@:3}" || missing+=("$1: it has failed")
}

steps() {  # steps MODEL...: train_step.py for each model
    for model in "$@"; do
        mpirun -n 2 python scripts/bench/step/train_step.py --model "$model" || return
    done
}
export -f steps

is_quiet || echo "no figures will be written while it is: let other programs end first"
bench launch 900 python scripts/bench/launch.py
bench state-commit 600 mpirun -n 2 python scripts/bench/data/state_commit.py
bench module-step 3600 python scripts/bench/modules/run.py
bench train-step 3600 bash -c 'steps mlp cnn resnet18 gpt'
bench kernels-train 3600 python scripts/bench/kernels/architectures.py train
bench kernels-infer 3600 python scripts/bench/kernels/architectures.py infer
bench surrogates 1800 python scripts/bench/kernels/surrogates.py
bench table-steps 900 python scripts/bench/step/table.py
bench solver-calls 900 bash -c 'scripts/setup.sh compilers >&2 &&
    scripts/setup.sh onnxruntime >&2 && python scripts/bench/solver/calls.py'
bench solver-graphs 900 bash -c 'scripts/setup.sh compilers >&2 &&
    scripts/setup.sh onnxruntime >&2 &&
    python scripts/bench/solver/calls.py 7 ResNet GatedMLP DeepONet TensorBasis'
bench solver-grids 900 bash -c 'scripts/setup.sh compilers >&2 &&
    scripts/setup.sh onnxruntime >&2 && python scripts/bench/solver/calls.py 7 grids'
bench sparse 1800 mpirun -n 2 python scripts/bench/collectives/sparse.py
bench memory 3600 env PYTHONPATH=. python scripts/bench/memory.py
bench shards 900 python scripts/bench/data/shards.py
bench first-epoch 300 python scripts/bench/overhead/first_epoch.py
bench latency 600 python scripts/bench/data/latency.py
bench drivers 300 mpirun -n 2 python scripts/bench/data/drivers.py
bench writer 900 python scripts/bench/data/writer.py
bench plain-reading 600 bash -c 'for size in small large; do
    mpirun -n 2 python scripts/bench/defaults/reading.py "$size" || exit
done'
bench plain-loop 600 env -u OMP_NUM_THREADS bash -c 'loop=scripts/bench/defaults/loop.py
    mpirun -n 2 python "$loop" && python "$loop"'
bench plain-state 600 mpirun -n 2 python scripts/bench/defaults/state.py
bench plain-commands 900 env -u OMP_NUM_THREADS \
    python scripts/bench/defaults/commands.py tables arrays predict start
bench tiles 600 python scripts/bench/defaults/tiles.py
bench plain-copying 600 python scripts/bench/data/plain_peers.py
bench embed 900 python scripts/bench/serving/embed.py
bench distributed-inference 600 python scripts/bench/serving/distributed.py
bench accuracy 3600 python scripts/bench/accuracy.py
bench exact-data 1200 python scripts/bench/exact.py
bench first-step 600 python scripts/bench/first_step.py
bench whole-command 300 python scripts/bench/overhead/command.py
bench host-step 300 python scripts/bench/overhead/host_step.py
bench loaded-model 300 python scripts/bench/overhead/loaded_model.py
extra ring 300 env OMPI_MCA_mpi_yield_when_idle=0 mpirun -n 2 python scripts/bench/overhead/ring.py
bench collectives 600 mpirun -n 2 python scripts/bench/collectives/all_reduce.py
bench loop-apis 300 bash -c 'for api in horovod paddle; do
    mpirun -n 2 python scripts/bench/collectives/loop_apis.py "$api" || exit
done'
if [ "${HOROVOD_ENV:-}" ]; then
    bench horovod 600 python scripts/bench/collectives/beside_horovod.py
fi
if scripts/netns/cluster.sh possible; then
    bench nodes-link 900 scripts/bench/collectives/between_nodes.sh link
    bench nodes-steps 600 scripts/bench/collectives/between_nodes.sh steps
    bench links 900 scripts/bench/strategies/links.sh
    bench convergence 7200 scripts/bench/strategies/convergence.sh
fi
bench straggler 900 mpirun -n 4 python scripts/bench/strategies/straggler.py
bench recipes 1800 mpirun -n 8 python scripts/bench/strategies/recipes.py
bench checkpoint 600 mpirun -n 2 python scripts/bench/data/checkpoint.py write read
bench tensor 300 mpirun -n 2 python scripts/bench/step/tensor.py
bench bubble 100 mpirun -n 4 python scripts/bench/step/bubble.py
bench serve 900 python scripts/bench/serving/serve.py
if [ -d .venv/triton ] || [[ $wanted == *" triton "* ]]; then  # see its --help
    bench triton 900 python scripts/bench/serving/beside_triton.py
fi
bench sealing 900 python scripts/bench/security/sealing.py
bench secure-channel 300 mpirun -n 2 python scripts/bench/security/secure_channel.py

# For which models and shapes the conversion to mpidl's kernels pays
extra families 3600 python scripts/bench/kernels/families.py --memory
extra families-threads 3600 python scripts/bench/kernels/families.py --threads 2
extra shapes 600 python scripts/bench/kernels/shapes.py
# What checkpoints add to a step
extra checkpoint-costs 600 mpirun -n 2 python scripts/bench/data/checkpoint.py steps memory
# All-reduces on simulated hosts; staging, beside a copy by each node
if [[ $wanted == *" staging "* || $wanted == *" network-bound "* ]] &&
    scripts/netns/cluster.sh possible; then
    scripts/netns/cluster.sh up 4 200
    extra network-bound 600 scripts/netns/cluster.sh run 4 \
        python scripts/bench/collectives/network_bound.py
    extra staging 300 scripts/netns/cluster.sh run 4 \
        python scripts/bench/data/staging.py data/fashion-mnist/train
    scripts/netns/cluster.sh down
fi
extra nodes-latency 600 scripts/bench/collectives/between_nodes.sh latency
# How well `mpidl plan --split` ranks the meshes
extra split 900 mpirun -n 4 python scripts/bench/step/split.py
# The scores of the worked examples, beside PyTorch
extra examples 7200 python scripts/bench/step/examples.py
extra libraries 7200 mpirun -n 2 python scripts/bench/libraries.py
# Which models convert to mpidl's kernels
extra converted 3600 python scripts/bench/serving/converted.py
# The speed of int8 models
extra quantize 1800 python scripts/bench/serving/quantize.py runs/fashion-cnn # after `make train`
# What batch prediction adds to the forward pass
extra predict 600 mpirun -n 2 python scripts/bench/serving/predict.py
for name in "$@"; do
    [[ $started == *" $name "* ]] ||
        missing+=("$name: it is unknown, or needs HOROVOD_ENV, or root and 'setup.sh cluster'")
done
python scripts/bench/page.py "$printed"
python scripts/bench/plots.py
python scripts/document.py  # the README's table
if [ "${#missing[@]}" != 0 ]; then
    printf 'no figures are written of %s\n' "${missing[@]}"
    exit 1
fi
