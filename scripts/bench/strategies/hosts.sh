#!/usr/bin/env bash
# hosts.sh [OPTION...]: run pace.py on 4 simulated hosts with links of 1 Gbit/s. Needs root.
# With MPICH=FOLDER, use that Python environment and its MPICH (see `scripts/setup.sh mpi`).
set -euo pipefail
here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
cluster=$here/../../netns/cluster.sh
CLUSTER=$(mktemp -d)
export CLUSTER SHARED_FS=coherent OWNER=$$
trap '"$cluster" down; rm -rf "$CLUSTER"' EXIT
launch=(run 4 --leave-session-attached) # the ranks keep the priority of this session
if [ "${MPICH:-}" ]; then
    PATH=$(readlink -f "$MPICH")/bin:$PATH
    launch=(on login env FI_PROVIDER=tcp "UCX_TLS=tcp,self" mpiexec -launcher ssh
        -launcher-exec "$CLUSTER/bin/ssh" -hosts "n1,n2,n3,n4" -n 4)
fi
"$cluster" up 4 1000
cd "$CLUSTER/shared"
"$cluster" "${launch[@]}" python "$here/pace.py" "$@" </dev/null
