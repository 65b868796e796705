# Long tests, model checkers, fault tests and tests with third-party clients.

.PHONY: check-python test-clients test-commands test-backups test-monitoring test-libraries test-cluster-clients test-workers test-sentinel bench-failover check-sentinel-js models loom shuttle crash asan valgrind trial-builds cluster-faults cluster-faults-all cluster-upgrade soak tree

# The Python files that have type annotations. Add every new file here.
TYPED_PYTHON := bench/aims.py bench/aims_report.py bench/backups.py bench/data_types.py bench/listing.py bench/mirror.py bench/partitions.py bench/peers.py \
	bench/chart.py bench/commands.py bench/failover.py bench/instructions.py bench/redis_mirror.py bench/scaling.py bench/training.py bench/workloads \
	dist/monitoring/test.py $(wildcard dist/tests/*.py) \
	$(wildcard $(addprefix tests/clients/libraries/,hosts.py install.py sentinel*.py sidekiq_scenarios.py workers*.py)) tools/soak
LINTERS := $(TARGET_DIR)/python-linters
SOAK_VENV := $(TARGET_DIR)/soak/venv

$(LINTERS)/bin/mypy: | has-python3
	python3 -m venv $(LINTERS)
	$(LINTERS)/bin/pip install --quiet 'ruff==0.17.*' 'mypy==2.5.*'

$(SOAK_VENV)/installed: tools/soak/requirements.txt | has-python3
	python3 -m venv $(SOAK_VENV)
	$(SOAK_VENV)/bin/pip install --quiet --requirement $<
	touch $@

# mypy reads the types of the soak test's libraries from their virtual environment.
check-python: $(LINTERS)/bin/mypy $(SOAK_VENV)/installed ## Check the typed Python files with ruff and mypy; installs them
	$(LINTERS)/bin/ruff check --no-cache --line-length 130 --extend-select B,E,I,UP $(TYPED_PYTHON)
	$(LINTERS)/bin/mypy --strict --cache-dir $(LINTERS)/cache --python-executable $(SOAK_VENV)/bin/python $(TYPED_PYTHON)

# These tests need third-party programs, so they are not part of `make test`. They reuse its binaries.
test-clients: ## Test with redis-cli, redis-py, three libraries, Upstash's clients, redis-benchmark, curl and openssl; installs them
	$(CARGO) build --locked --bins --tests
	$(CARGO) --locked xtask test-clients --bin-dir $(TARGET_DIR)/debug
	$(MAKE) test-upstash BIN_DIR=$(TARGET_DIR)/debug

# Later versions of Redis add fields to some replies, so the reference is 7.4. Set REDIS_SERVER to use a build of your own.
REDIS_74 := $(abspath $(TARGET_DIR)/peers/redis-7.4)
REDIS_SERVER ?= $(REDIS_74)/bin/redis-server

$(REDIS_74)/bin/redis-server:
	@command -v micromamba >/dev/null || { echo "micromamba is missing: install it, or set REDIS_SERVER to the path of Redis 7.4"; exit 1; }
	micromamba create --quiet --yes --prefix $(REDIS_74) --channel conda-forge 'redis-server=7.4.7'

VALKEY := $(abspath $(TARGET_DIR)/peers/valkey-9.1)
VALKEY_SERVER ?= $(VALKEY)/bin/valkey-server

$(VALKEY)/bin/valkey-server:
	@command -v micromamba >/dev/null || { echo "micromamba is missing: install it, or set VALKEY_SERVER to the path of Valkey 9.1"; exit 1; }
	micromamba create --quiet --yes --prefix $(VALKEY) --channel conda-forge 'valkey-server=9.1.0'

test-commands: has-python3 $(REDIS_SERVER) $(VALKEY_SERVER) ## Compare random commands with Redis 7.4 (more with SEEDS=0..100), and COMMAND with Valkey, and check the cases of bench-commands; installs the servers
	$(CARGO) build --locked --bins --tests
	REDIS_SERVER=$(abspath $(REDIS_SERVER)) KVD=$(abspath $(TARGET_DIR)/debug/kvd) \
		$(CARGO) test --locked --test operations -- --ignored against_redis
	VALKEY_SERVER=$(abspath $(VALKEY_SERVER)) $(CARGO) test --locked --test server -- --ignored agree_with_valkey
	python3 -B bench/commands.py --check --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/bench-commands

SEAWEEDFS := $(abspath $(TARGET_DIR)/peers/seaweedfs)
WEED ?= $(SEAWEEDFS)/bin/weed

$(SEAWEEDFS)/bin/weed:
	@command -v micromamba >/dev/null || { echo "micromamba is missing: install it, or set WEED to the path of SeaweedFS"; exit 1; }
	micromamba create --quiet --yes --prefix $(SEAWEEDFS) --channel conda-forge 'seaweedfs=4.18'

test-backups: $(WEED) ## Test backups with an S3 server, failing requests and killed leaders; installs SeaweedFS
	$(CARGO) build --locked --bins --tests
	WEED=$(abspath $(WEED)) $(CARGO) test --locked --test cli -- --ignored backups::s3

test-monitoring: has-python3 ## Test the metrics, alert rules and dashboard with promtool and Prometheus; downloads them
	$(CARGO) build --locked --bins --tests
	python3 -B dist/monitoring/test.py --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/test-monitoring

# A debug build is too slow for BullMQ's largest scripts, which must finish within the default time limit.
test-libraries: has-python3 $(if $(BIN_DIR),,build) ## Run the test suites of Redis libraries (or SUITE=NAME) on kvd and redis-server; installs them; about 6 minutes
	python3 -B tests/clients/libraries/run.py --bin-dir $(or $(BIN_DIR),$(BIN)) --work $(TARGET_DIR)/test-libraries $(SUITE)

test-cluster-clients: has-python3 ## Run clients of Redis Cluster against three nodes with partitions; installs them
	$(CARGO) build --locked --bins --tests
	python3 -B tests/clients/libraries/cluster.py --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/test-libraries

# MODE is plain or partitions, CHANGE is planned or kill, and LIBRARY is celery, bullmq or sidekiq. The default is all of them.
# RATE=50 limits the jobs per second of each library.
test-workers: has-python3 has-unshare has-ip $(if $(BIN_DIR),,build) ## Run Celery, BullMQ and Sidekiq through COUNT=20 leader changes (select with MODE, CHANGE, LIBRARY); installs them; about 15 minutes
	python3 -B tests/clients/libraries/workers.py --bin-dir $(or $(BIN_DIR),$(BIN)) --work $(TARGET_DIR)/test-libraries \
		$(addprefix --mode=,$(MODE)) $(addprefix --change=,$(CHANGE)) $(addprefix --library=,$(LIBRARY)) \
		$(addprefix --count=,$(COUNT)) $(addprefix --rate=,$(RATE))

# MODE is plain or partitions, FAULT is split, kill, stop or isolate, and LIBRARY is redis-py, ioredis, node-redis, jedis, sidekiq
# or celery. The default is all of them. COUNT=1 is how often each fault is injected.
test-sentinel: has-python3 has-unshare has-ip has-nft $(if $(BIN_DIR),,build) ## Run Sentinel clients while the leader is killed, stopped and isolated; installs them, except for JEDIS_CLASSPATH; about 5 minutes
	python3 -B tests/clients/libraries/sentinel.py --bin-dir $(or $(BIN_DIR),$(BIN)) --work $(TARGET_DIR)/test-libraries \
		$(addprefix --mode=,$(MODE)) $(addprefix --fault=,$(FAULT)) $(addprefix --library=,$(LIBRARY)) \
		$(addprefix --count=,$(COUNT)) --jedis-class-path='$(JEDIS_CLASSPATH)'

bench-failover: has-python3 has-unshare has-ip has-nft $(VALKEY_SERVER) $(if $(BIN_DIR),,build) ## Compare lost writes and downtime in a failover with Valkey and Sentinel; takes 90 s for each of ROUNDS=3, and a quiet machine
	PYTHONPATH=tests/clients/libraries python3 -B bench/failover.py --bin-dir $(or $(BIN_DIR),$(BIN)) \
		--valkey $(VALKEY_SERVER) --work $(TARGET_DIR)/test-libraries $(addprefix --rounds=,$(ROUNDS))

# The console's tests run all checks of JavaScript. tsc finds the libraries' types only for the copy that is next to them.
check-sentinel-js: bench-libraries console/node_modules/.package-lock.json
	console/node_modules/.bin/eslint --config console/eslint.config.js tests/clients/libraries/sentinel.mjs
	cd console && node_modules/.bin/tsc --allowJs --checkJs --noEmit --strict --skipLibCheck --target es2023 --module preserve \
		--types node $(abspath $(TARGET_DIR)/test-libraries/node/sentinel.mjs)

test-console: check-sentinel-js

# Each model checker replaces the locks and atomics, so it needs a separate build.
models: loom shuttle ## Run loom and shuttle on the engine, and the large models of cross-partition writes
	KVD_SEEDS=1000 $(CARGO) test --release --locked -p kvd-two-phase -- --include-ignored

# Not part of CI: buckets are locked in address order, so the explored schedules and the duration vary between runs.
loom: ## Check the concurrent primitives of the engine and the tree with loom; several minutes
	RUSTFLAGS="--cfg kvd_loom" $(CARGO) test --locked --release --target-dir $(TARGET_DIR)/loom -p kvd-tree --lib interleavings::
	RUSTFLAGS="--cfg kvd_loom" $(CARGO) test --locked --release --target-dir $(TARGET_DIR)/loom -p kvd-engine --test loom

# The dependencies are optimised, because the tests spend most of their time in shuttle.
shuttle: ## Check whole engine operations with shuttle
	RUSTFLAGS="--cfg kvd_shuttle" $(CARGO) test --locked --config 'profile.dev.package."*".opt-level=2' \
		--target-dir $(TARGET_DIR)/shuttle -p kvd-engine --test shuttle

# LTO is off to shorten the build. The tests run one at a time, each on all cores, so that their progress lines do not mix.
crash: export CARGO_PROFILE_RELEASE_LTO := off
crash: export CARGO_PROFILE_RELEASE_CODEGEN_UNITS := 16
crash: export KVD_CRASH_IMAGES ?= 1000000
crash: export KVD_DAMAGED_FILES ?= 1000000
crash: export KVD_SMALL_DISK_WRITES ?= 1000000
crash: export KVD_KILL_CYCLES ?= 500
crash: export KVD_CRASH_THREADS ?= $(shell getconf _NPROCESSORS_ONLN)
crash: KVD_CRASH_TESTS ?= every_crash any_workload_left full_disk:: kill_under_load
crash: ## Run long tests of power failures, damaged files and kills; see docs/reliability.md
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd-journal -p kvd-engine --test journal --test engine \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd --test server \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)

# The sanitizer flag is unstable. RUSTC_BOOTSTRAP makes a stable toolchain accept it.
ASAN_TEST = KVD_TEST_FULL=1 RUSTC_BOOTSTRAP=1 RUSTFLAGS="-Zsanitizer=address" $(CARGO) test --locked \
	--target-dir $(TARGET_DIR)/asan --target $$(rustc -vV | sed -n 's/^host: //p')

# The Lua sandbox measures its stack by the addresses of local variables, which the check for use after return moves to the heap.
asan: ## Run the tests of the crates with unsafe data structures under AddressSanitizer, which also detects leaks on Linux
	$(ASAN_TEST) -p kvd-tree -p kvd-collections --tests
	$(ASAN_TEST) -p kvd-engine --test engine -- --skip durable::
	ASAN_OPTIONS=detect_stack_use_after_return=0 $(ASAN_TEST) -p kvd-script --test scripts

# valgrind is about twenty times slower and runs one thread at a time, so the build is optimised. The engine is not, because
# memcheck mistakes some of its optimised comparisons for reads of uninitialised memory.
MEMCHECK := valgrind --quiet --error-exitcode=1 --leak-check=full --show-leak-kinds=definite --errors-for-leak-kinds=definite

valgrind: ## Run the engine's tests under valgrind's memcheck; about an hour
	@command -v valgrind >/dev/null || { echo "make valgrind needs valgrind: apt-get install valgrind"; exit 1; }
	CARGO_PROFILE_DEV_OPT_LEVEL=1 $(CARGO) test --locked --target-dir $(TARGET_DIR)/valgrind -p kvd-engine \
		--config profile.dev.package.kvd-engine.opt-level=0 \
		--config "target.'cfg(all())'.runner = '$(MEMCHECK)'" \
		--test engine -- --skip durable:: --skip expiry:: --skip flooding:: --skip histories::

# The variables of the fault tests. docs/reliability.md describes them.
SECONDS ?= 60
RUNS ?= 1
JOBS ?= 1
SEED ?= 1
PARTITIONS ?= none 4
SUMMARY ?= docs/bench/cluster-faults.json
TRIALS ?= $(if $(PLANT),$(TARGET_DIR)/debug,$(BIN))/kvd-trials
TESTED := $(if $(PLANT),$(TARGET_DIR)/failpoints,$(or $(BIN_DIR),$(BIN)))

# Builds whatever BIN_DIR and TRIALS do not name. kvd and kvd-trials are built separately, because cargo would unify their
# features. With PLANT, the last build replaces the kvd with injected bugs, which must not stay in the debug directory.
trial-builds: has-ip has-tc has-nft has-wirefilter
ifdef PLANT
	$(CARGO) build --locked --workspace --bins --features kvd/failpoints
	install -D -t $(TESTED) $(TARGET_DIR)/debug/kvd $(TARGET_DIR)/debug/kvcli
	$(CARGO) build --locked --workspace --bins
else
	$(if $(BIN_DIR),,$(CARGO) build --locked --release -p kvd -p kvcli)
	$(if $(filter file,$(origin TRIALS)),$(CARGO) build --locked --release -p kvd-trials)
endif

# $(call fault-runs,COUNT,OFFSET,FLAGS) prints one line of arguments for each run, with seeds from SEED + OFFSET.
fault-runs = seq -f '$(strip $3 --seed) %.0f' $$(($(SEED) + $2)) $$(($(SEED) + $2 + $1 - 1));
# $(call run-faults,JOBS) performs the runs on its standard input. It continues after a failed run, and fails at the end.
run-faults = xargs -r -L 1 -P $1 $(TRIALS) faults --bin-dir $(TESTED) --seconds $(SECONDS) --summary $(SUMMARY) \
	--log-dir $(TARGET_DIR)/cluster-logs $(addprefix --fault=,$(FAULT)) $(addprefix --plant=,$(PLANT))
CLUSTER := $(addprefix --members=,$(MEMBERS)) $(addprefix --store-mb=,$(STORE_MB)) $(addprefix --link-mbit=,$(LINK_MBIT)) \
	$(addprefix --rtt-ms=,$(RTT_MS))

cluster-faults: trial-builds ## Inject faults into a cluster under load: RUNS=1 of SECONDS=60 for each of PARTITIONS="none 4"; see docs/reliability.md
	@{ $(foreach count,$(PARTITIONS),$(call fault-runs,$(RUNS),0,$(CLUSTER) $(addprefix --partitions=,$(filter-out none,$(count))))) } \
		| $(call run-faults,$(JOBS))

# The groups of runs in cluster-faults-all. Those of HEAVY_RUNS need the whole machine, so they ignore JOBS.
RUNS_plain = $(call fault-runs,16,0,) $(call fault-runs,4,16,--members=5)
RUNS_partitions = $(call fault-runs,20,20,--partitions=4)
RUNS_rtt40 = $(call fault-runs,2,40,--rtt-ms=40) $(call fault-runs,1,42,--rtt-ms=40 --partitions=4)
RUNS_rtt150 = $(call fault-runs,2,43,--rtt-ms=150) $(call fault-runs,1,45,--rtt-ms=150 --partitions=4)
RUNS_partitions64 = $(call fault-runs,3,46,--partitions=64)
RUNS_large = $(call fault-runs,2,49,--store-mb=1000 --link-mbit=1000) \
	$(call fault-runs,1,51,--store-mb=1000 --link-mbit=1000 --partitions=4 --members=3)
LIGHT_RUNS := plain partitions rtt40 rtt150
HEAVY_RUNS := partitions64 large
chosen-runs = { $(foreach group,$(filter $(or $(ONLY),%),$1),$(RUNS_$(group))) true; }

cluster-faults-all: trial-builds ## Run all 52 fault runs, JOBS=1 at a time, or ONLY=plain, partitions, rtt40, rtt150, partitions64 or large; takes an hour and 16 GiB
	$(if $(filter-out $(LIGHT_RUNS) $(HEAVY_RUNS),$(ONLY)),$(error expected ONLY to name some of "$(LIGHT_RUNS) $(HEAVY_RUNS)", found "$(ONLY)"))
	@$(call chosen-runs,$(LIGHT_RUNS)) | $(call run-faults,$(JOBS)); light=$$?; \
		$(call chosen-runs,$(HEAVY_RUNS)) | $(call run-faults,1) && exit $$light

cluster-upgrade: has-ip has-nft has-wirefilter ## Upgrade clusters under load: from the last release with and without partitions, from the first release, and to a simulated next one
	OLDER='$(OLDER)' BIN_DIR='$(BIN_DIR)' TRIALS='$(if $(filter-out file,$(origin TRIALS)),$(TRIALS))' ONLY='$(ONLY)' \
		bash dist/try-upgrade.sh $(TARGET_DIR)

# The test mounts file systems in a private namespace. ext4 needs a loop device, which only root can use.
IS_ROOT = $(filter 0,$(shell id -u))
SOAK_FILE_SYSTEM = $(if $(and $(IS_ROOT),$(wildcard /dev/loop-control)),ext4,tmpfs)

soak: has-unshare $(SOAK_VENV)/installed $(if $(BIN_DIR),,build) ## Test the bounds on memory and disk in scenarios and a 15-minute run, or ONLY=NAME; see docs/reliability.md
	PYTHONPATH=tools unshare --mount $(if $(IS_ROOT),,--map-root-user) $(SOAK_VENV)/bin/python -B -u -m soak \
		--bin-dir $(or $(BIN_DIR),$(BIN)) --work $(TARGET_DIR)/soak --file-system $(SOAK_FILE_SYSTEM) \
		$(if $(filter file,$(origin SEED)),,--seed $(SEED)) $(if $(NO_KILL),--no-kill) $(ONLY)

tree: ## Store this system's headers, libraries and programs in kvd, and compare the copies
	$(CARGO) build --locked --bins --tests
	KVD_TREE=all $(CARGO) test --locked --test cli -- --nocapture tree::
