# Each target creates the virtual environment .venv if necessary, and installs what it needs.
# CONTRIBUTING.md says when to use each target.

# The interpreter for a new environment: CPython 3.11 or newer.
PYTHON ?= python3
# More arguments for the program of a target, as in `make test ARGS=tests/core`.
ARGS =
# The number of test processes. It exceeds two cores, because tests also wait for their nodes.
WORKERS = 4
# Each commit has other seeds, so that a long run does not repeat the previous one.
FIRST_SEED := $(shell printf %d 0x$$(git rev-parse --short=7 HEAD 2> /dev/null || echo 0))

VENV = .venv
BIN = $(VENV)/bin
RUN = $(BIN)/python -m
# One worker runs all tests of a file, so that it creates their shared fixtures only once. The
# files run in the order of their names: sorted by their number of tests, the slowest would be last.
PARALLEL = -n $(WORKERS) --dist loadfile --no-loadscope-reorder
PYTEST = TMPDIR="$$(scripts/temporary_folder.sh)" $(RUN) pytest $(PARALLEL)

# The tests start hundreds of interpreters. Without bytecode, each would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

# A node would refuse this variable as an unknown setting. tests/conftest.py renames it only for
# pytest, but the long runs start nodes, too.
ifdef RAFTIFY_CONFORMANCE
export CONFORMANCE_FILES = $(RAFTIFY_CONFORMANCE)
unexport RAFTIFY_CONFORMANCE
endif

# The targets share one environment, and their tests need the cores.
.NOTPARALLEL:
# These targets also run if a file or a folder has their name.
.PHONY: help demo setup test lint fix docs protos generate clean sim chaos mutants fuzz soak bench

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# Daily work

demo: $(VENV)/.package ## run three nodes, kill the leader under load, and check the result
	@$(RUN) examples.demo $(ARGS)

setup: $(VENV)/.test ## install the packages for the examples and the fast tests

# These tests wait less, and each worker needs time to collect them.
test: WORKERS = 3
test: $(VENV)/.test ## run the fast tests
	$(PYTEST) $(ARGS)

test-slow: $(VENV)/.integration ## run the slow tests, and those with other libraries
	$(PYTEST) -m "slow and not release" $(ARGS)

test-all: $(VENV)/.integration ## run the fast and the slow tests
	$(PYTEST) -m "not release" $(ARGS)

lint: $(VENV)/.lint ## check format, style, imports and types
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy

fix: $(VENV)/.lint ## fix what the linter can fix, and format the code
	$(BIN)/ruff check --fix-only .
	$(BIN)/ruff format .

docs: $(VENV)/.docs ## build the manual into build/site, and check its links
	@$(RUN) scripts.docs_site

protos: ## write the gRPC stubs; it needs Python 3.11 or 3.12
	PYTHON="$(PYTHON)" scripts/protos.sh

generate: $(VENV)/.lint ## write the blocking API's types, the dashboard, and the manual's lists
	$(RUN) scripts.generate.blocking_stub
	$(RUN) scripts.generate.dashboard
	$(RUN) scripts.generate.reference

clean: ## remove the environments, the caches and the output of all targets
	rm -rf $(VENV) .venv-* build dist bench-results sim-results
	rm -rf .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Long runs

KIND = full
SEEDS = 100
SEED =
sim: $(VENV)/.test ## simulate random faults; KIND=full SEEDS=100, or SEED=7 for one trace
ifdef SEED
	@mkdir -p sim-results
	$(RUN) tests.robustness.simulation $(KIND) --seed $(SEED) \
	  --trace sim-results/$(KIND)-$(SEED).txt --drawing sim-results/$(KIND)-$(SEED).html $(ARGS)
else
	$(RUN) tests.robustness.simulation $(KIND) --first $(FIRST_SEED) --seeds $(SEEDS) $(ARGS)
endif

IN_SQLITE = --sqlite --sizes 3 --cycles 10 --only "kill,disk full,damaged page,power cut of all"

chaos: $(VENV)/.integration ## inject faults into real processes
	$(RUN) tests.robustness.chaos --seed $(FIRST_SEED) $(ARGS)
	$(RUN) tests.robustness.chaos --seed $(FIRST_SEED) $(IN_SQLITE) $(ARGS)

mutants: $(VENV)/.integration ## check that the tests and seeds find each deliberate fault; also ARGS=--fast
	$(RUN) scripts.mutation.run $(ARGS)

fuzz: $(VENV)/.fuzz ## fuzz the decoders
	$(RUN) tests.robustness.fuzz $(ARGS)

MINUTES = 60
soak: $(VENV)/.integration ## search for bugs with new seeds; MINUTES=60
	@scripts/soak.sh $(BIN)/python $(MINUTES) $(FIRST_SEED)

NAME = peers
bench: $(VENV)/.bench ## compare the speed with other systems; also NAME=downtime, breadth or snapshots
	@$(RUN) benchmarks.$(NAME) $(ARGS)

# The release check and its parts

RELEASE_PARTS = check-package check-versions check-tests check-operations mutants check-fast \
  check-model check-seeds check-chaos check-power check-files check-crashes check-attacks
release-check: ## run `mutants` and each of the following parts, with logs in build/logs
	@scripts/run_targets.sh $(RELEASE_PARTS)

check-package: ## build the wheel, install it, and run the first program of the README
	PYTHON="$(PYTHON)" scripts/check_package.sh

check-versions: build/oldest/.test build/newest/.test ## `test` with other versions
	$(MAKE) test VENV=build/oldest
	$(MAKE) test VENV=build/newest

# One test at a time, because another one would delay its processes.
check-tests: $(VENV)/.release ## the `release` tests
	$(RUN) pytest -m release $(ARGS)

check-operations: $(VENV)/.release ## the runbooks, the console and the files in deploy/
	$(RUN) pytest tests/external/operations -m release --timeout 600 $(ARGS)

check-fast: ## `test` alone finds two thirds of the deliberate faults
	$(MAKE) mutants ARGS=--fast

check-model: $(VENV)/.test ## the model checker with all its scopes, for ten minutes
	$(RUN) tests.core.model $(ARGS)

check-seeds: ## new seeds of each kind of simulation
	$(MAKE) sim KIND=core SEEDS=1000
	$(MAKE) sim KIND=focused SEEDS=300
	$(MAKE) sim KIND=start SEEDS=200
	$(MAKE) sim KIND=rollout SEEDS=200
	$(MAKE) sim KIND=failures SEEDS=200
	$(MAKE) sim KIND=calls SEEDS=100
	$(MAKE) sim KIND=overload SEEDS=50
	$(MAKE) sim KIND=time SEEDS=200
	$(MAKE) sim KIND=full SEEDS=100
	$(MAKE) sim KIND=network SEEDS=50

check-chaos: $(VENV)/.integration ## faults of processes, network and disks, with three nodes
	$(RUN) tests.robustness.chaos --seed $(FIRST_SEED) --sizes 3 --cycles 100 --power-rounds 0 $(ARGS)

check-power: $(VENV)/.integration ## power cuts, with five nodes
	$(RUN) tests.robustness.chaos --seed $(FIRST_SEED) --sizes 5 --only power,flipped $(ARGS)
	$(RUN) tests.robustness.chaos --seed $(FIRST_SEED) $(IN_SQLITE) $(ARGS)

check-files: $(VENV)/.test ## killed writers and damaged files of the log
	$(RUN) tests.storage.soak --first $(FIRST_SEED) --seeds 3 $(ARGS)

check-crashes: $(VENV)/.test ## a crash at each `await` of a simulated node
	$(RUN) tests.testing.simulation.crash_sweep --first $(FIRST_SEED) --seeds 3 $(ARGS)

check-attacks: $(VENV)/.test ## invalid requests and floods on the port of a node
	$(RUN) tests.robustness.attacks.port --seed $(FIRST_SEED) --minutes 10 $(ARGS)

# Environments

# The file .venv/.NAME records that the dependency group NAME of pyproject.toml is installed.
$(VENV)/.%: pyproject.toml
	@PYTHON="$(PYTHON)" scripts/install.sh $(VENV) --group $*
	@touch $@

# PySyncObj has no wheel, but it needs no compiler.
$(VENV)/.bench: pyproject.toml
	@PYTHON="$(PYTHON)" scripts/install.sh $(VENV) --group bench --no-binary pysyncobj
	@touch $@

$(VENV)/.package: pyproject.toml
	@PYTHON="$(PYTHON)" scripts/install.sh $(VENV)
	@touch $@

# The environments of `check-versions`.
# The lower bounds come in a second step, because no release of grpcio-tools accepts all of them.
build/oldest/.test: pyproject.toml
	uv venv --clear --python 3.11 $(@D)
	uv pip install --quiet --python $(@D) --editable . --group test
	uv pip install --python $(@D) --upgrade --resolution lowest-direct --editable . \
	  --requirements pyproject.toml --all-extras
	@touch $@

build/newest/.test: pyproject.toml
	uv venv --clear --python 3.15 $(@D)
	uv pip install --quiet --python $(@D) --editable . --group test
	@touch $@
