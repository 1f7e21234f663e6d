#!/usr/bin/env bash
# The environment of `make test-gpu` and `make bench-gpu`.
#     gpu_python.sh run ARGUMENT...    runs Python with mpidl, CuPy and an MPI
#     gpu_python.sh download           fills WHEELS for a machine without a network
# If the folder WHEELS exists, `run` adds its wheels and mpidl to the packages of python3, which
# must have CuPy. It installs them into $MPIDL_VENV/offline.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
venv=${MPIDL_VENV:-.venv} wheels=${WHEELS:-build/wheels}

download() {  # PYTHON_VERSION, MACHINE: the other machine's; HAVE: a file with its `pip freeze`
    local machine=${MACHINE:-$(uname -m)} platforms=() glibc
    for glibc in _2_{28,27,26,24,17} 2014 2010 1; do
        platforms+=(--platform "manylinux${glibc}_$machine")
    done
    mkdir -p "$wheels"
    python3 -m pip download -q --only-binary=:all: --python-version "${PYTHON_VERSION:-3.12}" \
        "${platforms[@]}" -d "$wheels" -r <(python3 scripts/gpu_wheels.py requirements)
    [ -z "${HAVE:-}" ] || python3 scripts/gpu_wheels.py spare "$wheels" <"$HAVE" | xargs -rd '\n' rm
    echo "copy this folder, with $wheels, to the machine; there, run: make test-gpu"
}

install_offline() {
    local site='import sysconfig; print(sysconfig.get_path("purelib"))' missing
    local seen='import site, sys
for path in sys.path[1:]:
    if path.endswith("-packages"): print(f"import site; site.addsitedir({path!r})")'
    local install=("$venv/bin/python" -m pip install -q --no-index --no-deps)
    echo "[setup] installing the wheels of $wheels and mpidl into $venv"
    python3 -m venv --clear --without-pip "$venv"
    python3 -c "$seen" >"$("$venv/bin/python" -c "$site")/machine.pth"
    mapfile -t missing < <(python3 -m pip freeze --all |
        python3 scripts/gpu_wheels.py missing "$wheels")
    "${install[@]}" --ignore-installed --no-compile "${missing[@]}"
    MPIDL_KERNELS=native "${install[@]}" --no-build-isolation -e .
}

if [ "$1" = download ]; then download; exit; fi
if [ -d "$wheels" ]; then
    venv+=/offline
    [ -x "$venv/bin/mpidl" ] || install_offline
elif [[ " $* " = *" --emulated "* ]]; then
    scripts/setup.sh tests
else
    scripts/setup.sh short-tests
    scripts/setup.sh gpu
fi
PATH=$(realpath "$venv")/bin:$PATH
if [ -x "$venv/bin/mpirun" ]; then export OMPI_MCA_btl=${OMPI_MCA_btl:-^ofi}; fi
# Several jobs run at a time, and each mpirun would bind its ranks to the same cores.
export PRTE_MCA_hwloc_default_binding_policy=none OMPI_MCA_hwloc_base_binding_policy=none
export PYTHONUNBUFFERED=1 XLA_PYTHON_CLIENT_PREALLOCATE=false
exec python "${@:2}"
