# Tests of /v1/redis with Upstash's clients and rate limiters.

.PHONY: test-upstash check-upstash

UPSTASH_TESTS := tests/clients/upstash
UPSTASH := $(abspath $(TARGET_DIR)/test-upstash)

$(UPSTASH)/installed: $(UPSTASH_TESTS)/requirements.txt $(UPSTASH_TESTS)/package-lock.json | has-python3 has-node has-npm
	python3 -m venv $(UPSTASH)/python
	$(UPSTASH)/python/bin/pip install --quiet --requirement $<
	cp $(UPSTASH_TESTS)/package.json $(UPSTASH_TESTS)/package-lock.json $(UPSTASH)
	cd $(UPSTASH) && npm ci --ignore-scripts --no-audit --no-fund
	touch $@

# Node.js and tsc find the packages only for a file that is next to them.
$(UPSTASH)/clients.mjs: $(UPSTASH_TESTS)/clients.mjs $(UPSTASH)/installed
	cp $< $@

test-upstash: $(UPSTASH)/clients.mjs ## Test Upstash's clients and rate limiters in all three modes; installs them
	$(if $(BIN_DIR),,$(CARGO) build --locked --bins --tests)
	$(UPSTASH)/python/bin/python -B $(UPSTASH_TESTS)/run.py $(or $(BIN_DIR),$(TARGET_DIR)/debug)/kvd $<

# run.py is not in TYPED_PYTHON, because mypy needs the types in this virtual environment.
check-upstash: $(UPSTASH)/clients.mjs $(LINTERS)/bin/mypy console/node_modules/.package-lock.json ## Lint and type-check the tests of Upstash's clients; installs the tools
	$(LINTERS)/bin/ruff check --no-cache --line-length 130 --extend-select B,E,I,UP $(UPSTASH_TESTS)
	$(LINTERS)/bin/mypy --strict --cache-dir $(UPSTASH)/mypy --python-executable $(UPSTASH)/python/bin/python $(UPSTASH_TESTS)
	console/node_modules/.bin/eslint --config console/eslint.config.js $(UPSTASH_TESTS)/clients.mjs
	cd console && node_modules/.bin/tsc --allowJs --checkJs --noEmit --strict --skipLibCheck --target es2023 --module preserve \
		--types node $<

test-console: check-upstash
