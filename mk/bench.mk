# Benchmarks and size budgets. A benchmark's rule has its description after `#:`, which only `make bench-list` shows.

.PHONY: bench budgets bench-list bench-commands bench-collections bench-shapes bench-scaling bench-listing bench-aims \
	bench-instructions bench-eviction bench-backups bench-mirror bench-failover bench-cluster bench-partitions bench-isolation \
	bench-unpipelined bench-defaults bench-kvcli bench-chart kvd-bench

bench: ## Compare the engine with other maps; takes a minute, 1 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- engine $(ARGS)

budgets: build ## Check the sizes of kvd and kvcli, and the start time of kvcli; needs a quiet machine
	$(CARGO) --locked xtask budgets --bin-dir $(BIN)

bench-NAME: ## Run one of the other benchmarks; `make bench-list` shows them
bench-%:
	@echo "there is no benchmark named $*; \`make bench-list\` shows the names" >&2; exit 1

bench-list:
	@awk -F ':.*#: ' '/^bench-[a-z-]+:.*#: / { printf "  make %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo 'Timings need a quiet machine. These variables apply where a benchmark has such a choice:'
	@echo '  BIN_DIR=DIR      Measure the kvd and kvcli in DIR, instead of building them'
	@echo '  KVD_BENCH=FILE   Use this load generator, instead of building it'
	@echo '  TRIALS=FILE      Use this kvd-trials, instead of building it'
	@echo '  BASELINE=DIR     Compare with the earlier kvd in DIR'
	@echo '  PEERS=DIR        Add the builds in DIR/*/bin; the newest Valkey and Redis are used'
	@echo '  ONLY=A,B         Select parts'
	@echo '  ROUNDS=N         Set the number of rounds'
	@echo '  ARGS=...         Pass further options; ARGS=--help shows them, and the names of the parts'

bench_comma := ,
bench_parts = $(subst $(bench_comma), ,$(ONLY))
bench_peers = $(addprefix --peers=,$(PEERS))
bench_rounds = $(addprefix --rounds=,$(ROUNDS))
bench_only = $(if $(ONLY),--only $(bench_parts))
bench_generator = $(addprefix --kvd-bench=,$(KVD_BENCH))

# Builds the load generator, unless KVD_BENCH names one.
kvd-bench:
	$(if $(KVD_BENCH),,$(CARGO) build --release --locked -p kvd-bench)

# $(call benchmark,SCRIPT) is the command that runs bench/SCRIPT.py.
benchmark = $(PYTHON) bench/$1.py --bin-dir $(RELEASE_BIN) $(ARGS)
# $(call bench_output,FILE,PARTS) updates the published raw data, but only in a run with the usual options. ONLY may select among PARTS.
bench_output = $(if $(filter-out $2,$(bench_parts))$(ROUNDS)$(ARGS),,--output bench/results/$1)

bench-commands: has-test-packages kvd-bench $(RELEASE_BUILD) #: Compare every data command, the steps at thresholds and five application mixes (or ONLY=hset,steps,mixes) with Valkey and Redis; takes 7 minutes for each of ROUNDS=3
	$(call benchmark,commands) $(bench_generator) $(bench_peers) $(bench_rounds) $(bench_only) \
		$(call bench_output,commands.json,commands steps mixes)

# The published table needs a baseline.
bench-unpipelined: kvd-bench $(RELEASE_BUILD) #: Check unpipelined requests (or ONLY=central) against their targets, beside Valkey, Redis, fasthttp, a floor and BASELINE; takes 2 minutes for each of ROUNDS=5
	$(call benchmark,unpipelined) $(bench_generator) $(bench_peers) $(bench_rounds) $(bench_only) \
		$(if $(BASELINE),--baseline=$(BASELINE) $(call bench_output,unpipelined.json))

bench-defaults: $(RELEASE_BUILD) #: Compare the default settings with Valkey's under a plain valkey-benchmark, on shared cores; takes 2 minutes
	$(call benchmark,defaults) $(bench_peers) $(bench_rounds) $(call bench_output,defaults.json)

bench-kvcli: $(RELEASE_BUILD) #: Time kvcli's get, set, import and export beside valkey-cli and BASELINE; takes 2 minutes
	$(call benchmark,command_line) $(bench_peers) $(bench_rounds) $(addprefix --baseline=,$(BASELINE))

bench-collections: $(RELEASE_BUILD) #: Compare the CPU time and memory of collections with up to 5 million members with Valkey and Redis; takes 15 minutes
	$(call benchmark,data_types) $(bench_peers) $(bench_rounds) $(bench_only)

bench-shapes: $(RELEASE_BUILD) #: Compare the memory of small collections with Valkey (ONLY=typical,sizes); takes 10 minutes
	$(call benchmark,shapes) $(bench_peers) $(bench_only)

bench-scaling: has-memcached kvd-bench $(RELEASE_BUILD) #: Compare 1, 2, 4 .. N workers with Valkey, Redis and memcached; takes 5 minutes
	$(call benchmark,scaling) $(bench_generator) $(bench_peers) $(bench_rounds) $(bench_only)

bench-listing: $(RELEASE_BUILD) #: Measure listings among 1 and 10 million keys; takes 5 minutes and 8 GiB
	$(call benchmark,listing) $(bench_peers) $(bench_rounds)

bench-aims: kvd-bench $(RELEASE_BUILD) #: Compare REST requests, durable writes, memory, snapshots and the engine with their alternatives; takes 15 minutes
	$(call benchmark,aims) $(bench_generator) $(bench_peers) $(bench_rounds) $(bench_only) $(call bench_output,aims.json,%)

bench-instructions: has-valgrind $(RELEASE_BUILD) #: Count the instructions per request, or with a token (ARGS=--tokens); takes several minutes
	$(call benchmark,instructions) $(bench_only)

# `set -f` keeps the shell from expanding the patterns in ONLY.
bench-isolation: $(RELEASE_BUILD) #: Compare the longest GET beside heavy jobs (or ONLY=memory) with Valkey, in all settings or in MODE=standalone,cluster; takes 5 minutes for each of ROUNDS=3
	set -f; $(call benchmark,isolation) $(bench_peers) $(bench_rounds) $(bench_only) $(if $(MODE),--mode $(subst $(bench_comma), ,$(MODE)))

bench-eviction: has-valkey-server has-redis-8.8 #: Compare hit ratios with exact LRU, the optimum, Valkey and Redis; takes 20 minutes
	$(CARGO) run --release --locked -p kvd-bench -- eviction --peers=$(TARGET_DIR)/peers $(bench_peers) $(ARGS)

bench-backups: $(RELEASE_BUILD) #: Measure backups and restores of up to 1 GB and 10 million keys; takes 9 minutes
	$(call benchmark,backups) $(bench_rounds)

bench-mirror: $(RELEASE_BUILD) #: Measure a mirror's copy from kvd and from Valkey, and the pause at its cut-over; takes 8 minutes and 4 GiB
	$(call benchmark,mirror) $(bench_peers) $(bench_rounds)

bench-failover: has-unshare has-ip has-nft $(RELEASE_BUILD) #: Compare lost writes and downtime in a failover with Valkey and Sentinel; takes 90 s for each of ROUNDS=3
	$(call benchmark,failover) $(bench_rounds)

# kvd-trials needs these programs for its simulated machines, and for the comparison with etcd.
bench_trial_programs := has-ip has-nft has-vde_switch has-wirefilter has-etcd

# $(call bench_trial,PART) is the command that runs a part of kvd-trials. TRIALS names a prebuilt program.
bench_trial = $(if $(filter file,$(origin TRIALS)),$(CARGO) run --release --locked -p kvd-trials --,$(TRIALS)) $1 --bin-dir $(RELEASE_BIN)

bench_cluster_names := figures outages pools round-trips leases cpu
bench_cluster_parts = $(or $(bench_parts),$(bench_cluster_names))
# $(call bench_cluster,PART,OPTIONS) runs a part if it is selected. The parts have different options, so ARGS needs ONLY.
bench_cluster = $(if $(filter $1,$(bench_cluster_parts)),$(call bench_trial,$1) $(bench_rounds) $2 $(ARGS))
bench_cluster_baseline = $(addprefix --baseline=,$(BASELINE))
bench_cluster_output = $(if $(ROUNDS)$(ARGS),,--out bench/results/cluster.json)
bench_cluster_valkey = $(if $(filter cpu,$(bench_cluster_parts)),VALKEY_SERVER=$(call program,valkey-server))

bench-cluster: $(bench_trial_programs) has-etcdctl $(RELEASE_BUILD) #: Compare a cluster with etcd (ONLY=figures,outages,round-trips,leases), Valkey (ONLY=cpu) and BASELINE (also ONLY=pools); takes 52 minutes
	$(if $(filter-out $(bench_cluster_names),$(bench_parts)),$(error expected ONLY to name some of "$(bench_cluster_names)", found "$(ONLY)"))
	$(call bench_cluster,figures)
	$(call bench_cluster,outages)
	$(call bench_cluster,pools,$(bench_cluster_baseline))
	$(call bench_cluster,round-trips,$(bench_cluster_baseline) $(bench_cluster_output))
	$(call bench_cluster,leases,$(bench_cluster_output))
	$(bench_cluster_valkey) $(call bench_cluster,cpu,$(bench_cluster_baseline) $(bench_cluster_output))

# kvd-trials runs these parts of bench-partitions. `costs` is all of bench/partitions.py, and any other name is a part of it.
# ARGS is meant for that script, so it selects only `costs` by default.
bench_trial_names := throughput capacity move empty across
bench_trial_parts = $(filter $(bench_trial_names),$(or $(bench_parts),$(if $(ARGS),,$(bench_trial_names))))
bench_cost_parts = $(filter-out $(bench_trial_names),$(or $(bench_parts),costs))
bench_cost_options = $(if $(filter costs,$(bench_cost_parts)),$(if $(ROUNDS)$(ARGS),,--output bench/results/partition-costs.json),--only $(bench_cost_parts))

bench-partitions: $(if $(bench_trial_parts),$(bench_trial_programs)) $(RELEASE_BUILD) #: Compare partitions with one group and Valkey (ONLY=costs), and measure 1 to 12 nodes (ONLY=throughput,capacity,move,empty,across); takes 20 minutes and 8 GiB
	$(if $(bench_cost_parts),$(call benchmark,partitions) $(bench_peers) $(bench_rounds) $(bench_cost_options))
	$(if $(bench_trial_parts),$(call bench_trial,partitions) --out bench/results/partitions.json $(addprefix --only=,$(bench_trial_parts)))

# Its recipe is with the console's tests.
bench-console: #: Check the console's times and CPU use among KEYS=10000000; takes 4 minutes

bench-chart: #: Update the README's chart and tables, and the manual's tables, from the files in bench/results; measures nothing
	$(PYTHON) bench/chart.py
	$(PYTHON) bench/publish.py
