#!/usr/bin/env bash
# convergence.sh [PART...]: the benchmark of convergence.py, which takes 50 minutes on 2 cores.
# Needs root. Parts: synchronous, peers, asynchronous, times. All results stay in runs/strategies.
set -euo pipefail
here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
cluster=$here/../../netns/cluster.sh
results=$PWD/runs/strategies
parts=" ${*:-synchronous peers asynchronous times} "
mkdir -p "$results"

# The losses of synchronous methods do not depend on where the ranks run.
for group in synchronous peers; do
    if [[ $parts == *" $group "* ]]; then
        mpirun -n 8 python "$here/convergence.py" learn "$results" "$group"
    fi
done

CLUSTER=$(mktemp -d)
export CLUSTER SHARED=$results SHARED_FS=coherent OWNER=$$
trap '"$cluster" down; rm -rf "$CLUSTER"' EXIT
on_hosts() {  # on_hosts MBIT PART SELECTION [OPTION...]
    "$cluster" rate "$1"
    "$cluster" run 8 OMP_NUM_THREADS=1 --leave-session-attached \
        python "$here/convergence.py" "$2" "$results" "${@:3}" </dev/null
}
"$cluster" up 8 100
cd "$results"
if [[ $parts == *" asynchronous "* ]]; then
    on_hosts off learn asynchronous --seeds 0 1
fi
if [[ $parts == *" times "* ]]; then
    on_hosts 100 time slow
    on_hosts off time fast
    on_hosts off time straggler
fi
python "$here/convergence.py" table "$results"
