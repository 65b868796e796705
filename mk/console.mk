# Checks of the web console. They need Node.js 20 or later, which building kvd does not.

.PHONY: test-console bench-console chromium nginx

console/node_modules/.package-lock.json: console/package-lock.json | has-node has-npm
	cd console && npm ci --ignore-scripts --no-audit --no-fund

chromium:
	@[ -n "$$CHROMIUM" ] || command -v chromium chromium-browser >/dev/null || { \
		[ "$$(id -u)" = 0 ] || { echo "chromium is missing: apt-get install chromium"; exit 1; }; \
		apt-get update && apt-get install --yes --no-install-recommends chromium fonts-dejavu-core; }

nginx:
	@PATH="$$PATH:/usr/sbin" command -v nginx >/dev/null || { \
		[ "$$(id -u)" = 0 ] || { echo "nginx is missing: apt-get install nginx-light"; exit 1; }; \
		apt-get update && apt-get install --yes --no-install-recommends nginx-light; }

CONSOLE_TOOLS := console/node_modules/.package-lock.json chromium

test-console: $(CONSOLE_TOOLS) nginx ## Lint and type-check the web console, and test it in Chromium; installs Chromium, nginx and the npm packages
	$(if $(BIN_DIR),,$(CARGO) build --locked --bins --tests)
	cd console && npm run --silent check
	console/node_modules/.bin/eslint --config console/eslint.config.js $(addprefix tests/clients/libraries/,bullmq.mjs workers_bullmq.mjs)
	cd console && BIN_DIR=$(abspath $(or $(BIN_DIR),$(TARGET_DIR)/debug)) SCREENSHOTS=$(abspath $(TARGET_DIR)/console-screenshots) \
		node --test --test-reporter=spec --test-concurrency=2 tests/*.test.js

bench-console: $(CONSOLE_TOOLS) has-wrk $(if $(BIN_DIR),,build) ## Check the console's times and CPU use among KEYS=10000000; takes 4 minutes and a quiet machine
	cd console && BIN_DIR=$(abspath $(or $(BIN_DIR),$(BIN))) KEYS=$(KEYS) node tests/bench.js
