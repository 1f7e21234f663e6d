#!/usr/bin/env bash
# Tests the GPU extras alongside PyTorch's wheels from PyPI. Needs no GPU, but about 10 GB of disk.
# Usage: scripts/test_wheels.sh [FOLDER]. The environment is kept only if FOLDER is given.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=${1:-$(mktemp -d)}
[ $# -gt 0 ] || trap 'rm -rf "$folder"' EXIT
[ -x "$folder/bin/python" ] || python3 -m venv "$folder"
python=$folder/bin/python

packages() {  # the requirements of an extra, or of mpidl itself without an argument
    "$python" - "$@" <<'END'
import sys
import tomllib

project = tomllib.load(open("pyproject.toml", "rb"))["project"]
extras = project["optional-dependencies"]
print(*(extras[sys.argv[1]] if sys.argv[1:] else project["dependencies"]), sep="\n")
END
}
install() { "$python" -m pip install -q --no-compile "$@"; }
check() {  # EXPECTED TITLE
    echo "== $2"
    MPIDL_TEST_WHEELS=$1 PYTHONPATH=. "$python" -m pytest -q \
        tests/gpu/contract/test_pytorch_wheels.py
}

install uv pytest pytest-timeout hypothesis -r <(packages)
for major in 12 13; do
    echo "== the extra torch-cuda$major resolves to the libraries of CUDA $major only"
    nccl=$(packages "torch-cuda$major" | "$python" -m uv pip compile -q - |
        grep -o '^nvidia-nccl[^=]*')
    [ "$nccl" = "nvidia-nccl-cu$major" ] || { echo "got: $nccl" >&2; exit 1; }
done

install torch
install -r <(packages cuda13)
"$python" -m pip check
check same "PyTorch, then cuda13"

install --upgrade -r <(packages cuda13)  # the libraries that the extra installs without PyTorch
install torch
"$python" -m pip check
check same "cuda13, then PyTorch"

"$python" -m pip uninstall -q -y cupy-cuda13x
install -r <(packages cuda12)
check mixed "PyTorch for CUDA 13, then cuda12"
