# mpidl: `make train` trains on sample data, `make test` runs the tests; both set everything up.
SHELL := bash
VENV ?= .venv
PY := $(VENV)/bin/python
export PATH := $(CURDIR)/$(VENV)/bin:$(PATH)
export MPIDL_VENV := $(VENV)

# A laptop, a container or CI may have fewer cores than ranks, and may run as root: that is set
# here, not in the library.
# btl=^ofi: not used on one machine, but closing it takes Open MPI a second at each start.
MPI_ENV := OMPI_MCA_mpi_yield_when_idle=1 OMPI_MCA_btl=^ofi \
           PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe \
           $(if $(filter 0,$(shell id -u)), \
             OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1)
export MPI_ENV
RANKS ?= 2
LIMIT ?= 900
MPIRUN := env $(MPI_ENV) timeout --signal=TERM --kill-after=20 $(LIMIT) mpirun -n $(RANKS)
SAMPLE := data/fashion-mnist
CONFIG ?= examples/fashion-mnist/cnn.toml

.PHONY: help setup setup-run setup-torch setup-peers data train test test-rest \
        test-full test-unit test-mpi test-fresh test-slurm test-time-limit test-links test-mpis \
        test-gpu test-arm test-peer test-faults test-starts test-promise coverage soak fuzz lint \
        style types docs bench bench-gpu kernel-report lock mpi-env clean distclean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 16

setup: ## make .venv ready: system and Python packages, parallel h5py, mpidl (idempotent)
	@scripts/setup.sh

setup-run: ## what `make train` needs of it: fewer packages, and h5py as it comes
	@scripts/setup.sh run

data: setup-run $(addprefix $(SAMPLE)/, train/manifest.json test/manifest.json) ## shard Fashion-MNIST

# Shard again where the format of manifests may have changed
$(SAMPLE)/%/manifest.json: mpidl/data/schema/manifest.py
	@scripts/fashion_mnist.sh $* $(dir $@)

train: data ## train the sample CNN on RANKS=2 ranks (CONFIG=... for another run)
	$(MPIRUN) mpidl train $(CONFIG) --overwrite

# The longest sections come first
test: setup-torch ## every feature once, in about 12 minutes (SEED=N: in a random order)
	@scripts/test.sh --tier quick jobs unit mpi slurm style

test-rest: setup-torch ## what test-full adds: matrices, other MPIs, CUDA, aarch64, PyTorch, types
	@scripts/test.sh --tier rest jobs slurm unit mpi types fresh cuda peer arm data docs

test-full: test ## all tests: make test, then make test-rest
	@$(MAKE) --no-print-directory test-rest

# With these variables every Python process records its lines, also ranks under mpirun
TRACED = COVERAGE_PROCESS_START=$(CURDIR)/pyproject.toml COVERAGE_FILE=$(CURDIR)/build/coverage/data
coverage: setup-torch ## line coverage of mpidl/ by make test, then by both tiers (TIERS=test)
	rm -rf build/coverage && mkdir -p build/coverage
	for tier in $(or $(TIERS),test test-rest); do \
	  $(TRACED) $(MAKE) --no-print-directory $$tier && \
	  coverage combine -q --append --data-file=build/coverage/data && \
	  echo "after make $$tier: $$(coverage report --data-file=build/coverage/data \
	    --format=total --precision=1) % of lines" || exit 1; \
	done

test-unit: setup-torch ## unit tests of both tiers (no MPI launcher)
	@scripts/test.sh unit

test-mpi: setup-torch ## tests on 1 to 4 ranks and whole jobs, of both tiers
	@scripts/test.sh jobs mpi

test-fresh: setup-torch ## whole jobs, each command under a new mpirun (JOBS="-k ..." chooses)
	$(MPI_ENV) MPIDL_TEST_POOL=0 $(PY) -m pytest -q --durations=8 --timeout=400 tests/jobs $(JOBS)

test-slurm: setup ## train through a real SLURM on this machine
	@scripts/test.sh slurm

test-mpis: setup ## the same jobs under Open MPI 4 and 5, MPICH and Intel MPI
	@scripts/test.sh mpis

test-time-limit: setup ## three array tasks of 3 minutes under a SLURM time limit of one minute
	@scripts/setup.sh slurm
	$(MPI_ENV) MPIDL_TEST_TIME_LIMIT=3 $(PY) -m pytest -q -s -m slurm tests/unit/cluster/test_submit.py \
	  -k limit

test-links: setup ## trainings between hosts whose links are delayed, lossy or cut (root)
	@scripts/setup.sh links
	$(MPI_ENV) MPIDL_TEST_LINKS=1 $(PY) -m pytest -q -s tests/jobs/exchange/test_links.py

# The first Python that has CuPy: no set-up is needed on a machine that is lent for an hour
GPU_PYTHONS := $(VENV)/bin/python $(VENV)/cuda/bin/python python3 python
GPU_PY = $(or $(shell for python in $(GPU_PYTHONS); do \
           $$python -c 'import cupy' 2>/dev/null && echo $$python && break; done),python3)

test-gpu: ## kernels, layers, optimizers and models on a real GPU, in 8 minutes; without set-up
	@$(GPU_PY) scripts/test_gpu.py

bench-gpu: ## all-reduces, products, steps and kernels on GPUs, beside PyTorch (ARGS=--dry: counts without one)
	@$(GPU_PY) scripts/bench/gpu/run.py $(ARGS)

setup-torch: setup ## install PyTorch, for models that are its modules
	@scripts/setup.sh torch

setup-peers: setup ## install PyTorch, transformers, PEFT, Lightning and the trackers for tests
	@scripts/setup.sh peers

kernel-report: setup ## registers and shared memory of the CUDA kernels, into kernels/README.md
	@$(PY) scripts/kernel_report.py

test-arm: setup ## cross-compile the C kernels for aarch64, and compare them with NumPy under qemu
	@scripts/test.sh arm

test-peer: setup ## compare a whole step with PyTorch
	@scripts/test.sh peer

soak: setup ## a server under mixed load for SECONDS=3600: flat memory, no leaked descriptor
	env $(MPI_ENV) $(PY) scripts/soak_serve.py --seconds $(or $(SECONDS),3600)

test-faults: setup ## the fault matrix, REPEATS=20 times each row, into docs/how-to/resuming.md
	@scripts/setup.sh links
	env $(MPI_ENV) $(PY) -m tests.jobs.faults.matrix --repeats $(or $(REPEATS),20) --write

test-promise: setup ## open all stored files of earlier releases (WORDS="..." chooses)
	env $(MPI_ENV) $(PY) -m tests.promise $(WORDS)

test-starts: setup ## start and end REPEATS=1000 jobs: no process, segment or file is left (root)
	env $(MPI_ENV) $(PY) -m tests.jobs.faults.starts --repeats $(or $(REPEATS),1000)

fuzz: setup ## parsers of outside bytes, each for SECONDS=600 (NAMES="..." chooses), by atheris
	@$(PY) -c 'import atheris' 2>/dev/null || $(PY) -m pip install -qq atheris==3.0.0
	$(PY) -m tests.fuzz --seconds $(or $(SECONDS),600) $(NAMES)

bench: setup-peers data ## benchmarks beside their peers, into the manual (NAMES="..." chooses)
	@scripts/bench/run.sh $(NAMES)

docs: setup ## build the manual into build/site; fails for links that lead nowhere
	$(VENV)/bin/properdocs build --strict --quiet

lint: style types docs ## all static checks

style: setup ## ruff and import-linter
	$(VENV)/bin/ruff format --check .
	$(VENV)/bin/ruff check .
	$(VENV)/bin/lint-imports

types: setup ## mypy for Python 3.11 and 3.12
	$(VENV)/bin/mypy --python-version 3.11
	$(VENV)/bin/mypy --python-version 3.12

mpi-env:
	@echo '$(MPI_ENV)'

LOCK := uv pip compile -q --generate-hashes --no-emit-index-url --no-emit-find-links \
  --python-version 3.11 pyproject.toml
lock: ## renew the lists of locked packages, requirements/*.txt (needs uv)
	$(LOCK) --extra dev -o requirements/dev.txt
	$(LOCK) --extra run -c requirements/dev.txt -o requirements/run.txt

clean: ## remove what builds and runs have left (keeps .venv)
	rm -rf build *.egg-info runs $(SAMPLE) .pytest_cache .mypy_cache .ruff_cache .hypothesis \
	  .import_linter_cache
	find . -name __pycache__ -not -path './.venv/*' -exec rm -rf {} +

distclean: clean ## also remove .venv and the compiled kernels
	rm -rf $(VENV) kernels/*.so
