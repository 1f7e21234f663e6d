#!/usr/bin/env bash
# link_speeds.sh: run network_bound.py on 2 simulated hosts, with links of several speeds. Needs root.
set -euo pipefail
here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
cluster=$here/../../netns/cluster.sh
CLUSTER=$(mktemp -d)
export CLUSTER SHARED_FS=coherent OWNER=$$
trap '"$cluster" down; rm -rf "$CLUSTER"' EXIT
"$cluster" up 2 200
cd "$CLUSTER/shared"
for mbit in 200 1000 2500 5000 off; do
    "$cluster" rate "$mbit"
    "$cluster" run 2 OMP_NUM_THREADS=1 python "$here/network_bound.py" </dev/null
done
