name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0" # all tests on Sundays

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 300 || 60 }}
    strategy:
      fail-fast: false
      matrix:
        slice: >-
          ${{ fromJSON(github.event_name == 'schedule'
          && '[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19]' || '[0]') }}
    # Debian has the sample data and a parallel HDF5; `make setup` installs both
    container:
      image: debian:12
      # For the namespaces and FUSE mounts of the simulated cluster, for reaping orphaned ranks, and
      # for MPI's shared memory, which Docker limits to 64 MB
      options: --privileged --init --shm-size=4g
    env:
      # By default pip installs PyTorch's CUDA build, as for users, and the tests on the emulated
      # GPU are skipped. To run them, set this repository variable to PyTorch's index of CPU builds.
      PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_CPU_INDEX }}
      PIP_NO_CACHE_DIR: "1" # the disk is small
    steps:
      - name: Install what a checkout and make need
        run: |
          apt-get update
          apt-get install -y --no-install-recommends \
              ca-certificates curl g++ git make procps \
              python3 python3-dev python3-venv
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the history shows the edited tests, and holds the last release
      # For the CPU build of the oldest PyTorch. Without it, pip installs the CUDA build.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: ~/.cache/mpidl # kernels, parallel h5py, environments, builds of the tests
          key: setup-${{ hashFiles('requirements/dev.txt', 'scripts/setup*.sh', 'kernels/**') }}
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule' # each job of the matrix takes one slice
        run: |
          make setup-peers
          make test-core ARGS="--strict-skips --all --slice=${{ matrix.slice }}"
          [ ${{ matrix.slice }} != 0 ] || make types TYPES_FOR=3.12
