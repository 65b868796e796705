# Checks of the dependencies and of the GitHub workflow, and the list of checks that a release must pass.

.PHONY: check-dependencies check-workflows release-check

CARGO_DENY := $(abspath $(TARGET_DIR)/peers/cargo-deny-0.19)
ACTIONLINT := $(abspath $(TARGET_DIR)/peers/actionlint-1.7)
# The default database of cargo-deny.
ADVISORY_DATABASE := https://github.com/RustSec/advisory-db

$(CARGO_DENY)/bin/cargo-deny:
	$(call install-from-conda,$(CARGO_DENY),cargo-deny=0.19.0)

$(ACTIONLINT)/bin/actionlint:
	$(call install-from-conda,$(ACTIONLINT),actionlint=1.7.12 shellcheck=0.11.0)

# The advisories are skipped only if their database does not answer. Any later failure fails the check.
check-dependencies: has-git $(CARGO_DENY)/bin/cargo-deny ## Check the licences, sources and security advisories of all crates; installs cargo-deny
	$(CARGO_DENY)/bin/cargo-deny --locked check licenses sources
	@if GIT_TERMINAL_PROMPT=0 timeout 10 git ls-remote $(ADVISORY_DATABASE) HEAD >/dev/null; then \
		set -x; timeout --verbose 120 $(CARGO_DENY)/bin/cargo-deny --locked check advisories; \
	else \
		echo "!! NOT TESTED HERE: security advisories, because $(ADVISORY_DATABASE) is not reachable"; \
	fi

# The shell scripts that pass shellcheck. Add every new script here.
CHECKED_SHELL := dist/cc-macos.sh dist/churn.sh dist/try-arm64.sh

check-workflows: $(ACTIONLINT)/bin/actionlint ## Check the GitHub workflow and the newer shell scripts; installs actionlint and shellcheck
	$(ACTIONLINT)/bin/shellcheck $(CHECKED_SHELL)
	$(ACTIONLINT)/bin/actionlint -shellcheck $(ACTIONLINT)/bin/shellcheck $(wildcard .github/workflows/*.yml)

# CI runs in a clone, so that it cannot depend on ignored files or earlier builds. After a failure, the clone keeps the logs.
FRESH_CLONE := $(TARGET_DIR)/release-check

release-check: has-git has-dh has-podman has-aarch64-linux-gnu-gcc has-qemu-aarch64 ## Run CI in a fresh clone and the long tests, then build and test the release; needs root, and takes hours
	@[ -n "$(IS_ROOT)" ] || { echo "make release-check needs root, for make test-chart and make test-release"; exit 1; }
	@[ -z "$$(git status --porcelain)" ] || { echo "there are uncommitted changes, which the fresh clone would lack: commit or stash them"; exit 1; }
	rm -rf $(FRESH_CLONE)
	git clone --quiet . $(FRESH_CLONE)
	env -u CARGO_TARGET_DIR -u MAKEFLAGS -u MAKELEVEL $(FRESH_CLONE)/.ci/run
	rm -rf $(FRESH_CLONE)
	$(MAKE) soak
	$(MAKE) cluster-faults SUMMARY=$(TARGET_DIR)/cluster-faults.json
	$(MAKE) cluster-upgrade
	$(MAKE) crash
	$(MAKE) loom
	$(MAKE) test-libraries
	$(MAKE) test-chart
	$(MAKE) test-portable check-macos test-arm64
	$(MAKE) release
	$(MAKE) test-release
