# The targets of the add-on. The Makefile in the root includes this file, and runs them there.
# They have their own environment, so that the tests of the framework never see the add-on.

OBJECTS = addons/objects
OBJECTS_VENV = .venv-objects
OBJECTS_BIN = $(OBJECTS_VENV)/bin

.PHONY: test-objects lint-objects generate-objects

test-objects: BIN = $(OBJECTS_BIN)
test-objects: $(OBJECTS_VENV)/.integration ## run the tests of the add-on for replicated objects
	$(PYTEST) -o testpaths=$(OBJECTS)/tests -m "not release" $(ARGS)

lint-objects: $(OBJECTS_VENV)/.lint ## check the imports and the types of that add-on
	$(OBJECTS_BIN)/lint-imports --no-cache $(OBJECTS)/pyproject.toml
	$(OBJECTS_BIN)/mypy --config-file $(OBJECTS)/pyproject.toml

generate: generate-objects
generate-objects: $(OBJECTS_VENV)/.lint
	$(OBJECTS_BIN)/python -m scripts.generate.blocking_stub raftify_objects.blocking

# The environment has the group NAME of the framework, the add-on, and the packages of its tests.
$(OBJECTS_VENV)/.%: pyproject.toml $(OBJECTS)/pyproject.toml
	@PYTHON="$(PYTHON)" scripts/install.sh $(OBJECTS_VENV) --group $* \
	  --editable $(OBJECTS) --group $(OBJECTS)/pyproject.toml:test
	@touch $@
