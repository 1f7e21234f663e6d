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
SLICE ?= 1/1
LAUNCHER := env $(MPI_ENV) timeout --signal=TERM --kill-after=20 $(LIMIT) mpirun
MPIRUN := $(LAUNCHER) -n $(RANKS)
EXPLICIT_RANKS := $(if $(filter file,$(origin RANKS)),,$(RANKS))
SAMPLE := data/fashion-mnist
ALL_VERSIONS := oldest 2.8@3.12 2.14@3.13

.PHONY: help setup setup-run setup-torch setup-peers data train test test-costs \
        test-full test-unit test-mpi test-fresh test-slurm test-time-limit test-links test-mpis \
        test-gpu test-arm test-peer test-faults test-starts test-promise coverage soak fuzz lint \
        style types docs bench bench-gpu kernel-report lock mpi-env clean distclean test-interpreter \
        test-wheels test-versions test-all test-cluster test-pretrained shards setup-tests \
        train-config test-cuda rules

MAIN_TARGETS := train|test|setup-torch|docs|bench
list_targets = grep -hE '^[a-z-]+:.*\#\# ' $(MAKEFILE_LIST) | $(1) | \
  sed -E 's/^/  /; s/:.*\#\# /\t/' | expand -t 20

help: ## list the targets
	@echo 'Start with these:'; $(call list_targets,grep -E '^($(MAIN_TARGETS)):')
	@echo 'Further tests:'; $(call list_targets,grep '^test-')
	@echo 'Other targets:'; $(call list_targets,grep -vE '^(test-|($(MAIN_TARGETS)):)')

setup: ## the developers' .venv: all locked packages and parallel h5py (USE_SUDO=1: system packages)
	@scripts/setup.sh

setup-run: ## a smaller setup for `make train`: fewer packages and a prebuilt h5py
	@scripts/setup.sh run $(KERNEL_LEVELS)

SPLITS := train/manifest.json test/manifest.json
data: shards $(addprefix $(SAMPLE)/shared/,$(SPLITS)) ## shard Fashion-MNIST for all examples

shards: setup-run $(addprefix $(SAMPLE)/,$(SPLITS))

# Shards the split $* of Fashion-MNIST; the publisher calls the test set t10k.
shard_split = raw=$$($(PY) scripts/fashion_mnist.py) && $(MPIRUN) mpidl shard \
  "$$raw/$(subst test,t10k,$*)"-{images-idx3,labels-idx1}-ubyte.gz --out $(@D) --overwrite

# Shard again where the format of manifests may have changed
$(SAMPLE)/%/manifest.json: mpidl/data/schema/manifest.py | setup-run
	@$(shard_split)

# One file for all ranks, which MPI-IO needs
$(SAMPLE)/shared/%/manifest.json: mpidl/data/schema/manifest.py | setup-run
	@$(shard_split) --shared

data/digits/train/manifest.json: mpidl/data/schema/manifest.py | setup-run
	@scripts/setup.sh digits
	@$(PY) examples/digits/make_data.py data/digits.npz
	@$(MPIRUN) mpidl shard data/digits.npz --split 0.8,0.2 --stratify --out data/digits --overwrite

# Only this machine's kernels are compiled before the run; a cluster gets the other levels after it.
# Status 3 of fashion_mnist.py means that no source is available.
MAKE_NEXT = $(MAKE) --no-print-directory -o setup-run
train: KERNEL_LEVELS = native
train: setup-run ## train the sample CNN on all GPUs, or on 2 CPU ranks (RANKS, CONFIG, USE_GPUS=0)
	+@if [ -n '$(CONFIG)' ]; then $(MAKE_NEXT) train-config; \
	elif $(MAKE_NEXT) -q shards || $(PY) scripts/fashion_mnist.py >/dev/null; then \
	  $(MAKE_NEXT) train-config CONFIG=examples/fashion-mnist/cnn.toml; \
	elif [ $$? = 3 ]; then \
	  echo "[data] training on scikit-learn's 1,797 handwritten digits instead"; \
	  $(MAKE_NEXT) train-config CONFIG=examples/digits/run.toml; \
	else exit 1; fi
	@scripts/setup.sh run

if_config_reads = $(if $(CONFIG),$(shell grep -qs '$(1)' $(CONFIG) && echo $(2)))
train-config: $(call if_config_reads,fashion-mnist,shards) \
              $(call if_config_reads,data/digits/train,data/digits/train/manifest.json)
	@scripts/train.sh '$(CONFIG)' '$(EXPLICIT_RANKS)' $(LAUNCHER)

# tests/README.md describes the parts of the plan, and tests/costs.tsv has the tests of each.
test: setup-tests ## the core of the tests, within six minutes (SEED=N: random order)
	@scripts/test.sh core

test-full: setup setup-tests ## every test but the largest matrices; continues if interrupted
	@scripts/test.sh --resume full

test-all: setup setup-tests ## every test, or a part of them (SLICE=3/12); continues if interrupted
	@VERSIONS="$(ALL_VERSIONS)" scripts/test.sh --resume all --slice $(SLICE)
	$(if $(filter 1/%,$(SLICE)),@$(MAKE) --no-print-directory types TYPES_FOR=3.12)

test-costs: setup-peers ## record the costs of new tests, or of those that match TESTS=PATTERN
	@scripts/test.sh --record $(if $(TESTS),all --only '$(TESTS)',new)

# With these variables every Python process records its lines, also ranks under mpirun
TRACED = COVERAGE_PROCESS_START="$(CURDIR)/pyproject.toml" \
         COVERAGE_FILE="$(CURDIR)/build/coverage/data"
coverage: setup setup-tests ## line coverage of mpidl/ after each of PARTS="core fixed"
	rm -rf build/coverage && mkdir -p build/coverage
	for part in $(or $(PARTS),core fixed); do \
	  $(TRACED) scripts/test.sh $$part && \
	  coverage combine -q --append --data-file=build/coverage/data && \
	  echo "after the part $$part: $$(coverage report --data-file=build/coverage/data \
	    --include='mpidl/*' --format=total --precision=1) % of lines" || exit 1; \
	done

test-unit: setup-tests ## the unit tests of test-full (no MPI launcher)
	@scripts/test.sh full --only '^(unit|static) '

test-mpi: setup-tests ## the tests on 1 to 4 ranks and the end-to-end jobs of test-full
	@scripts/test.sh full --only '^(jobs|ranks.) '

test-cuda: setup-tests ## the real CuPy without a GPU: its interface, and runs on the PTX interpreter
	@scripts/test.sh full --only '^(ptx|contract) '

test-fresh: setup-tests ## end-to-end jobs with a new mpirun for each command (JOBS="-k ..." selects)
	$(MPI_ENV) MPIDL_TEST_POOL=0 $(PY) -m pytest -q --durations=8 --timeout=400 tests/jobs $(JOBS)

test-interpreter: setup ## the real CuPy on the PTX interpreter: all kernel variants and models
	@MPIDL_TEST_INTERPRETER=whole scripts/test.sh all --only '^(ptx|contract) '

test-slurm: setup ## train through a real SLURM on this machine
	@scripts/test.sh all --only '^slurm '

MPIS ?= openmpi4 mpich@4.0.3 mpich@5.0.2 impi@2021.10.0 impi@2021.19.3
test-mpis: setup ## run the same jobs under Open MPI 4 and 5, MPICH and Intel MPI
	@scripts/setup.sh mpi $(MPIS)
	@MPIDL_TEST_MPIS="openmpi5 $(MPIS)" scripts/test.sh all --only jobs/exchange/test_mpis.py

test-versions: setup ## test each route with the oldest, a middle and the newest PyTorch (VERSIONS=2.6@3.12)
	@VERSIONS="$(or $(VERSIONS),$(ALL_VERSIONS))" scripts/test.sh all --only '^versions '

test-time-limit: setup ## three array tasks of 3 minutes under a SLURM time limit of one minute
	@scripts/setup.sh slurm
	$(MPI_ENV) MPIDL_TEST_TIME_LIMIT=3 $(PY) -m pytest -q -s -m slurm tests/unit/cluster/test_submit.py \
	  -k limit

test-links: setup ## train across simulated hosts with delayed, lossy or cut links (needs root)
	@scripts/setup.sh cluster
	$(MPI_ENV) MPIDL_TEST_LINKS=1 $(PY) -m pytest -q -s tests/jobs/exchange/test_links.py

test-cluster: setup-tests ## jobs on simulated hosts: each file system, TRIALS=5 power losses (needs root)
	@scripts/setup.sh cluster
	$(MPI_ENV) MPIDL_TEST_CLUSTER=$(or $(TRIALS),5) $(PY) -m pytest -q -rP tests/jobs/hosts
	@$(MAKE) --no-print-directory test-links

# The first Python that has CuPy: no set-up is needed on a machine that is lent for an hour
GPU_PYTHONS := $(VENV)/bin/python $(VENV)/cuda/bin/python python3 python
GPU_PY = $(or $(shell for python in $(GPU_PYTHONS); do \
           $$python -c 'import cupy' 2>/dev/null && echo $$python && break; done),python3)

test-gpu: ## test whole steps, kernels and layers on a real GPU (no setup; ARGS="--minutes 30")
	@$(GPU_PY) scripts/test_gpu.py $(ARGS)

test-wheels: ## test the GPU extras alongside PyTorch's CUDA wheels (10 GB of disk, no GPU)
	@scripts/test_wheels.sh

bench-gpu: ## benchmark GPU steps, epochs and all-reduces against PyTorch (ARGS=--dry: no GPU)
	@$(GPU_PY) scripts/bench/gpu/run.py $(ARGS)

setup-torch: setup-run ## install mpidl with PyTorch, for the routes of the README
	@scripts/setup.sh torch
	@scripts/setup.sh h5py

setup-tests:
	@scripts/setup.sh tests

setup-peers: setup ## install PyTorch, transformers, PEFT, Lightning, Paddle and the trackers for tests
	@scripts/setup.sh peers

kernel-report: setup ## write the register and shared memory use of CUDA kernels to kernels/README.md
	@$(PY) scripts/kernel_report.py

test-arm: setup ## cross-compile the C kernels for aarch64, and compare them with NumPy under qemu
	@scripts/test.sh all --only '^arm '

test-peer: setup ## compare training steps with PyTorch
	@scripts/test.sh full --only '^peer '

test-pretrained: setup-peers ## predict, generate and fine-tune with real models (downloads 1.3 GB)
	@scripts/setup.sh embeddings
	env $(MPI_ENV) $(PY) -m pytest -q tests/unit/pretrained/test_real_weights.py \
	  tests/unit/inference/test_export_real.py \
	  tests/jobs/training/test_fine_tuning_real.py

soak: setup ## load-test a server for SECONDS=3600, checking for memory and descriptor leaks
	env $(MPI_ENV) $(PY) scripts/soak_serve.py --seconds $(or $(SECONDS),3600)

test-faults: setup ## inject each fault REPEATS=20 times, and update docs/evidence/reliability.md
	@scripts/setup.sh cluster
	env $(MPI_ENV) $(PY) -m tests.jobs.faults.matrix --repeats $(or $(REPEATS),20) --write

test-promise: setup ## open the stored files of all earlier releases (WORDS="..." selects)
	env $(MPI_ENV) $(PY) -m tests.promise $(WORDS)

test-starts: setup ## start and end REPEATS=1000 jobs, checking for leftovers (needs root)
	env $(MPI_ENV) $(PY) -m tests.jobs.faults.starts --repeats $(or $(REPEATS),1000)

fuzz: setup ## fuzz each input parser for SECONDS=600 with atheris (NAMES="..." selects)
	@$(PY) -c 'import atheris' 2>/dev/null || $(PY) -m pip install -qq atheris==3.0.0
	$(PY) -m tests.fuzz --seconds $(or $(SECONDS),600) $(NAMES)

bench: setup-peers data ## run the benchmarks and update docs/evidence (NAMES="..." selects)
	@scripts/setup.sh embeddings
	@scripts/bench/run.sh $(NAMES)

docs: setup ## build the manual into build/site; fails on broken links
	$(VENV)/bin/properdocs build --strict --quiet

lint: style rules types docs ## all static checks

rules: setup setup-tests ## the tests marked static: sizes, names, the interface and the manual
	$(PY) -m pytest -q -m static $$(grep -rl --include='test_*.py' 'mark\.static' tests)

style: setup ## ruff and import-linter
	$(VENV)/bin/ruff format --check .
	$(VENV)/bin/ruff check .
	$(VENV)/bin/lint-imports

types: setup ## mypy for Python 3.11 (TYPES_FOR=3.12 for another version)
	$(VENV)/bin/mypy --python-version $(or $(TYPES_FOR),3.11)

mpi-env:
	@echo '$(MPI_ENV)'

LOCK := uv pip compile -q --generate-hashes --no-emit-index-url --no-emit-find-links \
  --python-version 3.11 pyproject.toml
lock: ## update the lock files requirements/*.txt (needs uv)
	$(LOCK) --extra dev -o requirements/dev.txt
	$(LOCK) --extra run -c requirements/dev.txt -o requirements/run.txt

clean: ## remove build outputs, runs and caches (keeps .venv)
	rm -rf build *.egg-info runs $(SAMPLE) data/digits{,.npz} .pytest_cache .mypy_cache \
	  .ruff_cache .hypothesis .import_linter_cache
	find . -name __pycache__ -not -path './.venv/*' -exec rm -rf {} +

distclean: clean ## also remove .venv and the compiled kernels
	rm -rf $(VENV) kernels/*.so
