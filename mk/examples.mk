# Checks of the programs in examples/, and of clients that are generated from openapi.json. They need Python 3.11, Node.js 20
# and Java 11, or later versions.

EXAMPLES_CHECKS := examples-python-client examples-typescript-client examples-lint examples-run
.PHONY: test-examples java $(EXAMPLES_CHECKS)

EXAMPLES_WORK := $(abspath $(TARGET_DIR)/test-examples)
EXAMPLES_VENV := $(EXAMPLES_WORK)/venv
EXAMPLES_PACKAGES := $(EXAMPLES_VENV)/installed examples/node_modules/.package-lock.json
EXAMPLES_UNITTEST = BIN_DIR=$(abspath $(or $(BIN_DIR),$(TARGET_DIR)/debug)) WORK_DIR=$(EXAMPLES_WORK)/clients \
	MYPY=$(abspath $(LINTERS)/bin/mypy) PYTHONPATH=examples/tests $(EXAMPLES_VENV)/bin/python -B -m unittest --verbose

test-examples: java has-curl ## Lint, type-check and run the examples, and test generated clients; installs the packages and Java
	$(if $(BIN_DIR),,$(CARGO) build --locked --bins --tests)
	$(MAKE) --no-print-directory --jobs=3 --output-sync $(EXAMPLES_CHECKS)

examples/node_modules/.package-lock.json: examples/package-lock.json | has-node has-npm
	cd examples && npm ci --ignore-scripts --no-audit --no-fund

$(EXAMPLES_VENV)/installed: examples/python/requirements.txt examples/tests/requirements.txt | has-python3
	python3 -m venv $(EXAMPLES_VENV)
	$(EXAMPLES_VENV)/bin/pip install --quiet --requirement examples/tests/requirements.txt
	touch $@

java:
	@command -v java >/dev/null || { \
		[ "$$(id -u)" = 0 ] || { echo "java is missing: apt-get install default-jre-headless"; exit 1; }; \
		apt-get update && apt-get install --yes --no-install-recommends default-jre-headless; }

# These files are not in TYPED_PYTHON, because mypy needs the libraries of their own virtual environment.
examples-lint: $(EXAMPLES_PACKAGES) $(LINTERS)/bin/mypy
	$(LINTERS)/bin/ruff check --no-cache --line-length 130 --extend-select B,E,I,UP --config 'src = ["examples/*"]' examples/python examples/tests
	$(LINTERS)/bin/mypy --strict --cache-dir $(EXAMPLES_WORK)/mypy --python-executable $(EXAMPLES_VENV)/bin/python examples/python examples/tests/*.py
	cd examples && npm run --silent check

examples-run: $(EXAMPLES_PACKAGES)
	$(EXAMPLES_UNITTEST) test_examples

examples-python-client: $(EXAMPLES_PACKAGES) $(LINTERS)/bin/mypy
	$(EXAMPLES_UNITTEST) test_generated.GeneratedClients.test_python

examples-typescript-client: $(EXAMPLES_PACKAGES)
	$(EXAMPLES_UNITTEST) test_generated.GeneratedClients.test_typescript
