# Benchmarks and size budgets.

.PHONY: bench bench-alloc bench-compare bench-quick bench-aims bench-redis budgets bench-durable bench-eviction bench-cluster bench-partitions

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

bench-compare: build ## Compare the server with redis-server, memcached and fasthttp; installs them and wrk from Debian's packages; takes about 20 minutes, 4 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- compare --bin-dir $(BIN)

bench-quick: has-python3 has-redis-server $(if $(BIN_DIR),,build) ## Measure the three headline results of the README against redis-server; takes a minute and a quiet machine
	python3 -B bench/quick.py --bin-dir $(or $(BIN_DIR),$(BIN))

bench-aims: build ## Measure single requests, writes and batches against their targets; installs the peers; takes 15 minutes and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- aims --bin-dir $(BIN)

# BIN_DIR names prebuilt binaries. OLDER names an older kvd to include in the GET comparison.
bench-redis: has-python3 has-redis-server $(if $(BIN_DIR),,build) ## Compare scripts, bits, messages and GET with redis-server; takes 3 minutes and a quiet machine
	python3 bench/beside_redis.py --bin-dir $(or $(BIN_DIR),$(BIN)) $(if $(OLDER),--older $(OLDER))

budgets: build ## Check the sizes of kvd and kvcli, the number of crates and the start time of kvcli; needs a quiet machine
	$(CARGO) --locked xtask budgets --bin-dir $(BIN)

bench-durable: build ## Compare durability with redis-server; installs it from Debian's packages; takes 9 minutes, 6 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- durable --bin-dir $(BIN)

bench-eviction: ## Compare hit ratios with exact LRU, the optimum and redis-server; installs it from Debian's packages; takes 10 minutes
	$(CARGO) run --release --locked -p kvd-bench -- eviction

bench-cluster: has-ip has-nft has-wirefilter has-etcd has-etcdctl build ## Compare a cluster with one of etcd; takes 15 minutes and a quiet machine
	$(CARGO) run --release --locked -p kvd-trials -- figures --bin-dir $(BIN)

bench-partitions: has-ip has-nft has-wirefilter has-etcd build ## Measure a store with partitions on 1 to 12 nodes, or ONLY=throughput, capacity, move, empty or across; takes 11 minutes, 8 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-trials -- partitions --bin-dir $(BIN) --out docs/bench/partitions.json $(addprefix --only=,$(ONLY))
