# The everyday commands, which need only a Rust toolchain and a C compiler. The less common ones are in mk/.

PREFIX ?= /usr/local
DESTDIR ?=

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET_DIR)/release
# The profile of `make run`. `quick` builds sooner; `release` runs faster, and is the profile that `make install` installs.
PROFILE ?= quick
TRIED := $(TARGET_DIR)/$(PROFILE)
DATA := ./data
TOOLS := -p kvd-bench -p kvd-testkit -p kvd-trials -p xtask

# Where shells look for completions.
BASH := share/bash-completion/completions
ZSH := share/zsh/site-functions
FISH := share/fish/vendor_completions.d
SHARED := bin lib/systemd/system lib/sysusers.d share/man/man1 $(BASH) $(ZSH) $(FISH)

.DEFAULT_GOAL := build
.PHONY: build build-quick run stop test test-full test-slow check check-code check-docs fix install clean help help-all

build: ## Build release binaries of kvd and kvcli
	$(CARGO) build --release --locked -p kvd -p kvcli

# Cargo shares nothing between the directories of two profiles. This rule therefore applies the settings of `quick` to `dev`, and
# keeps the intermediate files with those of `make test`, so that the dependencies are compiled once for both. That also needs
# the tests' feature of tokio, which only lets a test pause the clock, and costs little.
QUICK := $(TARGET_DIR)/quick
build-quick:
	@mkdir -p $(QUICK)
	@sed -n '/^inherits/d; /^\[profile.quick\]/,$$p' Cargo.toml | sed 's/^\[profile.quick/[profile.dev/' > $(QUICK)/profile.toml
	CARGO_BUILD_BUILD_DIR=$(TARGET_DIR) $(CARGO) build --config $(QUICK)/profile.toml --target-dir $(QUICK) --locked -p kvd -p kvcli \
		--features tokio/test-util
	@cd $(QUICK) && ln -sf debug/kvd debug/kvcli .

build-%:
	$(CARGO) build --profile $* --locked -p kvd -p kvcli

# A running server is not restarted, because that is the user's decision.
run: build-$(PROFILE) ## Build quickly and start the server in the background, with its data in ./data
	@if status=$$($(TRIED)/kvd status --data-dir $(DATA) 2>/dev/null); then \
		echo "kvd is running already. To restart it with this build: make stop run"; \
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
	@[ $(PROFILE) != quick ] || printf '\n%s\n' 'This build is only partly optimised. For full speed: make stop run PROFILE=release'

stop: ## Stop the server that `make run` started
	@for kvd in ./kvd $(TRIED)/kvd $(BIN)/kvd; do \
		if [ -x $$kvd ]; then exec $$kvd stop --data-dir $(DATA); fi; \
	done; echo "kvd has not been built, so there is nothing to stop"

# $(call run-tests,PACKAGES,ARGUMENTS) builds the binaries first, because tests start those of other crates too. `--tests` gives
# the dependencies the features that the tests need, so that they are compiled only once.
define run-tests
	$(CARGO) build --locked $1 --bins --tests
	@CARGO='$(CARGO)' sh mk/test.sh $1 -- $2
endef

# CI sets this variable to nothing, so that it runs the slowest tests too.
SKIPPED_TESTS = $(if $(KVD_TEST_FULL),,$(shell grep '^[a-z]' .config/full-size-tests.txt))

test: ## Test the product, without its slowest tests and with a tenth of each randomised test
	@echo "On two 2 GHz cores, the tests take $(if $(SKIPPED_TESTS),about 6 minutes,10 minutes or more). Their first build takes about 6 minutes after make run."
	$(call run-tests,,$(addprefix --skip ,$(SKIPPED_TESTS)))

# The large models of kvd-two-phase need an optimised build, so only `make models` runs them. Only `make test-commands` runs
# the tests that compare commands with Redis or Valkey, `make test-switching` those that move data to or from them, and
# `make test-backups` those that need an S3 server.
TESTS_OF_OTHER_TARGETS := in_large_cases against_redis agree_with_valkey redis_replies_match backups::s3 switching::

test-full test-slow: export KVD_TEST_FULL := 1
test-full: test test-slow ## Run all tests at full size

test-slow: ## Run the tests that `make test` never runs: the slow ones, the documentation's and the tools'
	$(call run-tests,,--ignored $(addprefix --skip ,$(TESTS_OF_OTHER_TARGETS)))
	$(CARGO) test --locked --doc
	$(call run-tests,$(TOOLS),)
	$(CARGO) test --locked $(TOOLS) --doc

check: check-code check-docs ## Check formatting, style rules, lints and documentation

check-code:
	@$(CARGO) fmt --version >/dev/null || { echo "make check needs rustfmt: rustup component add rustfmt"; exit 1; }
	@$(CARGO) clippy --version >/dev/null || { echo "make check needs clippy: rustup component add clippy"; exit 1; }
	$(CARGO) fmt --all --check
	$(CARGO) --locked xtask tidy
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

check-docs:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items

fix: ## Fix formatting and lints automatically
	$(CARGO) clippy --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# Existing binaries are not rebuilt, so `sudo make install` works without cargo.
install: ## Install the binaries from `make build`, with manual pages, completions and a systemd unit
	@if [ ! -x $(BIN)/kvd ] || [ ! -x $(BIN)/kvcli ]; then \
		command -v $(CARGO) >/dev/null || { echo "$(BIN) has no binaries: run make build first, without sudo. If you use CARGO_TARGET_DIR, pass it as an argument to make"; exit 1; }; \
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

clean: ## Remove build output, but keep ./data
	$(CARGO) clean
	rm -f kvcli kvd

LIST_TARGETS := awk -F ':.*\#\# ' '/^[A-Za-z-]+:.*\#\# / { printf "  make %-20s %s\n", $$1, $$2 }'

help:
	@$(LIST_TARGETS) Makefile

help-all: ## List all commands, including long tests, benchmarks and releases
	@$(LIST_TARGETS) $(MAKEFILE_LIST)

include mk/programs.mk mk/checks.mk mk/suites.mk mk/verify.mk mk/bench.mk mk/platforms.mk mk/release.mk
