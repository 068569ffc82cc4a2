# All targets use a virtual environment in .venv, and create it if necessary. PYTHON is the interpreter for
# the environment (3.11 or newer). ARGS is passed to the program of a target.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
SEEDS ?= 100
SEED ?=
WORKERS ?= 4

# Each file marks an installed set of dependencies. It is updated when the dependencies change.
RUN := $(VENV)/.installed-run
DEV := $(VENV)/.installed-dev
BENCH := $(VENV)/.installed-bench

# There are more workers than cores on a small machine, because the tests spend half of their time waiting
# (for elections, disks and processes). One worker runs all tests of a file, so shared fixtures are created
# once. The files run in the order of their names. Sorted by number of tests, the slowest would run last.
PARALLEL := -n $(WORKERS) --dist loadfile --no-loadscope-reorder
# The tests start hundreds of interpreters. If the environment disables writing of bytecode, half of the start
# time is spent on compiling this package. Therefore the bytecode is written to a separate folder.
CACHED := PYTHONDONTWRITEBYTECODE= PYTHONPYCACHEPREFIX="$(CURDIR)/$(VENV)/bytecode"

.PHONY: help setup demo test test-long test-unit test-etcd-clients test-operations golden lint check fix sim sim-core sim-start sim-mutants docs protos bench bench-peers bench-scale bench-model bench-coordination bench-snapshots bench-core bench-sim bench-engine soak chaos cli release-check clean
.DEFAULT_GOAL := help

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(DEV) ## create .venv with all dependencies for development

demo: $(RUN) ## run three nodes, kill the leader under load, and check the result
	@$(BIN)/python -m examples.demo $(ARGS)

test: $(DEV) ## run all but the longest tests; ARGS="-k membership" selects some, WORKERS=0 uses one process
	$(CACHED) $(BIN)/python -m pytest $(PARALLEL) -m "not long" $(ARGS)

test-long: $(DEV) ## run the tests that `make test` omits
	$(CACHED) $(BIN)/python -m pytest -n 2 --dist loadfile -m long $(ARGS)

test-unit: lint ## lint, and the tests of the core, wire format, storage and configuration, in less than a minute
	$(CACHED) $(BIN)/python -m pytest -n 2 --dist loadfile -m "not slow" tests/lint tests/core tests/raft/wire tests/raft/storage tests/raft/config $(ARGS)

test-etcd-clients: $(DEV) build/patroni/bin/patroni ## run etcdctl, etcd's Go client and Patroni with faults; ARGS="--with-etcd" compares with etcd
	$(CACHED) $(BIN)/python -m pytest tests/external/etcd_clients --timeout 600 $(ARGS)

test-operations: $(DEV) ## check the console and the files in deploy/ with external programs, such as Chromium and Prometheus
	$(CACHED) $(BIN)/python -m pytest tests/external/operations --timeout 300 $(ARGS)

build/patroni/bin/patroni:
	$(PYTHON) -m venv build/patroni
	build/patroni/bin/pip install --quiet --disable-pip-version-check "patroni[etcd3,psycopg2-binary]==4.1.5"

golden: $(DEV) ## update the expected output in tests/core/golden; review the difference
	$(BIN)/python -m pytest tests/core/golden/test_golden.py --rewrite-golden $(ARGS)

lint: $(DEV) ## check format, style and types; changes no file
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

check: lint test ## run lint and test; changes no file

fix: $(DEV) ## format the code, and fix linter errors where possible
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

sim: $(RUN) ## randomized fault runs on simulated clusters; SEEDS=100 runs many, SEED=7 runs one and writes its trace to sim-results
	@mkdir -p sim-results
	@$(BIN)/python -m tests.robustness.simulation $(ARGS) \
	  $(if $(SEED),--seed $(SEED) --trace sim-results/$(SEED).txt --drawing sim-results/$(SEED).html,--seeds $(SEEDS))

sim-core: $(RUN) ## randomized runs of the core alone, with all methods and options of RawNode; SEEDS=1000 runs many
	@$(BIN)/python -m tests.robustness.simulation.core_run --seeds $(SEEDS) $(ARGS)

sim-start: $(RUN) ## randomized runs of first starts, restarts and lost disks on simulated clusters; SEEDS=100 runs many
	@$(BIN)/python -m tests.robustness.simulation.lifecycle_run --seeds $(SEEDS) $(ARGS)

sim-mutants: $(DEV) ## mutation test: fault runs must find each fault; ARGS="snapshot" selects some
	@$(BIN)/python -m scripts.simmutants --markdown docs/testing/mutation-results.md $(ARGS)

docs: $(VENV)/.installed-docs ## build the documentation site into build/site; broken links fail the build
	@$(BIN)/python -m scripts.docs_site

protos: ## generate raftify/raft/wire/*_pb2* from protos/
	PYTHON="$(PYTHON)" scripts/protos.sh

bench: $(BENCH) ## measure writes, reads and CPU usage; ARGS="--profile" profiles the leader
	@$(BIN)/python -m benchmarks.cluster $(ARGS)

# PySyncObj has no wheel, so scripts/setup.sh cannot install it.
bench-peers: $(BENCH) ## build other Raft systems and compare them with raftify; ARGS="--only raftify etcd" selects some
	-@$(BIN)/python -m pip install --quiet --disable-pip-version-check pysyncobj==0.3.17
	@$(BIN)/python -m benchmarks.peers $(ARGS)

bench-scale: $(BENCH) ## measure entry sizes, members, failover, restart, catch-up and memory; ARGS="--only failover" selects some
	@$(BIN)/python -m benchmarks.scale $(ARGS)

bench-model: $(BENCH) ## compare a State class with hand-written state machines, and measure its snapshots
	@$(BIN)/python -m benchmarks.model $(ARGS)

bench-coordination: $(BENCH) ## compare locks, puts and watches with etcd; needs Go
	@$(BIN)/python -m benchmarks.coordination $(ARGS)

bench-snapshots: $(RUN) ## measure the longest time without a write while the nodes take snapshots of 1 GB
	@$(BIN)/python -m benchmarks.snapshots $(ARGS)

bench-core: $(RUN) ## measure the core alone: entries per second, and the duration of a tick
	@$(BIN)/python -m benchmarks.core $(ARGS)

bench-sim: $(RUN) ## measure the simulator: simulated seconds per second; an idle cluster must reach 100
	@$(BIN)/python -m benchmarks.simulation

bench-engine: $(RUN) ## measure the matching engine: commands per second, alone and with three processes; ARGS="--rounds 9"
	@$(BIN)/python -m examples.matchengine.bench $(ARGS)

soak: $(DEV) $(BENCH) ## all long tests, four hours: fault runs, simulator speed, corrupted storage, attacks on the port, absent members, chaos, an hour of constant load; ARGS="--minutes 3" shortens the load
	@$(BIN)/python -m tests.robustness.simulation --seeds 1000 --first 1000 --quiet
	@$(BIN)/python -m tests.robustness.simulation.lifecycle_run --seeds 1000 --first 1000 --quiet
	@$(BIN)/python -m tests.robustness.simulation.core_run --seeds 10000 --first 1000 --quiet
	@$(BIN)/python -m benchmarks.simulation
	@$(BIN)/python -m tests.robustness.load.storage 20
	@$(BIN)/python -m tests.testing.simulation.crash_sweep --seeds 30
	@$(BIN)/python -m tests.robustness.attacks.port --minutes 10
	@ATTACK_ROUNDS=200 $(BIN)/python -m pytest -q -rP --show-capture=stdout tests/robustness/attacks/test_authorization.py -k constant_memory
	@$(BIN)/python -m tests.robustness.load.absent_members
	@$(BIN)/python -m tests.robustness.chaos
	@$(BIN)/python -m tests.robustness.load.__main__ $(ARGS)

chaos: $(DEV) ## inject faults into real processes, 500 kills in an hour; ARGS="--cycles 10" takes five minutes
	@$(BIN)/python -m tests.robustness.chaos $(ARGS)

cli: $(RUN) ## run the command line tool; ARGS="describe node 127.0.0.1:7171"
	@$(BIN)/raftify-cli $(or $(ARGS),--help)

release-check: ## build the package, install it in an empty environment, and run the README's first program
	@PYTHON="$(PYTHON)" scripts/release_check.sh

clean: ## remove all generated files, including .venv
	rm -rf $(VENV) .venv-protos build dist bench-results sim-results .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(addprefix $(VENV)/.installed-,run dev bench docs): $(VENV)/.installed-%: pyproject.toml scripts/setup.sh
	@PYTHON="$(PYTHON)" scripts/setup.sh $(VENV) $*
