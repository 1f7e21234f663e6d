#!/bin/sh
# Replaces each command of this machine's batch scheduler during the tests; see ../account.py.
name=${0##*/}
# The site's SLURM_CONF was removed, so only a test that has started its own SLURM can have set it.
if [ -n "${SLURM_CONF:-}" ] && [ "${name#s}" != "$name" ]; then
    guard=$0
    [ -d "${guard%/*}/real" ] || guard=$(command -p readlink "$0") # a test has linked to the guard
    exec "${guard%/*}/real/$name" "$@"
fi
echo "$name: error: tests cannot use the scheduler of this machine" >&2
exit 1
