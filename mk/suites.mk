# The tests with outside programs. tests/README.md describes them and their options.

.PHONY: pytest test-compat test-clients test-cluster-clients test-libraries test-workers test-balancer test-sentinel \
	test-examples test-monitoring test-chart test-compose test-commands test-switching test-backups test-console bench-console \
	test-memory test-real-size

# $(call only,PARAMETER,VALUES) selects tests by a parameter. The modes `plain` and `partitioned` have other names in the harness.
only = $(addprefix --only=$1=,$(patsubst partitioned,partitions,$(patsubst plain,cluster,$2)))
FAILOVER_OPTIONS = $(call only,mode,$(MODE)) $(addprefix --library=,$(LIBRARY)) $(addprefix --count=,$(COUNT))

short-tests = $(PYTHON) -m pytest --bin-dir=$(DEBUG_BIN) -m 'not long'
long-tests = $(PYTHON) -m pytest --bin-dir=$(RELEASE_BIN) --capture=no

# The default leaves out the memory bound, which a debug build does not keep, and the work for which it is too slow.
pytest: $(DEBUG_BUILD) ## Run the Python tests that ARGS selects, as in ARGS=tests/clients/test_failover.py
	$(PYTHON) -m pytest --bin-dir=$(DEBUG_BIN) $(or $(ARGS),tests -m 'not long' --ignore=tests/memory/test_bound.py --ignore=tests/real_size)

test-compat: $(DEBUG_BUILD) ## Open the data of earlier releases
	$(short-tests) tests/test_compat.py

test-clients: $(DEBUG_BUILD) ## Test with redis-cli, redis-py, three libraries, Upstash's clients, redis-benchmark, curl and openssl
	$(short-tests) tests/clients

test-cluster-clients: $(DEBUG_BUILD) ## Run clients of Redis Cluster against three nodes with partitions
	$(PYTHON) -m pytest --bin-dir=$(DEBUG_BIN) tests/clients/test_cluster_clients.py

# A debug build is too slow for BullMQ's largest scripts, which must finish within the default time limit.
test-libraries: $(RELEASE_BUILD) ## Run the test suites of Redis libraries (or SUITE=NAME) on kvd and on Redis or Valkey; takes 7 minutes
	$(PYTHON) tests/clients/libraries/run.py --bin-dir $(RELEASE_BIN) $(SUITE)

test-workers: $(RELEASE_BUILD) ## Run Celery, BullMQ and Sidekiq through leader changes; takes 15 minutes
	$(long-tests) tests/clients/workers $(FAILOVER_OPTIONS) $(call only,change,$(CHANGE)) $(addprefix --rate=,$(RATE))

test-balancer: $(DEBUG_BUILD) ## Run the manual's HAProxy with full disks and vanished machines; takes 3 minutes
	$(PYTHON) -m pytest --bin-dir=$(DEBUG_BIN) tests/clients/test_balancer.py

test-sentinel: $(RELEASE_BUILD) ## Run Sentinel clients while the leader is killed, stopped and isolated; takes 10 minutes
	$(long-tests) tests/clients/sentinel $(FAILOVER_OPTIONS) $(call only,fault,$(FAULT))

test-examples: $(DEBUG_BUILD) ## Run the examples, and clients that are generated from openapi.json
	$(short-tests) tests/examples

test-monitoring: $(DEBUG_BUILD) ## Test the metrics, alert rules and dashboard with promtool and Prometheus
	$(short-tests) tests/deploy/test_monitoring.py

test-chart: $(RELEASE_BUILD) ## Run the chart against the Kubernetes API server under load, or ONLY=standalone, cluster or partitioned; needs root
	$(long-tests) tests/deploy/test_chart.py $(call only,mode,$(ONLY))

test-compose: $(RELEASE_BUILD) ## Run the services of the Compose file under load, with and without partitions; needs root
	$(long-tests) tests/deploy/test_compose.py

test-memory: $(RELEASE_BUILD) ## Test the memory bound under large requests and stalled clients: a sample, CASE=NAME, or all cases with FULL=1
	$(PYTHON) -m pytest --bin-dir=$(RELEASE_BIN) tests/memory $(if $(FULL)$(CASE),,-m 'not long') $(if $(NO_KILL),--no-kill) \
		$(call only,mode,$(patsubst cluster,leader follower,$(MODE))) $(call only,behaviour,$(BEHAVIOUR)) $(call only,case,$(CASE)) $(ARGS)

test-real-size: $(RELEASE_BUILD) ## Test long pipelines, slow clients and large requests with default clients: a sample, or all with FULL=1
	$(PYTHON) -m pytest --bin-dir=$(RELEASE_BIN) tests/real_size $(if $(FULL),,-m 'not long') $(call only,mode,$(MODE)) $(ARGS)

# These variables can name builds of your own.
REDIS_SERVER ?= $(call program,redis-7.4)
VALKEY_SERVER ?= $(call program,valkey-server)
WEED ?= $(call program,weed)

test-commands: debug-build ## Compare random commands with Redis 7.4 (more with SEEDS=0..100), and COMMAND with Valkey, and check the cases of bench-commands
	REDIS_SERVER=$(abspath $(REDIS_SERVER)) KVD=$(abspath $(TARGET_DIR)/debug/kvd) \
		REDIS_8_SERVER=$(abspath $(call program,redis-8.8)) VALKEY_SERVER=$(abspath $(VALKEY_SERVER)) \
		$(CARGO) test --locked --test operations -- --ignored against_redis round_trips
	REDIS_SERVER=$(abspath $(REDIS_SERVER)) VALKEY_SERVER=$(abspath $(VALKEY_SERVER)) \
		$(CARGO) test --locked --test server -- --ignored agree_with_valkey redis_replies_match
	$(PYTHON) bench/commands.py --check --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/bench-commands

test-switching: debug-build ## Test moving data and passwords between kvd, Redis and Valkey
	REDIS_SERVER=$(call program,redis-8.8) VALKEY_SERVER=$(abspath $(VALKEY_SERVER)) \
		$(CARGO) test --locked --test cli --test server -- --ignored switching::

test-backups: debug-build ## Test backups with an S3 server, failing requests and killed leaders
	WEED=$(abspath $(WEED)) $(CARGO) test --locked --test cli -- --ignored backups::s3

CONSOLE_PROGRAMS := has-console-packages $(if $(CHROMIUM),,has-chromium)

test-console: $(CONSOLE_PROGRAMS) has-nginx $(DEBUG_BUILD) ## Test the web console in Chromium, or ONLY="keys values"
	cd console && BIN_DIR=$(abspath $(DEBUG_BIN)) SCREENSHOTS=$(abspath $(TARGET_DIR)/console-screenshots) \
		node --test --test-reporter=spec --test-concurrency=2 $(patsubst %,tests/%.test.js,$(or $(ONLY),*))

bench-console: $(CONSOLE_PROGRAMS) has-wrk $(RELEASE_BUILD)
	cd console && BIN_DIR=$(abspath $(RELEASE_BIN)) KEYS=$(KEYS) node tests/bench.js
