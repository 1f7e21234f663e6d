#!/usr/bin/env bash
# mpirun.sh -n RANKS COMMAND...: start ranks for the Makefile, also on a system without mpirun.
if type -P mpirun >/dev/null; then exec mpirun "$@"; fi
source "$(dirname "${BASH_SOURCE[0]}")/../mpidl/cluster/launcher.sh"
choose_launcher "${SLURM_JOB_ID:+slurm}"
set_launch "$2" ''
# An interactive shell may be the only task of its allocation.
SLURM_OVERLAP=1 SLURM_OVERCOMMIT=1 exec "${launch[@]}" "${@:3}"
