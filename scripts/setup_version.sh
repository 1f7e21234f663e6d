#!/usr/bin/env bash
# setup_version.sh VERSION: make an environment with another PyTorch, and print its folder.
#
# VERSION is TORCH@PYTHON, such as 2.8@3.12, or `oldest`: the lower bounds of pyproject.toml.
# The environment is cached outside the tree and does not contain mpidl. Its packages come from
# conda-forge if micromamba is on PATH. Otherwise they come from pip, which needs that Python on
# PATH and downloads several GB of CUDA libraries, unless it is configured for PyTorch's CPU builds.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

say() { printf '[setup] %s\n' "$*" >&2; }
die() { say "error: $*"; exit 1; }

requirements() {  # requirements VERSION: print Python's version, then one requirement a line
    "${MPIDL_VENV:-.venv}/bin/python" - "$1" <<'END'
import sys
import tomllib

project = tomllib.load(open("pyproject.toml", "rb"))["project"]
extras = project["optional-dependencies"]
packages = [*project["dependencies"], *extras["onnx"], extras["weights"][0]]
if sys.argv[1] == "oldest":
    python = project["requires-python"].removeprefix(">=")
    packages = [line.split(",")[0].replace(">=", "==") for line in packages + extras["torch"]]
else:
    torch, python = sys.argv[1].split("@")
    packages.append(f"torch=={torch}.*")
print(python, *packages, "pytest==9.*", "pytest-mpi==0.6", "pytest-timeout", "hypothesis", sep="\n")
END
}

wheels() { "$folder/bin/python" -m pip install -q --no-compile --only-binary=:all: "$@"; }

with_micromamba() {
    local package compiled=() others=()
    for package in "${packages[@]}"; do
        case $package in
        torch=*) compiled+=("pytorch${package#torch}[build=cpu_*]") ;;
        mpi4py*) compiled+=("${package/==/=}") ;; # any patch release
        numpy*) compiled+=("$package") others+=("$package") ;; # pip must not replace it
        *) others+=("$package") ;;
        esac
    done
    local create=(micromamba create -q -y -p "$folder" --override-channels -c conda-forge --no-pyc
        "python=$python" pip openmpi "${compiled[@]}")
    # The builds without MKL are much smaller, but not every release has one.
    { "${create[@]}" nomkl || "${create[@]}"; } && wheels "${others[@]}"
}

with_pip() {  # mpi4py has wheels since 4.1, and a source build can exhaust the memory
    "python$python" -m venv "$folder" && wheels openmpi "${packages[@]/#mpi4py==*/mpi4py==4.1.0}"
}

[[ ${1:-} =~ ^(oldest|[0-9.]+@[0-9.]+)$ ]] ||
    die "the version must be 'oldest' or TORCH@PYTHON, such as 2.8@3.12; got '${1:-}'"
wanted=$(requirements "$1")
{ read -r python; mapfile -t packages; } <<<"$wanted"
folder=${XDG_CACHE_HOME:-$HOME/.cache}/mpidl/versions/${1/@/-python}
mkdir -p "${folder%/*}"
exec 9>"$folder.lock"
flock 9 2>/dev/null || true # not every file system supports locks
if [ "$(cat "$folder/.complete" 2>/dev/null)" != "$wanted" ]; then
    if command -v micromamba >/dev/null; then
        install=with_micromamba
    elif "python$python" -c 'import venv, ensurepip' 2>/dev/null; then
        install=with_pip
    else
        die "the environment $1 needs micromamba, or python$python with venv, on PATH"
    fi
    say "installing the environment $1 into $folder (once)"
    rm -rf "$folder"
    "$install" >"$folder.log" 2>&1 || {
        tail -n 20 "$folder.log" >&2
        die "cannot install the environment $1 (log: $folder.log)"
    }
    printf '%s' "$wanted" >"$folder/.complete"
fi
echo "$folder"
