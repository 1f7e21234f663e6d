#!/usr/bin/env bash
# Runs `make train`, `make test` and a part of the core as a new user of a login node would: without
# root, dpkg, sudo, a compiler or PyTorch, with an empty HOME, and in a path with a space. The
# site's scheduler is a mock that must never be called. Root runs this as the account `nobody`.
# ONLY=tests runs the whole core.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
SAMPLE=$(echo tests/{suite,unit/{test_*.py,cluster,base/files,scripts},jobs/manual,static})

fail() { echo "FAILED $*"; exit 1; }

as_user=()
python=$(python -c 'import os, sys; print(os.path.realpath(sys.executable))')
if [ "$(id -u)" = 0 ]; then
    as_user=(setpriv --reuid=nobody "--regid=$(id -g nobody)" --clear-groups)
    "${as_user[@]}" test -x "$python" || python=/usr/bin/python3 # it is in root's home
fi
work=$(mktemp -d /tmp/mpidl-account.XXXX) # another account cannot enter our TMPDIR
trap 'rm -rf "$work"' EXIT
clone="$work/my clone"
mkdir "$clone" "$work"/{bin,home}
git ls-files -z | xargs -0 cp -P --parents -t "$clone"

ln -s /usr/bin/* "$work/bin"
rm -f "$work"/bin/{dpkg*,apt*,sudo,cc,c++,*gcc*,*g++*,clang*,h5p*,mpi*,python*}
ln -s "$python" "$work/bin/python3"
for name in sbatch srun salloc scancel scontrol qsub bsub flux; do
    rm -f "$work/bin/$name"
    printf '#!/bin/sh\necho "$0 $*" >>%s/submitted\nexit 1\n' "$work" >"$work/bin/$name"
    chmod +x "$work/bin/$name"
done
[ "$(id -u)" != 0 ] || chown -hR nobody "$work"

# The account keeps only what it needs to reach the package index, and the settings of BLAS.
mapfile -t kept < <(env | grep -iE '^(PIP_|SSL_CERT_|OPENBLAS_|(https?|no)_proxy=)' |
    grep -v ^PIP_CACHE_DIR=)
run() {
    "${as_user[@]}" env -i -C "$clone" "${kept[@]}" HOME="$work/home" PATH="$work/bin" \
        LANG=C.UTF-8 FASHION_MNIST_URL= "$@"
}

run make train 2>&1 | tee "$work/train.log"
for expected in "scikit-learn's" "NumPy kernels" "2 rank" "done after.*accuracy (9[5-9]|100)"; do
    grep -qE "$expected" "$work/train.log" || fail "make train did not print: $expected"
done
run make test
run make setup
run make test-core ARGS="-m core ${ONLY:-$SAMPLE}"
[ ! -e "$work/submitted" ] || fail "a test called the site's scheduler: $(cat "$work/submitted")"
