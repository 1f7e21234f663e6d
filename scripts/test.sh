#!/usr/bin/env bash
# test.sh [--resume] [--record] PART... [--only PATTERN]: run parts of the plan (tests/README.md).
#
# The tests run in batches, three at a time. The summary gives the time and result of each, what
# was skipped and why, and the failed tests. With CI=true a missing dependency is a failure, and so
# is a skip that tests/skips.txt does not list. SEED=N runs the tests in a random order.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
[ $# != 0 ] || { sed -n '2s/^# /usage: /p' "${BASH_SOURCE[0]}" >&2; exit 2; }
venv=${MPIDL_VENV:-.venv}
# All temporary files of the tests are removed at the end. The name is short, for Unix sockets.
TMPDIR=$(mktemp -d -t t.XXXX) || exit
export TMPDIR
trap 'for job in $(jobs -pr); do kill -- "-$job"; done; wait; rm -rf "$TMPDIR"' EXIT
export FASHION_MNIST_URL= # no test downloads it
# In a batch job, mpirun would start its ranks through the site's scheduler.
unset "${!SLURM_JOB@}" "${!PBS_@}" "${!LSB_@}" "${!FLUX_@}"
export PYTHONDONTWRITEBYTECODE= # else every process would compile the tests again
# A rank that waits with sched_yield takes CPU time from the other batches
export MPI_ENV="${MPI_ENV:-$(make -s mpi-env)} OMPI_MCA_threads_pthreads_yield_strategy=nanosleep"
for variable in $MPI_ENV; do export "${variable?}"; done
# A test may get only a fraction of a core, because the jobs of other batches have many ranks.
options=(-q --timeout=900 "--durations=${DURATIONS:-3}")
[ -z "${SEED:-}" ] || options+=(--random-order-bucket=global "--random-order-seed=$SEED")
logs=$(mktemp -d)
if [ "$1" = --resume ]; then # the batches that passed still count if no file has changed since
    shift
    key=$({
        echo "$* ${SEED:-} ${VERSIONS:-}"
        find .ci Makefile ./*.{md,py,toml} docs examples kernels mpidl requirements scripts tests \
            -type f ! -name '*.pyc' ! -name '*.so' -print0 | sort -z | xargs -0 sha256sum
    } | sha256sum | cut -c1-16)
    logs=$PWD/build/tests/$key
    mkdir -p "$logs"
    rm -f "$logs"/*.FAILED
fi
[ "$1" != --record ] || options+=(--record)
: >"$logs/missing"

needs() {  # needs TESTS REASON COMMAND...: if the command fails, record that the tests cannot run
    "${@:3}" >/dev/null 2>&1 && return
    if [ "${CI:-}" = true ]; then
        printf '%10sFAILED  %s: %s\n' '' "$1" "$2" >>"$logs/needs.FAILED"
    else
        printf '%6s  %s: %s\n' all "$1" "$2" >>"$logs/missing"
    fi
    return 1
}

check_libraries() {  # the tests that need these are spread over the sections, and skip themselves
    needs "tests of the C kernels" "they were not built, which needs a C compiler" \
        python -c 'from mpidl.backend.kernels import load_library; assert load_library()'
    needs "tests with PyTorch" "it is not installed (make setup-torch)" \
        python -c 'import importlib.util; assert importlib.util.find_spec("torch")'
    needs "tests on the mock GPU" "g++ is not installed" hash g++
    needs "tests of parallel HDF5" "h5py is a serial build (make setup builds a parallel one)" \
        python -c 'import mpidl, h5py; assert h5py.get_config().mpi'
}

tests() { python -m pytest "${options[@]}" "$@"; }

rank_tests() {  # rank_tests RANKS OPTION...: rank 0 reports, the others are silent unless they fail
    timeout --foreground --kill-after=20 "${LIMIT:-1800}" \
        mpirun -n "$1" scripts/pytest_rank.sh "${options[@]}" -m mpi "${@:2}"
}

device_tests() {  # device_tests MODE COMMAND...: run the command with the emulated GPU
    local reason
    reason=$(python -c 'import tests.gpu.mock_torch as mock; print(mock.find_obstacle())') || return
    [ -z "$reason" ] || { echo "SKIPPED [0] tests/ranks/devices: $reason"; return; }
    MPIDL_TEST_DEVICE=$1 "${@:2}"
}

version_tests() {  # in each environment that setup_version.sh makes
    local version folder
    for version in ${VERSIONS:-oldest}; do
        folder=$(scripts/setup_version.sh "$version") || return
        PATH=$folder/bin:$PATH PYTHONPATH=$PWD rank_tests 2 || return
    done
}

run_section() {  # tests/suite/plan.py has the files of each section
    case $1 in
    unit | static | arm) tests -m "not mpi and not slurm and not peer" ;;
    peer) tests -m "peer and not slurm" ;;
    slurm) tests -m slurm ;;
    jobs) tests ;;
    fresh) MPIDL_TEST_POOL=0 tests ;;
    ranks?) rank_tests "${1#ranks}" ;;
    cuda | rocm) device_tests "$1" rank_tests 2 ;;
    cupy) device_tests cupy rank_tests 2 -k "cupy or topk" ;;
    cupy1) device_tests cupy tests -k cupy ;;
    ptx) tests --timeout=3600 ;;
    contract)
        needs "CuPy without a GPU" "CuPy could not be installed" test -x "$venv/cuda/bin/python" ||
            return 0
        PYTHONPATH=. "$venv/cuda/bin/python" -m pytest "${options[@]}"
        ;;
    versions) version_tests ;;
    esac
}

run_batch() {  # run_batch NAME: run it, then print its output and record the result
    local begin=$SECONDS result=passed log="$logs/$1.log"
    options+=("--batch=$logs/$1.json")
    run_section "${1#*-}" >"$log" 2>&1
    [[ $? = [05] ]] || result=FAILED # 5: all its files skip themselves, or suit other sections
    # pytest-mpi prints NULs, and the summary lists the skips
    printf '\n=== %s: %s\n%s\n' "$1" "$result" "$(tr -d '\000' <"$log" |
        sed '/= MPI Information =/,/^mpi4py config:/d' |
        grep -avE '^SKIPPED \[|^[.sx]+ +\[ *[0-9]+%\]$|^$')"
    printf '%6d s  %-7s %s\n' $((SECONDS - begin)) "$result" "$1" >"$logs/$1.$result"
}

wait_for() {  # wait_for COUNT: show the progress until at most so many batches are running
    local name running
    while [ "$(jobs -pr | wc -l)" -gt "$1" ]; do
        sleep 0.5
        ((SECONDS >= shown + 20)) || continue
        shown=$SECONDS running=''
        for name in "${started[@]}"; do
            [ -e "$logs/$name.passed" ] || [ -e "$logs/$name.FAILED" ] ||
                running+=" $name$(grep -aoE ' +[0-9]+%\]$' "$logs/$name.log" | tail -n 1 | tr -d ])"
        done
        echo "--- $SECONDS s, ${#started[@]} of ${#batches[@]} batches started; running:$running"
    done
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
    skip_lines | sed -E "s/^SKIPPED \[[0-9]+\] ([^ :]+)[^ ]* /\1: /" | sort -u |
        grep -avEf <(grep -vE '^(#|$)' tests/skips.txt) |
        while read -r place reason; do
            needs "${place%:}" "$reason (not in tests/skips.txt)" false
        done
}

list_failures() {  # for each failed batch: its failed tests, else its last lines
    local name
    for name in "${batches[@]}"; do
        [ ! -e "$logs/$name.FAILED" ] || grep -ahE '^(FAILED|ERROR) ' "$logs/$name.log" |
            sort -u | grep -a . || tail -n 6 "$logs/$name.log"
    done | tr -d '\000' | cut -c1-300
}

python -m tests.suite --write "$logs" "$@" || exit
# Before any batch starts, so that all of them find the same packages
while read -ra words; do scripts/setup.sh "${words[@]}" </dev/null; done <"$logs/setups"
# Jobs write no bytecode, so each rank would compile the modules that no test has imported yet
python -m compileall -q -j 0 -x '/test_' mpidl tests >/dev/null
check_libraries
mapfile -t batches < <(find "$logs" -name '*.json' -printf '%f\n' | sed 's/\.json$//' | sort)
[ "${#batches[@]}" != 0 ] || echo "--- no test is selected"
started=() shown=$SECONDS
for name in "${batches[@]}"; do
    wait_for 2 # three at a time keep two cores busy, because tests also wait
    started+=("$name")
    [ ! -e "$logs/$name.passed" ] || { echo "--- $name passed in the previous run"; continue; }
    set -m # without job control it would ignore SIGINT, and so would the jobs that tests interrupt
    run_batch "$name" </dev/null &
    set +m
done
wait_for 0
[ "${CI:-}" != true ] || check_skips
for name in "${batches[@]}"; do
    [ -e "$logs/$name.passed" ] || [ -e "$logs/$name.FAILED" ] ||
        printf '%10sFAILED  %s was killed\n' '' "$name" >"$logs/$name.FAILED"
done

printf '\n=== batches (%d s in total)\n' "$SECONDS"
find "$logs" \( -name '*.passed' -o -name '*.FAILED' \) -print0 | sort -z | xargs -0r cat
printf '\n=== skipped tests, by reason\n'
list_skips | grep . || echo "  none"
if compgen -G "$logs/*.FAILED" >/dev/null; then
    printf '\n%s batch(es) or requirement(s) failed\n' "$(cat "$logs"/*.FAILED | wc -l)"
    list_failures | head -n 12
    exit 1
fi
[ "$1" != --record ] || python -m tests.suite --update "$logs" || exit
printf '\nall tests%s passed\n' "$([ ! -s "$logs/missing" ] || echo ' that could run')"
rm -rf "$logs"
