# The targets of the add-on. The Makefile in the root includes this file, and runs them there.
# They have their own environment, so that the tests of the framework never see the add-on.

OBJECTS = addons/objects
OBJECTS_VENV = .venv-objects
OBJECTS_BIN = $(OBJECTS_VENV)/bin
OBJECTS_RUNS = addons.objects.tests.robustness
OBJECTS_TESTS = -o testpaths=$(OBJECTS)/tests

# These targets run their programs in the environment of the add-on.
%-objects: BIN = $(OBJECTS_BIN)
check-bit-flips mutants soak: BIN = $(OBJECTS_BIN)

# Daily work

test-objects: $(OBJECTS_VENV)/.integration ## run the tests of the add-on for replicated objects
	$(PYTEST) $(OBJECTS_TESTS) -m "not release" $(ARGS)

lint-objects: $(OBJECTS_VENV)/.lint ## check the imports and the types of that add-on
	$(BIN)/lint-imports --no-cache $(OBJECTS)/pyproject.toml
	$(BIN)/mypy --config-file $(OBJECTS)/pyproject.toml

generate: generate-objects
generate-objects: $(OBJECTS_VENV)/.lint
	$(RUN) scripts.generate.blocking_stub raftify_objects.blocking
	$(RUN) addons.objects.scripts.dashboard

# Long runs. `sim` gains two kinds, and `mutants` and `soak` cover both distributions.

ifneq ($(filter objects releases,$(KIND)),)
sim: BIN = $(OBJECTS_BIN)
sim: SIMULATION = $(OBJECTS_RUNS).simulation
sim: $(OBJECTS_VENV)/.test
endif

mutants: MUTATION = addons.objects.scripts.mutation.run
mutants soak: $(OBJECTS_VENV)/.integration

chaos-objects: $(OBJECTS_VENV)/.integration ## inject faults into workers, holders and members
	$(RUN) $(OBJECTS_RUNS).chaos --seed $(FIRST_SEED) $(ARGS)

fuzz-objects: $(OBJECTS_VENV)/.fuzz ## fuzz the decoders of the add-on
	$(RUN) $(OBJECTS_RUNS).fuzz $(ARGS)

bench-objects: $(OBJECTS_VENV)/.bench ## compare its speed; NAME=upgrades measures an upgrade
	@$(RUN) addons.objects.benchmarks.$(NAME) $(ARGS)

# Further parts of the release check

RELEASE_PARTS += check-versions-objects check-tests-objects check-external-objects \
  check-seeds-objects check-chaos-objects check-bit-flips
OBJECTS_VERSIONS = build/objects/oldest/.test build/objects/newest/.test
# The ignored folders have only slow tests, and import libraries that the group `test` lacks.
OBJECTS_FAST = $(OBJECTS)/tests $(addprefix --ignore=$(OBJECTS)/tests/,docs examples tracing)

check-versions-objects: $(OBJECTS_VERSIONS) ## the add-on's fast tests with other versions
	$(MAKE) test VENV=build/objects/oldest ARGS="$(OBJECTS_FAST)"
	$(MAKE) test VENV=build/objects/newest ARGS="$(OBJECTS_FAST)"

check-tests-objects: $(OBJECTS_VENV)/.release $(OBJECTS_VERSIONS) ## its `release` tests
	$(RUN) pytest $(OBJECTS_TESTS) -m release $(ARGS)

check-external-objects: $(OBJECTS_VENV)/.release ## its runbooks and its files in deploy/
	$(RUN) pytest $(OBJECTS)/tests/external -m release --timeout 600 $(ARGS)

check-seeds-objects: ## new seeds of its kinds of simulation
	$(MAKE) sim KIND=objects SEEDS=100
	$(MAKE) sim KIND=releases SEEDS=60

check-chaos-objects: ## its workers and holders with three nodes, and power cuts with five
	$(MAKE) chaos-objects ARGS="--sizes 3 --power-rounds 0"
	$(MAKE) chaos-objects ARGS="--sizes 5 --only power,flipped"

check-bit-flips: $(OBJECTS_VENV)/.test ## flipped bits in the records of a class
	$(RUN) $(OBJECTS_RUNS).bit_flips.survey --seed $(FIRST_SEED) \
	  --stopped 600 --running 300 --real 10 $(ARGS)

# Environments

# The environment has both distributions, and the dependency group NAME of each.
$(OBJECTS_VENV)/.%: pyproject.toml $(OBJECTS)/pyproject.toml
	@PYTHON="$(PYTHON)" scripts/install.sh $(OBJECTS_VENV) --group $* \
	  --editable $(OBJECTS) --group $(OBJECTS)/pyproject.toml:$*
	@touch $@

$(OBJECTS_VERSIONS): PROJECTS += $(OBJECTS)
$(OBJECTS_VERSIONS): GROUPS += --group $(OBJECTS)/pyproject.toml:test
$(OBJECTS_VERSIONS): $(OBJECTS)/pyproject.toml
