# All targets use a virtual environment in .venv, and create it if necessary. PYTHON is the interpreter for
# the environment (3.11 or newer). ARGS is passed to the program of a target.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
ARGS ?=
SEEDS ?= 100
SEED ?=
WORKERS ?= 4
KIND ?=
NAME ?= cluster
WHAT ?=

# Each file marks an installed set of dependencies. It is updated when the dependencies change.
RUN := $(VENV)/.installed-run
DEV := $(VENV)/.installed-dev
BENCH := $(VENV)/.installed-bench

# There are more workers than cores on a small machine, because the tests spend half of their time waiting
# (for elections, disks and processes). One worker runs all tests of a file, so shared fixtures are created
# once. The files run in the order of their names. Sorted by number of tests, the slowest would run last.
PARALLEL := -n $(WORKERS) --dist loadfile --no-loadscope-reorder
# The tests start hundreds of interpreters. If the environment disables writing of bytecode, half of the start
# time is spent on compiling this package.
CACHED := PYTHONDONTWRITEBYTECODE=
# Temporary files are kept in memory if /dev/shm has 4 GB free and allows programs, because the storage tests
# spend most of their time in fsync otherwise. TMPDIR selects another folder. The long tests use the disk.
SHM = $(shell grep -s ' /dev/shm ' /proc/mounts | grep -qv noexec && df -Pk /dev/shm | awk 'NR == 2 && $$4 > 4e6 {print $$6}')
IN_MEMORY = TMPDIR="$(or $(TMPDIR),$(SHM))"
PYTEST := $(CACHED) $(BIN)/python -m pytest
# With ARGS, one of several runs can select no test. pytest then exits with 5.
UNLESS_EMPTY = $(if $(ARGS),|| [ $$? = 5 ])
MODULE := $(BIN)/python -m

# $(call choose,VARIABLE,default,values): the value of the variable. Any other value stops make with the list.
choose = $(or $(filter $(or $($1),$2),$3),$(error $1=$($1) is unknown: use one of $3))

.PHONY: help setup demo test test-fast test-long test-external lint fix sim soak bench docs generate release-check clean
.DEFAULT_GOAL := help

help: ## show this list
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-14s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(DEV) ## create .venv with all dependencies for development

demo: $(RUN) ## run three nodes, kill the leader under load, and check the result
	@$(MODULE) examples.demo $(ARGS)

test: $(DEV) ## run all but the longest tests; ARGS="-k membership" selects some, WORKERS=0 uses one process
	$(IN_MEMORY) $(PYTEST) $(PARALLEL) -m "not long" $(ARGS)

test-fast: $(DEV) ## run the tests of all layers without sockets, processes, real time and fault runs; ARGS="tests/raft/node" selects some
	$(IN_MEMORY) $(PYTEST) -n auto --maxprocesses 8 --dist loadfile -m "not long and not real and not randomized" $(ARGS)

# Each long test is in one of these parts. The simulated tests need only processor time, so .ci/run can give
# them a low priority.
SIMULATED := (randomized and not real)
LONG_simulated = -n $(WORKERS) --dist loadfile -m "long and not alone and $(SIMULATED)"
LONG_other = -n $(WORKERS) --dist loadfile -m "long and not alone and not $(SIMULATED)"
LONG_alone = -m alone

test-long: WORKERS = 2
test-long: $(DEV) ## run the tests that `make test` omits; WHAT=simulated, other or alone selects a part
	$(foreach what,$(call choose,WHAT,simulated other alone,simulated other alone),($(PYTEST) $(LONG_$(what)) $(ARGS) $(UNLESS_EMPTY)) &&) true

test-external: $(DEV) $(if $(filter operations,$(WHAT)),,build/patroni/bin/patroni) ## run the tests that need other programs; WHAT=etcd_clients or operations selects some
	$(PYTEST) $(addprefix tests/external/,$(call choose,WHAT,etcd_clients operations,etcd_clients operations)) --timeout 600 $(ARGS)

lint: $(DEV) ## check format, style and types; changes no file
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy

fix: $(DEV) ## format the code, and fix linter errors where possible
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

# The arguments that select the seeds. $(1) begins the name of the trace of a single seed.
seeds = $(if $(SEED),--seed $(SEED) --trace sim-results/$(1)$(SEED).txt,--seeds $(SEEDS))
SIM_full := tests.robustness.simulation $(call seeds,) \
  $(if $(SEED),--drawing sim-results/$(SEED).html)
SIM_focused := tests.robustness.simulation.focused.run $(call seeds,focused-)
SIM_core := tests.robustness.simulation.core.core_run $(call seeds,core-)
SIM_start := tests.raft.node.start.lifecycle_run $(call seeds,start-)
SIM_objects := tests.robustness.simulation.objects.cluster_run $(call seeds,objects-)
SIM_releases := tests.robustness.simulation.objects.release_run $(call seeds,releases-)
SIM_coordination := tests.coordination.fault_run $(call seeds,coordination-)
SIM_mutants := scripts.mutation.run

sim: $(DEV) ## randomized fault runs in virtual time; KIND=full, focused, core, start, objects, releases, coordination or mutants; SEEDS=100 runs many, SEED=7 traces one
	@mkdir -p sim-results
	@$(MODULE) $(SIM_$(call choose,KIND,full,full focused core start objects releases coordination mutants)) $(ARGS)

SOAK_all := scripts.soak
SOAK_chaos := tests.robustness.chaos
SOAK_fuzz := tests.robustness.fuzz

soak: $(DEV) $(if $(filter fuzz,$(KIND)),$(VENV)/.installed-fuzz,$(BENCH)) ## all long checks in parts, for hours; it resumes, and ARGS=--list shows the state; KIND=chaos only injects faults into real processes, ten minutes with ARGS="--cycles 10"; KIND=fuzz fuzzes the decoders
	@exec $(MODULE) $(SOAK_$(call choose,KIND,all,all chaos fuzz)) $(ARGS)

# PySyncObj has no wheel, so scripts/setup.sh cannot install it.
bench: $(BENCH) ## measure speed; NAME=cluster, peers, scale, objects, records, upgrades, jobs, coordination, snapshots, core, simulation or engine
ifneq ($(filter pysyncobj,$(ARGS)),)
	-@$(MODULE) pip install --quiet --disable-pip-version-check pysyncobj==0.3.17
endif
	@$(MODULE) benchmarks.$(call choose,NAME,cluster,cluster peers scale objects records upgrades jobs coordination snapshots core simulation engine) $(ARGS)

docs: $(VENV)/.installed-docs ## build the documentation site into build/site; broken links fail the build
	@$(MODULE) scripts.docs_site

GENERATE_protos := PYTHON="$(PYTHON)" scripts/protos.sh
GENERATE_stub := $(MODULE) scripts.generate.blocking_stub
GENERATE_dashboard := $(MODULE) scripts.generate.dashboard
GENERATE_golden := $(MODULE) pytest tests/core/golden --rewrite-golden
GENERATE_screenshots := $(MODULE) scripts.generate.screenshots
GENERATE_release_data := $(MODULE) scripts.generate.release_data
GENERATE_calls := $(MODULE) tests.objects.costs.counting --write

generate: $(DEV) ## write the generated files: WHAT=protos, stub and dashboard by default; golden, screenshots, release_data and calls on request
	$(foreach what,$(call choose,WHAT,protos stub dashboard,protos stub dashboard golden screenshots release_data calls),$(GENERATE_$(what)) &&) true

release-check: ## build the package, install it in an empty environment, and run a program of the README
	@PYTHON="$(PYTHON)" scripts/release_check.sh

clean: ## remove all generated files, including .venv
	rm -rf $(VENV) .venv-protos build dist bench-results sim-results .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

$(addprefix $(VENV)/.installed-,run dev bench docs fuzz): $(VENV)/.installed-%: pyproject.toml scripts/setup.sh
	@PYTHON="$(PYTHON)" scripts/setup.sh $(VENV) $*

build/patroni/bin/patroni:
	$(PYTHON) -m venv build/patroni
	build/patroni/bin/pip install --quiet --disable-pip-version-check "patroni[etcd3,psycopg2-binary]==4.1.5"
