#!/usr/bin/env bash
# test.sh [SECTION]...: runs these sections of the tests (default: lint unit cuda mpi slurm jobs;
# on request: peer, arm, mpis). Every mpirun has a time limit, so that a hang fails fast. The
# summary gives the time and result of each section and what was skipped for a missing dependency.
# With CI=true a missing dependency is a failure. Lint and the CuPy tests run concurrently with the
# next section, and SLURM, whose jobs mostly wait, concurrently with the whole jobs.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[ $# = 0 ] && set -- lint unit cuda mpi slurm jobs
venv=${MPIDL_VENV:-.venv}
# Else each of some hundred ranks would compile all modules, and pytest on each prepare all tests
python -m compileall -q -j 0 mpidl tests
export PYTHONDONTWRITEBYTECODE=
# For tests that start MPI without a launcher
for variable in ${MPI_ENV:-}; do export "${variable?}"; done
failed=0 times='' beside='' missing=''

needs() {  # needs TESTS REASON COMMAND...: if the command fails, record that the tests cannot run
    local result=skipped
    "${@:3}" >/dev/null 2>&1 && return
    [[ $missing == *" $1: "* ]] && return 1
    [ "${CI:-}" != true ] || { result=FAILED; failed=$((failed + 1)); }
    missing+=$(printf '%10s%-7s %s: %s' '' "$result" "$1" "$2")$'\n'
    return 1
}

check_libraries() {  # the tests that need these are spread over the sections, and skip themselves
    needs "tests of the C kernels" "they were not built (install gcc, then make setup)" \
        python -c 'from mpidl.backend.kernels import load_library; assert load_library()'
    needs "tests with PyTorch" "it is not installed (make setup-torch)" installed torch
    needs "tests on the mock GPU" "g++ is not installed" command -v g++
}

installed() {  # installed MODULE...
    python -c 'import importlib.util as u, sys; assert all(map(u.find_spec, sys.argv[1:]))' "$@"
}

has_slurm() { [ "$(id -u)" = 0 ] && hash slurmctld slurmd munged; }

note() {  # note NAME BEGIN STATUS: record the time of a section, and failure
    local result=passed
    [ "$3" = 0 ] || { result=FAILED; failed=$((failed + 1)); printf '!!! failed: %s\n' "$1"; }
    times+=$(printf '%6d s  %-7s %s' $((SECONDS - $2)) "$result" "$1")$'\n'
}

section() {  # section NAME COMMAND...: run it, record failure and time
    local begin=$SECONDS
    printf '\n=== %s\n' "$1"
    "${@:2}"
    note "$1" "$begin" $?
    end_beside
}

beside() {  # beside NAME COMMAND...: run it in the background, until the next section has ended
    end_beside
    beside=$1 beside_begin=$SECONDS beside_output=$(mktemp)
    "${@:2}" >"$beside_output" 2>&1 &
    beside_process=$!
}

end_beside() {  # wait for what runs in the background
    local status
    [ -n "$beside" ] || return 0
    wait "$beside_process"
    status=$?
    printf '\n=== %s\n' "$beside"
    cat "$beside_output"
    rm -f "$beside_output"
    note "$beside" "$beside_begin" "$status"
    beside=''
}

tests() { python -m pytest -q --durations=8 "$@"; }

mpi_tests() {  # mpi_tests RANKS: rank 0 reports, the others are silent unless they fail
    timeout --signal=TERM --kill-after=20 "${LIMIT:-900}" \
        mpirun -n "$1" scripts/pytest_rank.sh -q --durations=8 -m mpi tests/ranks |
        tr -d '\000' # pytest-mpi prints some
}

job_tests() {  # two at a time, since jobs often wait; by themselves those that measure time
    local failed=0
    tests --timeout=400 -n 2 --dist loadfile --no-loadscope-reorder \
        -m "not alone" tests/jobs || failed=1
    tests --timeout=400 -m alone tests/jobs/exchange || failed=1
    return "$failed"
}

contract_tests() {  # with the real CuPy, of what needs no device
    PYTHONPATH=. "$venv/cuda/bin/python" -m pytest -q --durations=3 tests/contract
}

for what in "$@"; do
    case $what in
    lint) beside lint make --no-print-directory lint ;;
    unit)
        check_libraries
        section "unit tests" \
            tests -n auto --maxprocesses 4 --dist loadfile --no-loadscope-reorder \
            -m "not mpi and not slurm and not peer and not arm" \
            --ignore=tests/jobs --ignore=tests/contract --ignore=tests/ranks tests
        ;;
    cuda)
        scripts/setup.sh cuda
        needs "CuPy without a GPU" "CuPy could not be installed" test -x "$venv/cuda/bin/python" &&
            beside "CuPy without a GPU" contract_tests
        ;;
    mpi)
        check_libraries
        for ranks in 1 2 3 4; do section "MPI tests, $ranks rank(s)" mpi_tests "$ranks"; done
        ;;
    jobs)
        scripts/setup.sh mpi mpich@5.0.2 # of tests/jobs/exchange/test_mpis.py
        needs "jobs under MPICH" "it could not be installed" test -d "$venv/mpi/mpich@5.0.2"
        check_libraries
        section "whole jobs under mpirun" job_tests
        ;;
    mpis)
        # All releases that clusters have of each are on PyPI: MPIS="mpich@4.1.3 ..." chooses
        read -ra mpis <<<"${MPIS:-openmpi4 mpich@4.0.3 mpich@5.0.2 impi@2021.10.0 impi@2021.19.3}"
        scripts/setup.sh mpi "${mpis[@]}"
        export MPIDL_TEST_MPIS="openmpi5 ${mpis[*]}"
        section "the same jobs under each MPI" tests --timeout=400 tests/jobs/exchange/test_mpis.py
        ;;
    slurm)
        scripts/setup.sh slurm
        needs SLURM "it needs root and the packages slurm-wlm and munge" has_slurm &&
            beside "SLURM" tests -m slurm tests/unit/cluster
        ;;
    peer)
        needs "PyTorch as a reference" "run make setup-peers" installed torch transformers &&
            section "PyTorch as a reference" tests -m peer tests
        ;;
    arm)
        scripts/setup.sh arm
        needs "C kernels on aarch64" "it needs gcc-aarch64-linux-gnu and qemu-user" \
            hash aarch64-linux-gnu-gcc qemu-aarch64 &&
            section "C kernels on aarch64" tests tests/arm
        ;;
    *) echo "usage: $0 [lint|unit|cuda|mpi|jobs|slurm|mpis|peer|arm]..." >&2; exit 2 ;;
    esac
done

end_beside
printf '\n=== time of each section (%d s)\n%s' "$SECONDS" "$times$missing"
if [ "$failed" != 0 ]; then printf '\n%s section(s) failed\n' "$failed"; exit 1; fi
printf '\nall sections%s passed\n' "${missing:+ that could run}"
