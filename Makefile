# The commands people type. Rust's toolchain is all that most of them need; `make help` lists them.

PREFIX ?= /usr/local
DESTDIR ?=

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET_DIR)/release
# What `make run` builds: `quick` for a first try, or `release`, which takes longer and is what `make install` installs.
PROFILE ?= quick
TRIED := $(TARGET_DIR)/$(PROFILE)
DATA := ./data

# Where shells look for completions.
BASH := share/bash-completion/completions
ZSH := share/zsh/site-functions
FISH := share/fish/vendor_completions.d
SHARED := bin lib/systemd/system lib/sysusers.d share/man/man1 $(BASH) $(ZSH) $(FISH)

.DEFAULT_GOAL := build
.PHONY: build run stop test test-clients test-libraries test-cluster-clients test-browser models loom shuttle crash asan valgrind tree check fix bench bench-alloc budgets bench-quick bench-aims bench-compare bench-redis bench-cluster bench-partitions cluster-faults cluster-faults-all trial-builds cluster-upgrade bench-durable bench-eviction install dist deb image release test-release test-reproducible test-sources uninstall clean help

build: ## Build kvd and kvcli for use
	$(CARGO) build --release --locked -p kvd -p kvcli

# A server that runs already is left alone: it holds data, and to end it is for the user to say.
run: ## Build quickly, and start the server in the background, its data under ./data
	$(CARGO) build --profile $(PROFILE) --locked -p kvd -p kvcli
	@if status=$$($(TRIED)/kvd status --data-dir $(DATA) 2>/dev/null); then \
		echo "running already, to run this build instead: make stop run"; \
		echo "$$status"; \
	else \
		$(TRIED)/kvd start --data-dir $(DATA); \
	fi
	@ln -sfn $(TRIED)/kvcli kvcli
	@ln -sfn $(TRIED)/kvd kvd
	@echo
	@echo 'Next:'
	@echo '  ./kvcli set key1=val,key2=123,key3=xyz'
	@echo '  ./kvcli get key1,key2,key3'
	@echo '  ./kvcli stats'
	@echo '  make stop'
	@[ $(PROFILE) != quick ] || printf '\n%s\n' 'This build is for a first try. For full speed: make stop run PROFILE=release'

stop: ## Stop the server that `make run` started
	@for kvd in ./kvd $(TRIED)/kvd $(BIN)/kvd; do \
		if [ -x $$kvd ]; then exec $$kvd stop --data-dir $(DATA); fi; \
	done; echo "kvd was never built: nothing to stop"

# Tests start the real binaries, those of other crates too, which no test runner builds by itself. With `--tests` the
# dependencies get the features that tests need, and are built once.
test: ## Run all tests; needs nothing but cargo
	$(CARGO) build --locked --workspace --bins --tests
	@if $(CARGO) nextest --version >/dev/null 2>&1; then \
		set -x; $(CARGO) nextest run --locked --workspace; \
	else \
		echo "cargo-nextest is not installed: running the same tests with cargo test"; \
		set -x; $(CARGO) test --locked --workspace --all-targets; \
	fi
	$(CARGO) test --locked --workspace --doc

# Not part of `make test`, which needs nothing but cargo. It builds the same programs, so after `make test` nothing is left to build.
test-clients: ## Run redis-cli, redis-py, a lock, a limiter, a subscriber, redis-benchmark, curl and openssl against the server; installs what is missing
	$(CARGO) build --locked --workspace --bins --tests
	$(CARGO) --locked xtask test-clients --bin-dir $(TARGET_DIR)/debug

test-libraries: has-python3 ## Compare libraries' tests on kvd and redis-server, all or SUITE=NAME; installs them; takes some 6 minutes
	$(CARGO) build --locked --workspace --bins
	python3 -B crates/kvd/tests/clients/libraries/run.py --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/test-libraries $(SUITE)

test-cluster-clients: has-python3 ## Run clients of Redis Cluster against three nodes with partitions; installs them
	$(CARGO) build --locked --workspace --bins
	python3 -B crates/kvd/tests/clients/libraries/cluster.py --bin-dir $(TARGET_DIR)/debug --work $(TARGET_DIR)/test-libraries

test-browser: ## Have a page of another site try to reach the server, in Chromium, which must be installed
	@command -v chromium >/dev/null || { echo "make test-browser needs chromium: apt-get install chromium"; exit 1; }
	$(CARGO) build --locked -p kvd -p kvcli
	bash crates/kvd/tests/clients/browser.sh $(TARGET_DIR)/debug $(TARGET_DIR)/test-browser

# Each checker has a build of its own, since it brings its own locks and atomics.
models: loom shuttle ## Check the engine under loom and shuttle, and writes across partitions in a model and a long simulation
	KVD_SEEDS=1000 $(CARGO) test --release --locked -p kvd-atomic -- --include-ignored

# Buckets are locked by address, so what is explored, and how long it takes, differs from run to run: not part of the gate.
loom: ## The engine's kernels under loom, in some minutes
	$(CARGO) --locked xtask mistakes loom

shuttle: ## Whole operations of the engine under shuttle, in seconds
	$(CARGO) --locked xtask mistakes shuttle

# Without what takes a compiler minutes: it is the tests' own code that runs here. One number of threads for all, and one
# test after the other, so that each has a line of its own on the progress.
crash: export CARGO_PROFILE_RELEASE_LTO := off
crash: export CARGO_PROFILE_RELEASE_CODEGEN_UNITS := 16
crash: export KVD_CRASH_IMAGES ?= 1000000
crash: export KVD_DAMAGED_FILES ?= 1000000
crash: export KVD_SMALL_DISK_WRITES ?= 1000000
crash: export KVD_KILL_CYCLES ?= 500
crash: export KVD_CRASH_THREADS ?= $(shell getconf _NPROCESSORS_ONLN)
crash: KVD_CRASH_TESTS ?= every_crash any_workload_left full_disk:: a_kill_under_load
crash: ## Power cuts, damaged files and kills, as many as KVD_CRASH_IMAGES, KVD_DAMAGED_FILES, ... say; see docs/reliability.md
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd-journal -p kvd-engine --test journal --test durable \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)
	$(CARGO) test --locked --release --target-dir $(TARGET_DIR)/crash -p kvd --test durability \
		-- --nocapture --test-threads=1 $(KVD_CRASH_TESTS)

# The sanitizer's switch is not stable; the toolchain takes it all the same when told so.
asan: ## Run the engine's tests under AddressSanitizer
	RUSTC_BOOTSTRAP=1 RUSTFLAGS="-Zsanitizer=address" $(CARGO) test --locked --target-dir $(TARGET_DIR)/asan \
		--target $$(rustc -vV | sed -n 's/^host: //p') -p kvd-engine \
		--test clear --test concurrency --test eviction --test expiry --test flooding --test histories --test history --test memory \
		--test model --test pins --test refusal --test rekeying --test sorted --test time_and_views --test transactions --test updates \
		--test watch

# Optimised a little: valgrind runs one thread at a time, and each some twenty times slower. But not the engine, in whose optimised
# code memcheck takes safe comparisons for uses of bytes that were never written.
MEMCHECK := valgrind --quiet --error-exitcode=1 --leak-check=full --show-leak-kinds=definite --errors-for-leak-kinds=definite

valgrind: ## Run the engine's tests under valgrind's memcheck, in an hour or so
	@command -v valgrind >/dev/null || { echo "make valgrind needs valgrind: apt-get install valgrind"; exit 1; }
	CARGO_PROFILE_DEV_OPT_LEVEL=1 $(CARGO) test --locked --target-dir $(TARGET_DIR)/valgrind -p kvd-engine \
		--config profile.dev.package.kvd-engine.opt-level=0 \
		--config "target.'cfg(all())'.runner = '$(MEMCHECK)'" \
		--test clear --test concurrency --test eviction --test history --test memory --test model --test pins --test refusal \
		--test rekeying --test sorted --test time_and_views --test transactions --test updates --test watch

# The variables of the fault tests. docs/reliability.md describes them.
SECONDS ?= 60
RUNS ?= 1
JOBS ?= 1
SEED ?= 1
PARTITIONS ?= none 4
SUMMARY ?= docs/bench/cluster-faults.json
TRIALS ?= $(if $(PLANT),$(TARGET_DIR)/debug,$(BIN))/kvd-trials
TESTED := $(if $(PLANT),$(TARGET_DIR)/planted,$(or $(BIN_DIR),$(BIN)))

# Builds whatever BIN_DIR and TRIALS do not name. kvd and kvd-trials are built separately, because cargo would unify their
# features. With PLANT, the last build replaces the kvd with injected bugs, which must not stay in the debug directory.
trial-builds: has-ip has-tc has-nft has-wirefilter
ifdef PLANT
	$(CARGO) build --locked --workspace --bins --features kvd/planted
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

bench-cluster: has-ip has-nft has-wirefilter has-etcd has-etcdctl build ## Compare a cluster with one of etcd; takes 15 minutes and a quiet machine
	$(CARGO) run --release --locked -p kvd-trials -- figures --bin-dir $(BIN)

bench-partitions: has-ip has-nft has-wirefilter has-etcd build ## Measure a store with partitions on 1 to 12 nodes, or ONLY=throughput, capacity, move, empty or across; takes 11 minutes, 8 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-trials -- partitions --bin-dir $(BIN) --out docs/bench/partitions.json $(addprefix --only=,$(ONLY))

tree: ## Put every header, library and program of this system in and get it back
	$(CARGO) build --locked --workspace --bins
	KVD_TREE=all $(CARGO) test --locked -p kvcli --test tree -- --nocapture

check: ## Check format, lints, style rules and documentation; changes nothing
	@$(CARGO) fmt --version >/dev/null || { echo "make check needs rustfmt: rustup component add rustfmt"; exit 1; }
	@$(CARGO) clippy --version >/dev/null || { echo "make check needs clippy: rustup component add clippy"; exit 1; }
	$(CARGO) fmt --all --check
	$(CARGO) --locked xtask tidy
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items

fix: ## Mend what can be mended by program: format and lints
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

bench: ## Compare the engine with other maps; takes 18 minutes, 17 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- engine

# An allocator is chosen when a program is built, so there is one program for each.
ALLOCATORS := mimalloc jemalloc system

bench-alloc: ## Compare allocators, in memory and speed; takes 15 minutes and a quiet machine
	@set -ex; for allocator in $(ALLOCATORS); do \
		$(CARGO) build --release --locked -p kvd-bench --no-default-features --features $$allocator \
			--target-dir $(TARGET_DIR)/bench-$$allocator; \
	done
	$(TARGET_DIR)/bench-mimalloc/release/kvd-bench allocators \
		$(foreach allocator,$(ALLOCATORS),--binary $(TARGET_DIR)/bench-$(allocator)/release/kvd-bench)

bench-compare: build ## Compare the server with redis-server, memcached and fasthttp; installs them and wrk from Debian's packages; takes some 20 minutes, 4 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- compare --bin-dir $(BIN)

bench-quick: has-python3 has-redis-server $(if $(BIN_DIR),,build) ## The three figures of the README, beside redis-server; takes a minute and a quiet machine
	python3 -B bench/quick.py --bin-dir $(or $(BIN_DIR),$(BIN))

bench-aims: build ## Measure single requests, writes and batches against their aims, as this processor's column; installs the peers; takes 15 minutes and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- aims --bin-dir $(BIN)

# BIN_DIR names binaries that are built already. OLDER names an older kvd, which takes part in GET.
bench-redis: has-python3 has-redis-server $(if $(BIN_DIR),,build) ## Compare scripts, bits, messages and GET with redis-server; takes 3 minutes and a quiet machine
	python3 bench/beside_redis.py --bin-dir $(or $(BIN_DIR),$(BIN)) $(if $(OLDER),--older $(OLDER))

budgets: build ## Check the sizes of kvd and kvcli, and how fast kvcli starts; its time wants a quiet machine
	$(CARGO) --locked xtask budgets --bin-dir $(BIN)

bench-durable: build ## Compare durability with redis-server; installs it from Debian's packages; takes 9 minutes, 6 GiB and a quiet machine
	$(CARGO) run --release --locked -p kvd-bench -- durable --bin-dir $(BIN)

bench-eviction: ## Compare hit ratios with exact LRU, the optimum and redis-server; installs it from Debian's packages; takes 10 minutes
	$(CARGO) run --release --locked -p kvd-bench -- eviction

# What is built is installed as it is: root needs no cargo for it.
install: ## Install the programs that `make build` has built into $(DESTDIR)$(PREFIX), with manual pages, completions, and a unit and a user for systemd
	@if [ ! -x $(BIN)/kvd ] || [ ! -x $(BIN)/kvcli ]; then \
		command -v $(CARGO) >/dev/null || { echo "nothing is in $(BIN): first run make build, without sudo. If CARGO_TARGET_DIR is set, say it behind make"; exit 1; }; \
		$(MAKE) build; \
	fi
	install -d $(SHARED:%=$(DESTDIR)$(PREFIX)/%)
	install -s -m 755 $(BIN)/kvd $(BIN)/kvcli $(DESTDIR)$(PREFIX)/bin
	umask 022; sed 's|/usr/local/bin|$(PREFIX)/bin|' dist/kvd.service > $(DESTDIR)$(PREFIX)/lib/systemd/system/kvd.service
	install -m 644 dist/kvd.sysusers $(DESTDIR)$(PREFIX)/lib/sysusers.d/kvd.conf
	@set -ex; umask 022; for program in kvd kvcli; do \
		$(BIN)/$$program man $(DESTDIR)$(PREFIX)/share/man/man1; \
		$(BIN)/$$program completions bash > $(DESTDIR)$(PREFIX)/$(BASH)/$$program; \
		$(BIN)/$$program completions zsh > $(DESTDIR)$(PREFIX)/$(ZSH)/_$$program; \
		$(BIN)/$$program completions fish > $(DESTDIR)$(PREFIX)/$(FISH)/$$program.fish; \
	done

# Programs that bring the C library along run on any Linux. Everything else of a release is made from their archive.
STATIC := $(shell uname -m)-unknown-linux-gnu
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
DIST := $(TARGET_DIR)/dist
PACKED := $(DIST)/kvd-$(VERSION)-$(shell uname -m)-linux

dist: ## Build static programs, and pack them with all that `make install` installs
	bash dist/build.sh $(STATIC)
	rm -rf $(DIST)/kvd[-_]* $(DIST)/SHA256SUMS
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) $(MAKE) install BIN=$(TARGET_DIR)/$(STATIC)/release PREFIX=/usr/local DESTDIR=$(PACKED).root
	mv $(PACKED).root/usr/local $(PACKED)
	rm -r $(PACKED).root
	install -D -m 644 -t $(PACKED)/share/doc/kvd README.md CHANGELOG.md LICENSE LICENSE-APACHE LICENSE-MIT kvd.example.toml
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs docs/*.md
	$(CARGO) --locked xtask parts --target $(STATIC) $(PACKED)/share/doc/kvd
	mv $(PACKED)/share/doc/kvd/kvd.cdx.json $(PACKED).cdx.json
# Files alone, so that unpacking them changes no directory that is there.
	cd $(DIST) && find $(notdir $(PACKED)) -type f | LC_ALL=C sort > files
	tar --mtime=@$$(git log -1 --format=%ct) --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX \
		--use-compress-program='gzip -n9' -C $(DIST) -cf $(PACKED).tar.gz --files-from=$(DIST)/files
	rm $(DIST)/files
	rm -r $(PACKED)

deb: has-dh dist ## Pack them for Debian and Ubuntu; needs debhelper
	bash dist/deb.sh $(PACKED).tar.gz

image: has-podman dist ## Make an image for containers of them; needs podman
	bash dist/image.sh $(PACKED).tar.gz

release: has-dh has-podman deb image ## Make all of these, with checksums and a bill of materials
	cd $(DIST) && sha256sum kvd[-_]* > SHA256SUMS && cat SHA256SUMS

# Told before the build, which takes minutes.
PACKAGE_OF_dh := debhelper
PACKAGE_OF_ip := iproute2
PACKAGE_OF_tc := iproute2
PACKAGE_OF_nft := nftables
PACKAGE_OF_wirefilter := vde-switch vde-wirefilter
PACKAGE_OF_etcd := etcd-server
PACKAGE_OF_etcdctl := etcd-client
has-%:
	@command -v $* >/dev/null || { echo "$* is missing: apt-get install $(or $(PACKAGE_OF_$*),$*)"; exit 1; }

test-release: ## Try what is there of a release, the package under a systemd of its own; needs root
	@[ -e $(PACKED).tar.gz ] || { echo "there is no release in $(DIST): first run make release. If CARGO_TARGET_DIR is set, say it behind make"; exit 1; }
	bash dist/try-archive.sh $(PACKED).tar.gz
	for package in $(wildcard $(DIST)/kvd_*.deb); do bash dist/try-deb.sh $$package || exit; done
	for image in $(wildcard $(DIST)/kvd-*-image.tar); do bash dist/try-image.sh $$image || exit; done

test-reproducible: release ## Build the last commit once more elsewhere, and compare both releases; takes half an hour
	bash dist/again.sh $(DIST)/SHA256SUMS

test-sources: ## Install the last commit by cargo, package the libraries, and use kvd-client from git; takes a quarter of an hour
	bash dist/try-sources.sh

uninstall: ## Remove what `make install` installed
	rm -f $(DESTDIR)$(PREFIX)/bin/kvd $(DESTDIR)$(PREFIX)/bin/kvcli $(DESTDIR)$(PREFIX)/lib/systemd/system/kvd.service
	rm -f $(DESTDIR)$(PREFIX)/lib/sysusers.d/kvd.conf
	rm -f $(DESTDIR)$(PREFIX)/share/man/man1/kvd*.1 $(DESTDIR)$(PREFIX)/share/man/man1/kvcli*.1
	rm -f $(foreach program,kvd kvcli,$(DESTDIR)$(PREFIX)/$(BASH)/$(program) $(DESTDIR)$(PREFIX)/$(ZSH)/_$(program) $(DESTDIR)$(PREFIX)/$(FISH)/$(program).fish)

clean: ## Remove what was built; ./data stays
	$(CARGO) clean
	rm -f kvcli kvd

help: ## List these commands
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-20s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
