# Model checkers, and long tests of crashes, faults and bounds.

.PHONY: models loom shuttle crash asan valgrind trial-builds cluster-faults cluster-faults-all cluster-upgrade soak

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
crash: export KVD_KILL_CYCLES ?= 1000
crash: export KVD_CRASH_THREADS ?= $(shell getconf _NPROCESSORS_ONLN)
crash: KVD_CRASH_TESTS ?= every_crash any_workload_left full_disk:: kill_under_load
crash: ## Run long tests of power failures, damaged files and kills; see docs/internals/testing.md
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd-journal -p kvd-engine --test journal --test engine \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd --test server \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)

# The reports of both tools need file names and line numbers.
asan valgrind: export CARGO_PROFILE_DEV_DEBUG := line-tables-only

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

valgrind: has-valgrind ## Run the engine's tests under valgrind's memcheck; about an hour
	CARGO_PROFILE_DEV_OPT_LEVEL=1 $(CARGO) test --locked --target-dir $(TARGET_DIR)/valgrind -p kvd-engine \
		--config profile.dev.package.kvd-engine.opt-level=0 \
		--config "target.'cfg(all())'.runner = '$(MEMCHECK)'" \
		--test engine -- --skip durable:: --skip expiry:: --skip flooding:: --skip histories::

# The variables of the fault tests. tests/README.md describes them.
SECONDS ?= 60
RUNS ?= 1
JOBS ?= 1
SEED ?= 1
PARTITIONS ?= none 4
READS ?= linearizable $(if $(PLANT),,lease)
RTT_MS ?= $(if $(PLANT),0,10)
SUMMARY ?= bench/results/cluster-faults.json
TRIALS ?= $(if $(PLANT),$(TARGET_DIR)/debug,$(BIN))/kvd-trials
TESTED := $(if $(PLANT),$(TARGET_DIR)/failpoints,$(RELEASE_BIN))

# Builds whatever BIN_DIR and TRIALS do not name. kvd and kvd-trials are built separately, because cargo would unify their
# features. With PLANT, the last build replaces the kvd with injected bugs, which must not stay in the debug directory.
trial-builds: has-ip has-tc has-nft has-vde_switch has-wirefilter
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

# $(call opening-faults,MODE,COUNT) are the faults that most endanger batches in flight, and before them those that endanger
# read leases, or else the one-way faults. With partitions, `Lead` would transfer only the nodes' Raft group, whereas `Sigterm`
# transfers the leader's partitions.
one-way-faults := BlockIncoming BlockIncomingNew BlockIncomingExisting BlockOutgoing BlockOutgoingNew Bridge
opening-faults = $(if $(filter lease,$1),UnequalDelays OldHolder OldLeader CutOneWay PauseMost Leave,$(one-way-faults)) \
	SlowFollower $(if $(filter none,$2),Lead,Sigterm) CutOffLeader
# $(call mode-flags,MODE,COUNT) are the flags for one word of READS and one word of PARTITIONS.
mode-flags = --reads=$1 $(addprefix --partitions=,$(filter-out none,$2)) \
	$(if $(FAULT)$(PLANT),,$(addprefix --begin-with=,$(call opening-faults,$1,$2)))
# $(call partition-counts,MODE) are the partition counts of a read mode. The followers of partitions hold no leases, so `lease`
# runs with partitions only on request.
partition-counts = $(if $(and $(filter lease,$1),$(filter file,$(origin PARTITIONS))),none,$(PARTITIONS))

cluster-faults: trial-builds ## Inject faults into a cluster under load: RUNS=1 of fixed faults and SECONDS=60 of others, for each of PARTITIONS="none 4", and with read leases; see docs/internals/testing.md
	@{ $(foreach mode,$(READS),$(foreach count,$(call partition-counts,$(mode)),\
		$(call fault-runs,$(RUNS),0,$(CLUSTER) $(call mode-flags,$(mode),$(count))))) } \
		| $(call run-faults,$(JOBS))

# The groups of runs in cluster-faults-all. Those of HEAVY_RUNS need the whole machine, so they ignore JOBS.
# Most runs have a delay, so that batches overlap. Some have none, because a fast network provokes other races.
RUNS_plain = $(call fault-runs,8,0,--rtt-ms=10) $(call fault-runs,4,8,--rtt-ms=2) $(call fault-runs,4,12,) \
	$(call fault-runs,4,16,--rtt-ms=10 --members=5)
RUNS_partitions = $(call fault-runs,12,20,--rtt-ms=10 --partitions=4) $(call fault-runs,4,32,--rtt-ms=2 --partitions=4) \
	$(call fault-runs,4,36,--partitions=4)
RUNS_rtt40 = $(call fault-runs,2,40,--rtt-ms=40) $(call fault-runs,1,42,--rtt-ms=40 --partitions=4)
RUNS_rtt150 = $(call fault-runs,2,43,--rtt-ms=150) $(call fault-runs,1,45,--rtt-ms=150 --partitions=4)
RUNS_partitions64 = $(call fault-runs,3,46,--partitions=64)
RUNS_large = $(call fault-runs,2,49,--store-mb=1000 --link-mbit=1000) \
	$(call fault-runs,1,51,--store-mb=1000 --link-mbit=1000 --partitions=4 --members=3)
RUNS_lease = $(call fault-runs,3,52,--rtt-ms=10 $(call mode-flags,lease,none)) \
	$(call fault-runs,1,55,--rtt-ms=10 --members=5 $(call mode-flags,lease,none)) \
	$(call fault-runs,1,56,--rtt-ms=40 --reads=lease) $(call fault-runs,2,57,--reads=lease) \
	$(call fault-runs,1,59,--rtt-ms=10 --partitions=4 --reads=lease)
LIGHT_RUNS := plain partitions lease rtt40 rtt150
HEAVY_RUNS := partitions64 large
chosen-runs = { $(foreach group,$(filter $(or $(ONLY),%),$1),$(RUNS_$(group))) true; }

cluster-faults-all: trial-builds ## Run all 60 fault runs, JOBS=1 at a time, or ONLY=plain, partitions, lease, rtt40, rtt150, partitions64 or large; takes 90 minutes and 16 GiB
	$(if $(filter-out $(LIGHT_RUNS) $(HEAVY_RUNS),$(ONLY)),$(error expected ONLY to name some of "$(LIGHT_RUNS) $(HEAVY_RUNS)", found "$(ONLY)"))
	@$(call chosen-runs,$(LIGHT_RUNS)) | $(call run-faults,$(JOBS)); light=$$?; \
		$(call chosen-runs,$(HEAVY_RUNS)) | $(call run-faults,1) && exit $$light

cluster-upgrade: has-ip has-tc has-nft has-vde_switch has-wirefilter ## Upgrade clusters under load: from the last release with and without partitions and with read leases, and to a simulated next one
	OLDER='$(OLDER)' BIN_DIR='$(BIN_DIR)' TRIALS='$(if $(filter-out file,$(origin TRIALS)),$(TRIALS))' ONLY='$(ONLY)' \
		RTT_MS='$(RTT_MS)' bash dist/try-upgrade.sh $(TARGET_DIR)

# The test mounts file systems in a private namespace. ext4 needs a loop device, which only root can use.
SOAK_FILE_SYSTEM = $(if $(and $(IS_ROOT),$(wildcard /dev/loop-control)),ext4,tmpfs)

soak: has-unshare has-mount has-mkfs.ext4 $(RELEASE_BUILD) ## Test the bounds on memory and disk in scenarios and a 15-minute run, or ONLY=NAME; see docs/internals/testing.md
	unshare --mount $(if $(IS_ROOT),,--map-root-user) $(PYTHON) -u -m soak \
		--bin-dir $(RELEASE_BIN) --work $(TARGET_DIR)/soak --file-system $(SOAK_FILE_SYSTEM) \
		$(if $(filter file,$(origin SEED)),,--seed $(SEED)) $(if $(NO_KILL),--no-kill) $(ONLY)
