# mpidl: `make train` trains on sample data, `make test` runs the tests; both set everything up.
SHELL := bash
VENV ?= .venv
PY := $(VENV)/bin/python
export PATH := $(CURDIR)/$(VENV)/bin:$(PATH)
export MPIDL_VENV := $(VENV)

# A laptop, a container or CI may have fewer cores than ranks, and may run as root: that is set
# here, not in the library.
# btl=^ofi: not used on one machine, but closing it takes PyPI's Open MPI a second at each start.
# A site's Open MPI keeps its own exclusions. Versions 4 and 5 differ in how they oversubscribe.
MPI_ENV := OMPI_MCA_mpi_yield_when_idle=1 \
           $(if $(wildcard $(VENV)/bin/mpirun),OMPI_MCA_btl=$(or $(OMPI_MCA_btl),^ofi)) \
           OMPI_MCA_rmaps_base_oversubscribe=1 \
           PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe \
           $(if $(filter 0,$(shell id -u)), \
             OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1)
export MPI_ENV
RANKS ?= 2
# Seconds; your own configuration has no limit.
LIMIT ?= $(if $(CONFIG),0,900)
STARTER := $(if $(shell PATH='$(PATH)' type -P mpirun),mpirun,scripts/mpirun.sh)
LAUNCHER := env $(MPI_ENV) timeout --signal=TERM --kill-after=20 $(LIMIT) $(STARTER)
MPIRUN := $(LAUNCHER) -n $(RANKS)
EXPLICIT_RANKS := $(if $(filter file,$(origin RANKS)),,$(RANKS))
SAMPLE := data/fashion-mnist

.PHONY: help setup setup-run setup-torch setup-tests setup-peers data shards train train-config \
        test test-core test-all test-gpu test-wheels test-faults coverage soak fuzz lint style \
        types docs bench bench-gpu gpu-wheels kernel-report lock mpi-env clean distclean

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
TRAIN_SAMPLE = $(MAKE_NEXT) train-config IS_SAMPLE=1 LIMIT=$(LIMIT)
train: KERNEL_LEVELS = native
train: setup-run ## train the sample CNN on all GPUs, or on 2 CPU ranks (RANKS, CONFIG, USE_GPUS=0)
	+@if [ -n '$(CONFIG)' ]; then $(MAKE_NEXT) train-config; \
	elif $(MAKE_NEXT) -q shards || $(PY) scripts/fashion_mnist.py >/dev/null; then \
	  $(TRAIN_SAMPLE) CONFIG=examples/fashion-mnist/cnn.toml; \
	elif [ $$? = 3 ]; then \
	  echo "[data] training on scikit-learn's 1,797 handwritten digits instead"; \
	  $(TRAIN_SAMPLE) CONFIG=examples/digits/run.toml; \
	else exit 1; fi
	@scripts/setup.sh run

if_config_reads = $(if $(CONFIG),$(shell grep -qs '$(1)' $(firstword $(CONFIG)) && echo $(2)))
train-config: $(call if_config_reads,fashion-mnist,shards) \
              $(call if_config_reads,data/digits/train,data/digits/train/manifest.json)
	@scripts/train.sh '$(CONFIG)' '$(EXPLICIT_RANKS)' $(LAUNCHER)

# The tests must not see ARGS, since some of them call make. Only the workers run assertions.
PYTEST := env -u ARGS -u MAKEFLAGS $(PY) -m pytest -q --install --workers=3 --assert=plain \
          $(if $(SEED),--random-order-bucket=global --random-order-seed=$(SEED))
test: ## test the main path, without PyTorch or SLURM (tests/suite/short.py)
	@scripts/setup.sh short-tests
	@$(PYTEST) --short $(ARGS)

test-core: setup-tests ## the whole core; ARGS="-m ci" or other arguments of pytest select others
	@$(PYTEST) $(ARGS)

SLICES ?= $(shell seq 0 19)
test-all: setup-peers setup-tests ## every test function, in 20 slices (SLICES="3 4", DRAW=1)
	@failed=; for slice in $(SLICES); do \
	  echo "[tests] slice $$slice"; \
	  $(PYTEST) --all --sample=$(or $(DRAW),0) --slice=$$slice $(ARGS); \
	  case $$? in 0 | 5) ;; 1) failed+=" $$slice" ;; *) exit 2 ;; esac; \
	done; \
	[ -z "$$failed" ] || { echo "[tests] failed: SLICES='$${failed# }'"; exit 1; }

# With these variables every Python process records its lines, also ranks under mpirun
TRACED = COVERAGE_PROCESS_START="$(CURDIR)/pyproject.toml" \
         COVERAGE_FILE="$(CURDIR)/build/coverage/data"
coverage: setup setup-tests ## line coverage of mpidl/ by the core, or by the tests that ARGS selects
	rm -rf build/coverage && mkdir -p build/coverage
	$(TRACED) $(PYTEST) $(ARGS)
	coverage combine -q --data-file=build/coverage/data
	coverage report --data-file=build/coverage/data --include='mpidl/*' --format=total

GPU_PY := env -u ARGS -u MAKEFLAGS $(MPI_ENV) scripts/gpu_python.sh run
test-gpu: ## test the manual's jobs on a GPU against the CPU, in at most 8 minutes (ARGS=--help)
	@$(GPU_PY) -m tests.gpu.real $(ARGS)

test-wheels: ## test the GPU extras alongside PyTorch's CUDA wheels (10 GB of disk, no GPU)
	@scripts/test_wheels.sh

bench-gpu: ## time `mpidl train` on a GPU beside PyTorch and JAX (ARGS=--help)
	@$(GPU_PY) -m scripts.bench.gpu.run $(ARGS)

gpu-wheels: ## download what these two need without a network (PYTHON_VERSION=3.12, HAVE=freeze.txt)
	@scripts/gpu_python.sh download

setup-torch: setup-run ## install mpidl with PyTorch, for the routes of the README
	@scripts/setup.sh torch
	@scripts/setup.sh h5py

setup-tests:
	@scripts/setup.sh tests

setup-peers: setup ## install PyTorch, transformers, PEFT, Lightning, Paddle and the trackers for tests
	@scripts/setup.sh peers

kernel-report: setup ## print the register and shared memory use of the CUDA kernels
	@$(PY) scripts/kernel_report.py

soak: setup ## load-test a server for SECONDS=3600, checking for memory and descriptor leaks
	env $(MPI_ENV) $(PY) scripts/soak_serve.py --seconds $(or $(SECONDS),3600)

test-faults: setup ## inject each fault REPEATS=20 times, and update docs/evidence/tables.md
	@scripts/setup.sh cluster
	env $(MPI_ENV) $(PY) -m tests.jobs.faults.matrix --repeats $(or $(REPEATS),20) --write

fuzz: setup ## fuzz each input parser for SECONDS=600 with atheris (NAMES="..." selects)
	@$(PY) -c 'import atheris' 2>/dev/null || $(PY) -m pip install -qq atheris==3.0.0
	$(PY) -m tests.fuzz --seconds $(or $(SECONDS),600) $(NAMES)

bench: setup-peers data ## run the benchmarks and update docs/evidence (NAMES="..." selects)
	@scripts/setup.sh embeddings
	@scripts/bench/run.sh $(NAMES)

docs: setup ## build the manual into build/site; fails on broken links
	$(VENV)/bin/properdocs build --strict

lint: style types docs setup-tests ## all static checks, with the tests that are marked static
	$(PY) -m pytest -q --all -m static $$(grep -rl --include='test_*.py' 'mark\.static' tests)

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
