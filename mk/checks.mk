# Checks of the dependencies, and of everything that is not Rust.

.PHONY: check-dependencies check-scripts check-python check-shell check-javascript check-chart

# The default database of cargo-deny.
ADVISORY_DATABASE := https://github.com/RustSec/advisory-db

# The advisories are skipped only if their database does not answer. Any later failure fails the check.
check-dependencies: ## Check the licences, sources and security advisories of all crates
	$(call program,cargo-deny) --locked check licenses sources
	@if GIT_TERMINAL_PROMPT=0 timeout 10 git ls-remote $(ADVISORY_DATABASE) HEAD >/dev/null; then \
		set -x; timeout --verbose 120 $(call program,cargo-deny) --locked check advisories; \
	else \
		echo "!! NOT TESTED HERE: security advisories, because $(ADVISORY_DATABASE) is not reachable"; \
	fi

# These scripts are older than the checks. Add no file to this list.
UNCHECKED := .ci/run \
	$(addprefix tests/clients/libraries/,cluster_redis_py.py run.py scenarios.py suites.py isolated.sh) \
	$(addprefix tests/clients/libraries/,clients.mjs cluster.mjs express.mjs flexible.mjs node_redis.mjs) \
	$(addprefix dist/,again.sh build.sh deb.sh image.sh try-archive.sh try-deb.sh try-image.sh try-sources.sh try-upgrade.sh)

# $(call scripts,PATTERNS) returns the files that git tracks or does not ignore, so a new file needs no entry in any list.
scripts = $(filter-out $(UNCHECKED) tests/compat/%,$(wildcard $(shell git ls-files --cached --others --exclude-standard $1)))

check-scripts: check-python check-shell check-javascript check-chart ## Lint and type-check all Python, JavaScript and shell files, the Helm chart and the GitHub workflow

# The types of these files are checked by their test, which generates the clients that they import.
SCENARIOS := tests/examples/clients

# The scripts in tests/compat have no types, and are checked only for syntax errors and undefined names.
check-python:
	$(PYTHON) -m ruff check --no-cache --config tests/pyproject.toml $(call scripts,'*.py')
	$(PYTHON) -m ruff check --no-cache --isolated --select F63,F7,F82 tests/compat
	$(PYTHON) -m mypy --config-file tests/pyproject.toml --cache-dir $(TARGET_DIR)/mypy \
		$(filter-out $(SCENARIOS)/%,$(call scripts,'*.py'))

check-shell:
	$(call program,shellcheck) $(call scripts,'*.sh' '.ci/*')
	$(call program,actionlint) -shellcheck $(call program,shellcheck) $(wildcard .github/workflows/*.yml)

# The console and the examples have their own settings. All other JavaScript follows the console's.
OTHER_JAVASCRIPT = $(filter-out console/% examples/%,$(call scripts,'*.js' '*.mjs'))
# This test imports a script of UNCHECKED, which tsc would check with it.
TYPED_JAVASCRIPT = $(filter-out tests/clients/libraries/bullmq.mjs,$(OTHER_JAVASCRIPT))

check-javascript: has-console-packages has-example-packages has-test-packages
	cd console && npm run --silent check
	cd examples && npm run --silent check
	examples/node_modules/.bin/eslint --config examples/eslint.config.js $(SCENARIOS)
	examples/node_modules/.bin/prettier --config examples/package.json --check $(SCENARIOS)/*.ts
	console/node_modules/.bin/eslint --config console/eslint.config.js $(OTHER_JAVASCRIPT)
	cd console && node_modules/.bin/tsc --ignoreConfig --allowJs --checkJs --noEmit --strict --skipLibCheck --target es2023 --module preserve \
		--types node $(abspath $(TYPED_JAVASCRIPT))

# Lints the chart in each mode, checks what it renders, and validates the Compose file.
check-chart:
	$(PYTHON) -m pytest tests/deploy/test_manifests.py
