# Builds and tests of release artifacts.

.PHONY: profile dist deb image release test-release test-reproducible test-sources uninstall

# Static binaries run on any Linux. The image is built from their archive. The package has the same files, but its binaries use the
# system's C library, with its name services and its security updates.
TRIPLE := $(shell uname -m)-unknown-linux-gnu
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
DIST := $(TARGET_DIR)/dist
PACKED := $(DIST)/kvd-$(VERSION)-$(shell uname -m)-linux

# Releases use profile-guided optimization. No two training runs count the same, so each release includes its profile, and
# PROFDATA names the profile of a release that is to be rebuilt.
PGO := $(abspath $(TARGET_DIR)/pgo)
PROFDATA ?= $(PGO)/kvd.profdata

# llvm-profdata must match the compiler's LLVM. `rustup component add llvm-tools` installs it in the toolchain.
LLVM_MAJOR := $(shell rustc -vV 2>/dev/null | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
LLVM_TOOLS := $(abspath $(TARGET_DIR)/peers/llvm-$(LLVM_MAJOR))
LLVM_PROFDATA ?= $(firstword $(wildcard $(shell rustc --print sysroot 2>/dev/null)/lib/rustlib/*/bin/llvm-profdata) $(LLVM_TOOLS)/bin/llvm-profdata)

$(LLVM_TOOLS)/bin/llvm-profdata:
	@command -v micromamba >/dev/null || { echo "llvm-profdata is missing: run rustup component add llvm-tools, or set LLVM_PROFDATA to its path"; exit 1; }
	micromamba create --quiet --yes --prefix $(LLVM_TOOLS) --channel conda-forge llvm-tools=$(LLVM_MAJOR)

profile: bench-libraries $(filter $(LLVM_TOOLS)/%,$(LLVM_PROFDATA)) ## Record the profile for `make dist` with an instrumented kvd; installs llvm-profdata
	$(LLVM_PROFDATA) --version >/dev/null
	bash dist/build.sh $(TRIPLE) static -Cprofile-generate=$(PGO)/counts --bin kvd
	rm -rf $(PGO)
	python3 -B bench/commands.py --kvd-only --rounds 1 --bin-dir $(TARGET_DIR)/$(TRIPLE)/release --libraries $(LIBRARIES) --work $(PGO)/data >/dev/null
	python3 -B bench/training.py --bin-dir $(TARGET_DIR)/$(TRIPLE)/release --work $(PGO)/data
	$(LLVM_PROFDATA) merge --output $(PGO)/kvd.profdata $(PGO)/counts

dist: $(if $(filter file,$(origin PROFDATA)),profile) ## Build static binaries, and pack them with everything that `make install` installs
	install -D -m 644 $(PROFDATA) $(PGO)/used.profdata
	bash dist/build.sh $(TRIPLE) static -Cprofile-use=$(PGO)/used.profdata
	rm -rf $(DIST)/kvd[-_]* $(DIST)/SHA256SUMS
	install -D -m 644 $(PGO)/used.profdata $(PACKED).profdata
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) $(MAKE) install BIN=$(TARGET_DIR)/$(TRIPLE)/release PREFIX=/usr/local DESTDIR=$(PACKED).root
	mv $(PACKED).root/usr/local $(PACKED)
	rm -r $(PACKED).root
	install -D -m 644 -t $(PACKED)/share/doc/kvd README.md CHANGELOG.md LICENSE LICENSE-APACHE LICENSE-MIT kvd.example.toml
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs docs/*.md docs/*.png docs/*.svg
	install -D -m 644 -t $(PACKED)/share/kvd/monitoring dist/monitoring/alerts.yml dist/monitoring/dashboard.json
	$(CARGO) --locked xtask parts --target $(TRIPLE) $(PACKED)/share/doc/kvd
	mv $(PACKED)/share/doc/kvd/kvd.cdx.json $(PACKED).cdx.json
# The archive has no directory entries, so unpacking it does not change the permissions of existing directories.
	cd $(DIST) && find $(notdir $(PACKED)) -type f | LC_ALL=C sort > files
	tar --mtime=@$$(git log -1 --format=%ct) --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX \
		--use-compress-program='gzip -n9' -C $(DIST) -cf $(PACKED).tar.gz --files-from=$(DIST)/files
	rm $(DIST)/files
	rm -r $(PACKED)

deb: has-dh dist ## Build a package for Debian and Ubuntu; needs debhelper
	bash dist/build.sh $(TRIPLE) dynamic -Cprofile-use=$(PGO)/used.profdata
	bash dist/deb.sh $(PACKED).tar.gz $(TARGET_DIR)/$(TRIPLE)/release

image: has-podman dist ## Build a container image; needs podman
	bash dist/image.sh $(PACKED).tar.gz

release: has-dh has-podman deb image ## Build the archive, the package and the image, with checksums and a bill of materials
	cd $(DIST) && sha256sum kvd[-_]* > SHA256SUMS && cat SHA256SUMS

test-release: ## Test the built release, including the package under systemd; needs root
	@[ -e $(PACKED).tar.gz ] || { echo "there is no release in $(DIST): run make release first. If you use CARGO_TARGET_DIR, pass it as an argument to make"; exit 1; }
	bash dist/try-archive.sh $(PACKED).tar.gz
	for package in $(wildcard $(DIST)/kvd_*.deb); do bash dist/try-deb.sh $$package || exit; done
	for image in $(wildcard $(DIST)/kvd-*-image.tar); do bash dist/try-image.sh $$image || exit; done

test-reproducible: release ## Rebuild the last commit in another directory and compare the releases; takes half an hour
	bash dist/again.sh $(DIST)/SHA256SUMS $(PACKED).profdata

test-sources: ## Test `cargo install`, the packaged libraries and kvd-client as a git dependency; takes 15 minutes
	bash dist/try-sources.sh

uninstall: ## Remove what `make install` installed
	rm -f $(DESTDIR)$(PREFIX)/bin/kvd $(DESTDIR)$(PREFIX)/bin/kvcli $(DESTDIR)$(PREFIX)/lib/systemd/system/kvd.service
	rm -f $(DESTDIR)$(PREFIX)/lib/sysusers.d/kvd.conf
	rm -f $(DESTDIR)$(PREFIX)/share/man/man1/kvd*.1 $(DESTDIR)$(PREFIX)/share/man/man1/kvcli*.1
	rm -f $(foreach program,kvd kvcli,$(DESTDIR)$(PREFIX)/$(BASH)/$(program) $(DESTDIR)$(PREFIX)/$(ZSH)/_$(program) $(DESTDIR)$(PREFIX)/$(FISH)/$(program).fish)
