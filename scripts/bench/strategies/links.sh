#!/usr/bin/env bash
# links.sh: run links.py on 2 simulated hosts, with a slow and a fast link. Needs root.
set -euo pipefail
here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
cluster=$here/../../netns/cluster.sh
CLUSTER=$(mktemp -d)
export CLUSTER SHARED_FS=coherent OWNER=$$
trap '"$cluster" down; rm -rf "$CLUSTER"' EXIT
"$cluster" up 2 1000
cd "$CLUSTER/shared"
for mbit in 1000 off; do  # the limiter itself is too slow for rates in between
    "$cluster" rate "$mbit"
    "$cluster" run 2 OMP_NUM_THREADS=1 python "$here/links.py" "${mbit/off/unlimited}" </dev/null
done
