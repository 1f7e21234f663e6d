#!/usr/bin/env bash
# test.sh [--tier quick|rest|exhaustive] SECTION...: run sections; by default, the tiers of CI.
#
# Sections start in the given order, two at a time, and print their output when they end. The
# summary gives the time and result of each, what was skipped and why, and the failed tests. With
# CI=true a missing dependency is a failure, and so is a skip that tests/skips.txt does not list.
# SEED=N runs the tests in a random order, and DURATIONS=N shows the N slowest of each section.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
tier=both
[ "${1:-}" != --tier ] || { tier=$2; shift 2; }
venv=${MPIDL_VENV:-.venv}
# All temporary files of the tests are removed at the end. The name is short, for Unix sockets.
TMPDIR=$(mktemp -d -t t.XXXX) || exit
export TMPDIR
logs=$(mktemp -d)
touch "$logs/results" "$logs/missing"
trap 'for job in $(jobs -pr); do kill -- "-$job"; done; wait; rm -rf "$TMPDIR"' EXIT
export FASHION_MNIST_URL= # no test downloads it
# In a batch job, mpirun would start its ranks through the site's scheduler.
unset "${!SLURM_JOB@}" "${!PBS_@}" "${!LSB_@}" "${!FLUX_@}"
export PYTHONDONTWRITEBYTECODE= # else every process would compile the tests again
# A rank that waits with sched_yield takes CPU time from the other sections
export MPI_ENV="${MPI_ENV:-$(make -s mpi-env)} OMPI_MCA_threads_pthreads_yield_strategy=nanosleep"
for variable in $MPI_ENV; do export "${variable?}"; done
[ "$tier" != exhaustive ] || LIMIT=${LIMIT:-5400} # seconds for a section under mpirun
durations=--durations=${DURATIONS:-5}
options=(-q "$durations" "--tier=$tier")
[ -z "${SEED:-}" ] || options+=(--random-order-bucket=global "--random-order-seed=$SEED")
# A file stays in one process, because its tests share fixtures
workers=(-n 2 --dist loadfile --no-loadscope-reorder)
# The tests that also run on the emulated GPU; the first folder is written for it
on_devices=(tests/ranks/{devices,custom_step,large,optimization}
    tests/ranks/c10d/test_operations.py
    tests/ranks/pytorch/test_{horovod,loop_equivalence,torch_loops,torch_norm}.py)

# --- dependencies ---

needs() {  # needs TESTS REASON COMMAND...: if the command fails, record that the tests cannot run
    "${@:3}" >/dev/null 2>&1 && return
    if [ "${CI:-}" = true ]; then
        printf '%10sFAILED  %s: %s\n' '' "$1" "$2" >>"$logs/results"
    else
        printf '%6s  %s: %s\n' all "$1" "$2" >>"$logs/missing"
    fi
    return 1
}

installed() {  # installed MODULE...
    python -c 'import importlib.util as u, sys; assert all(map(u.find_spec, sys.argv[1:]))' "$@"
}

has_slurm() { [ "$(id -u)" = 0 ] && hash slurmctld slurmd munged; }

check_libraries() {  # the tests that need these are spread over the sections, and skip themselves
    needs "tests of the C kernels" "they were not built, which needs a C compiler" \
        python -c 'from mpidl.backend.kernels import load_library; assert load_library()'
    needs "tests with PyTorch" "it is not installed (make setup-torch)" installed torch
    needs "tests on the mock GPU" "g++ is not installed" hash g++
    needs "tests of parallel HDF5" "h5py is a serial build (see mpidl doctor)" \
        python -c 'import mpidl, h5py; assert h5py.get_config().mpi'
}

# --- running sections ---

run_section() {  # run_section NAME COMMAND...: run it, then print its output and record the result
    local begin=$SECONDS result=passed log="$logs/$1.log"
    "${@:2}" >"$log" 2>&1 || result=FAILED
    # pytest-mpi prints NULs, and the summary lists the skips
    printf '\n=== %s: %s\n%s\n' "$1" "$result" "$(tr -d '\000' <"$log" | grep -av '^SKIPPED \[')"
    printf '%6d s  %-7s %s\n' $((SECONDS - begin)) "$result" "$1" >>"$logs/results"
}

section() {  # section NAME COMMAND...: start it in the background as soon as a slot is free
    while [ "$(jobs -pr | wc -l)" -ge 2 ]; do wait -n; done
    printf -- '--- started: %s\n' "$1"
    set -m # without job control it would ignore SIGINT, and so would the jobs that tests interrupt
    run_section "$@" </dev/null &
    set +m
}

tests() { python -m pytest "${options[@]}" "$@"; }

rank_tests() {  # rank_tests RANKS: rank 0 reports, the others are silent unless they fail
    timeout --foreground --kill-after=20 "${LIMIT:-1800}" \
        mpirun -n "$1" scripts/pytest_rank.sh "${options[@]}" -m mpi tests/ranks
}

device_tests() {  # device_tests MODE TIER PATH...: on the emulated GPU, on 2 ranks
    MPIDL_TEST_DEVICE=$1 timeout --foreground --kill-after=20 "${LIMIT:-1800}" \
        mpirun -n 2 scripts/pytest_rank.sh -q "$durations" "--tier=$2" -m mpi "${@:3}"
}

version_tests() {  # version_tests VERSION: in the environment that setup_version.sh makes for it
    local folder
    folder=$(scripts/setup_version.sh "$1") &&
        PATH=$folder/bin:$PATH PYTHONPATH=$PWD timeout --foreground --kill-after=20 900 \
            mpirun -n 2 scripts/pytest_rank.sh -q "$durations" tests/versions
}

start_sections() {  # start_sections NAME
    local ranks counts=(4 3 2 1) mpis version mode reason paths
    case $1 in
    style | types | docs) section "$1" make --no-print-directory -o setup "$1" ;;
    static) section "static tests" tests --tier=both tests/static ;; # one process parses the tree
    unit)
        section "unit tests" tests "${workers[@]}" -m "not mpi and not slurm and not peer" \
            --ignore=tests/{arm,gpu/contract,gpu/ptx/runs,jobs,ranks,static,versions} tests
        ;;
    mpi)
        [ "$tier" != quick ] || counts=(3 2)
        [ "$tier" != exhaustive ] || counts=(4 3 2)
        for ranks in "${counts[@]}"; do section "tests on $ranks rank(s)" rank_tests "$ranks"; done
        ;;
    jobs)
        if [ "$tier" != quick ]; then
            scripts/setup.sh mpi mpich@5.0.2
            needs "jobs under MPICH" "it could not be installed" test -d "$venv/mpi/mpich@5.0.2"
            [ "$(id -u)" != 0 ] || scripts/setup.sh cluster
            needs "jobs on several hosts" "they need root, namespaces and FUSE" \
                scripts/netns/cluster.sh possible
        fi
        section "jobs under mpirun" tests --timeout=400 "${workers[@]}" tests/jobs
        ;;
    devices)
        reason=$(python -c 'import tests.gpu.mock_torch as mock; print(mock.find_obstacle())') ||
            exit
        if [ -n "$reason" ]; then
            echo "SKIPPED [0] tests/ranks/devices: $reason" >"$logs/devices.log"
            return
        fi
        case $tier in
        quick) section "emulated GPU: rocm" device_tests rocm quick tests/ranks/devices ;;
        exhaustive)
            for mode in cuda rocm; do
                section "emulated GPU: $mode" device_tests "$mode" both "${on_devices[@]}"
            done
            ;;
        *)
            section "emulated GPU: cuda" device_tests cuda "$tier" tests/ranks/devices
            section "emulated GPU: cupy" device_tests cupy both \
                tests/ranks/devices -k "cupy or topk"
            MPIDL_TEST_DEVICE=cupy section "emulated GPU: cupy, one process" tests --tier=both \
                tests/unit/{backend/test_torch_ops,nn/test_torch,train/test_torch_step}.py -k cupy
            ;;
        esac
        ;;
    data)
        needs "sample data" "Fashion-MNIST is not installed" python scripts/fashion_mnist.py &&
            section "sample data" make --no-print-directory -o setup-run data
        ;;
    account)
        scripts/setup.sh account
        section "an ordinary account" scripts/test_account.sh
        ;;
    sample)
        read -ra paths <<<"$ONLY"
        section "selected tests" tests --timeout=400 -m "not mpi" "${paths[@]}"
        ;;
    fresh)
        MPIDL_TEST_POOL=0 section "jobs without the rank pool" \
            tests --tier=both --timeout=400 tests/jobs/training/test_train.py
        ;;
    mpis)
        # Every release that clusters have is on PyPI: MPIS="mpich@4.1.3 ..." chooses
        read -ra mpis <<<"${MPIS:-openmpi4 mpich@4.0.3 mpich@5.0.2 impi@2021.10.0 impi@2021.19.3}"
        scripts/setup.sh mpi "${mpis[@]}"
        MPIDL_TEST_MPIS="openmpi5 ${mpis[*]}" section "jobs under each MPI" \
            tests --timeout=400 tests/jobs/exchange/test_mpis.py
        ;;
    slurm)
        [ "$(id -u)" != 0 ] || scripts/setup.sh slurm
        needs SLURM "it needs root and the packages slurm-wlm and munge" has_slurm &&
            section SLURM tests --timeout=400 -m slurm tests/unit/cluster
        ;;
    cuda)
        needs "CuPy without a GPU" "gcc is not installed" hash gcc || return 0
        scripts/setup.sh cuda
        needs "CuPy without a GPU" "CuPy could not be installed" test -x "$venv/cuda/bin/python" ||
            return 0
        section "CuPy on the PTX interpreter" tests --timeout=3600 tests/gpu/ptx/runs
        [ "$tier" = quick ] || PYTHONPATH=. section "CuPy without a GPU" \
            "$venv/cuda/bin/python" -m pytest -q tests/gpu/contract
        ;;
    peer)
        needs "tests with PEFT, Lightning, Paddle and trackers" "run make setup-peers" \
            installed peft lightning pytorch_lightning torchmetrics mlflow alembic wandb paddle
        needs "PyTorch as a reference" "run make setup-peers" installed torch transformers &&
            section "PyTorch as a reference" tests --tier=both -m peer tests/unit
        ;;
    versions)
        for version in ${VERSIONS:-oldest}; do
            section "PyTorch $version" version_tests "$version"
        done
        ;;
    arm)
        scripts/setup.sh arm
        needs "C kernels on aarch64" "it needs gcc-aarch64-linux-gnu and qemu-user" \
            hash aarch64-linux-gnu-gcc qemu-aarch64 &&
            section "C kernels on aarch64" tests --tier=both tests/arm
        ;;
    *) echo "$0: unknown section '$1'; see start_sections in this file" >&2; exit 2 ;;
    esac
}

skip_lines() { find "$logs" -name '*.log' -exec grep -ah '^SKIPPED \[' {} +; }

list_skips() {  # add up pytest's lines "SKIPPED [COUNT] PLACE: REASON" by reason; 0 is a section
    cat "$logs/missing"
    skip_lines | sed -E 's/^SKIPPED \[([0-9]+)\] ([^:]|:[^ ])+: /\1\t/' |
        awk -F '\t' '{ n[$2] += $1 }
            END { for (r in n) printf "%6s  %s\n", n[r] ? n[r] : "all", r }' |
        sort -rn
}

check_skips() {  # record each skip that tests/skips.txt does not list as a missing dependency
    local place reason
    skip_lines | sed -E "s/^SKIPPED \[[0-9]+\] ([^ :]+)[^ ]* /$tier \1: /" | sort -u |
        grep -avEf <(grep -vE '^(#|$)' tests/skips.txt) |
        while read -r _ place reason; do
            needs "${place%:}" "$reason (not in tests/skips.txt)" false
        done
}

list_failures() {  # for each failed section: its failed tests or type errors, else its last lines
    local name
    sed -nE 's/^ *[0-9]+ s  FAILED  //p' "$logs/results" | while read -r name; do
        grep -ahE '^(FAILED|ERROR) |^[^ ]+\.py:[0-9]+: error:' "$logs/$name.log" | sort -u |
            grep -a . || tail -n 6 "$logs/$name.log"
    done | tr -d '\000' | cut -c1-300
}

[ $# != 0 ] || { sed -n '2s/^# /usage: /p' "${BASH_SOURCE[0]}" >&2; exit 2; }
# Before any section starts, so that all of them find the same packages
[[ " $* " != *" peer "* ]] || scripts/setup.sh peers
# Jobs write no bytecode, so each rank would compile the modules that no test has imported yet
python -m compileall -q -j 0 -x '/test_' mpidl tests >/dev/null
check_libraries
for name in "$@"; do start_sections "$name"; done
wait
[ "${CI:-}" != true ] || check_skips

printf '\n=== sections (%d s in total)\n' "$SECONDS"
cat "$logs/results"
printf '\n=== skipped tests, by reason\n'
list_skips | grep . || echo "  none"
failed=$(grep -c ' FAILED ' "$logs/results")
if [ "$failed" != 0 ]; then
    printf '\n%s section(s) failed\n' "$failed"
    list_failures | head -n 12
    exit 1
fi
printf '\nall sections%s passed\n' "$([ ! -s "$logs/missing" ] || echo ' that could run')"
