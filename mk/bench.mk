# Benchmarks and size budgets.

.PHONY: bench bench-alloc bench-quick bench-aims bench-redis bench-scaling bench-chart bench-commands bench-libraries check-bench-js bench-listing bench-backups bench-mirror bench-redis-mirror bench-collections budgets bench-eviction bench-cluster bench-partitions

bench: ## Compare the engine with other maps; takes 18 minutes, 17 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- engine

# The allocator is chosen at build time, so each allocator needs its own binary.
ALLOCATORS := mimalloc jemalloc system

bench-alloc: ## Compare allocators, in memory and speed; takes 15 minutes and a quiet machine
	@set -ex; for allocator in $(ALLOCATORS); do \
		$(CARGO) build --release --locked -p kvd-bench --no-default-features --features $$allocator \
			--target-dir $(TARGET_DIR)/bench-$$allocator; \
	done
	$(TARGET_DIR)/bench-mimalloc/release/kvd-bench allocators \
		$(foreach allocator,$(ALLOCATORS),--binary $(TARGET_DIR)/bench-$(allocator)/release/kvd-bench)

# BIN_DIR names prebuilt binaries. PEERS names a directory whose */bin is searched for Valkey and Redis, in addition to PATH.
bin-dir-option = --bin-dir $(or $(BIN_DIR),$(BIN))
peers-option = --peers $(or $(PEERS),$(TARGET_DIR)/peers)
compare-with-peers = python3 bench/peers.py $(bin-dir-option) $(peers-option)
comma := ,

bench-aims: has-python3 $(if $(BIN_DIR),,build) ## Check REST, durable writes and the engine against their targets, and compare latency with Valkey and Redis; takes 8 minutes and a quiet machine
	$(CARGO) build --release --locked -p kvd-bench
	python3 -B bench/aims.py $(bin-dir-option) $(peers-option) --kvd-bench $(BIN)/kvd-bench $(if $(ONLY),--only $(subst $(comma), ,$(ONLY)))

bench-redis: has-python3 $(if $(BIN_DIR),,build) ## Measure the README's comparison with the newest Valkey and Redis; takes 10 minutes and a quiet machine
	$(compare-with-peers) --output docs/bench/redis.json

bench-scaling: has-python3 has-memcached $(if $(BIN_DIR),,build) ## Measure throughput and latency with 1, 2, 4 .. N workers against Valkey, Redis and memcached; takes 5 minutes and a quiet machine
	$(CARGO) build --release --locked -p kvd-bench
	python3 -B bench/scaling.py $(bin-dir-option) $(peers-option) --kvd-bench $(BIN)/kvd-bench

bench-chart: has-python3 ## Draw the README's chart from the results of bench-aims, bench-redis and bench-commands
	python3 -B bench/chart.py

bench-quick: has-python3 $(if $(BIN_DIR),,build) ## Measure only pipelined GET and SET against Valkey and Redis; takes a minute and a quiet machine
	$(compare-with-peers) --rounds 3 --only get-16 set-16

LIBRARIES := $(abspath $(TARGET_DIR)/test-libraries)

bench-libraries: has-python3 ## Install BullMQ for bench-commands, in the version that test-libraries uses
	PYTHONPATH=tests/clients/libraries python3 -B -c 'import install, pathlib; install.node(pathlib.Path("$(LIBRARIES)"))'

# Only a complete run replaces the published raw data.
bench-commands: bench-libraries $(if $(BIN_DIR),,build) ## Compare every data command and five application mixes (or ONLY=hset,mixes) with Valkey and Redis; takes 3 minutes for each of ROUNDS=3, and a quiet machine
	python3 -B bench/commands.py $(bin-dir-option) $(peers-option) --libraries $(LIBRARIES) --work $(TARGET_DIR)/bench-commands \
		$(addprefix --rounds=,$(ROUNDS)) $(if $(ONLY),--only $(subst $(comma), ,$(ONLY)),--output docs/bench/commands.json)

# tsc finds BullMQ's types only for a file that is next to the installed packages.
check-bench-js: bench-libraries console/node_modules/.package-lock.json ## Check the BullMQ mix with eslint and tsc; installs them
	console/node_modules/.bin/eslint --config console/eslint.config.js bench/workloads/bullmq.mjs
	cp bench/workloads/bullmq.mjs $(LIBRARIES)/node/bench_bullmq.mjs
	cd console && node_modules/.bin/tsc --allowJs --checkJs --noEmit --strict --skipLibCheck --target es2023 --module preserve \
		--types node $(LIBRARIES)/node/bench_bullmq.mjs

# The console's tests run all checks of JavaScript.
test-console: check-bench-js

bench-listing: has-python3 $(if $(BIN_DIR),,build) ## Measure listings among 1 and 10 million keys; takes 5 minutes, 8 GiB and a quiet machine
	python3 -B bench/listing.py $(bin-dir-option) $(peers-option)

bench-backups: has-python3 $(if $(BIN_DIR),,build) ## Measure backups and restores of up to 1 GB and 10 million keys; takes 9 minutes and a quiet machine
	python3 -B bench/backups.py $(bin-dir-option)

bench-mirror: has-python3 $(if $(BIN_DIR),,build) ## Measure a mirror's copy and the pause at its cut-over; takes 6 minutes and a quiet machine
	python3 -B bench/mirror.py $(bin-dir-option)

bench-redis-mirror: has-python3 $(if $(BIN_DIR),,build) ## Measure a mirror of Valkey against kvcli import, and its memory, lag and pause; takes 4 minutes, 4 GiB and a quiet machine
	python3 -B bench/redis_mirror.py $(bin-dir-option) $(peers-option)

bench-collections: has-python3 $(if $(BIN_DIR),,build) ## Compare collections and large strings with Valkey and Redis; takes 15 minutes and a quiet machine
	python3 -B bench/data_types.py $(bin-dir-option) $(peers-option)

budgets: build ## Check the sizes of kvd and kvcli, and the start time of kvcli; needs a quiet machine
	$(CARGO) --locked xtask budgets --bin-dir $(BIN)

bench-eviction: ## Compare hit ratios with exact LRU, the optimum, Valkey and Redis; takes about 20 minutes
	$(CARGO) run --release --locked -p kvd-bench -- eviction $(peers-option)

bench-cluster: has-ip has-nft has-wirefilter has-etcd has-etcdctl build ## Compare a cluster with one of etcd; takes 15 minutes and a quiet machine
	$(CARGO) run --release --locked -p kvd-trials -- figures --bin-dir $(BIN)

# The parts of bench-partitions that kvd-trials runs on simulated machines.
scaling-parts = $(filter-out costs,$(or $(ONLY),throughput capacity move empty across))

bench-partitions: has-ip has-nft has-wirefilter has-etcd build ## Compare partitions with one group and Valkey, and measure 1 to 12 nodes; or ONLY=costs, throughput, capacity, move, empty or across; takes 20 minutes, 8 GiB and a quiet machine
	$(if $(filter costs,$(or $(ONLY),costs)),python3 -B bench/partitions.py $(bin-dir-option) $(peers-option) --output docs/bench/partition-costs.json)
	$(if $(scaling-parts),$(CARGO) run --release --locked -p kvd-trials -- partitions --bin-dir $(BIN) --out docs/bench/partitions.json $(addprefix --only=,$(scaling-parts)))
