# Builds and tests of release artifacts.

.PHONY: dist deb image release test-release test-reproducible test-sources ci release-check uninstall

# Static binaries run on any Linux. The image is built from their archive. The package has the same files, but its binaries use the
# system's C library, with its name services and its security updates.
TRIPLE := $(shell uname -m)-unknown-linux-gnu
VERSION := $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
DIST := $(TARGET_DIR)/dist
PACKED := $(DIST)/kvd-$(VERSION)-$(shell uname -m)-linux

# Each subdirectory has the programs of one kind of build.
BUILDS := $(TARGET_DIR)/dist-builds

# Builds static binaries, and packs them with everything that `make install` installs.
dist:
	bash dist/build.sh $(TRIPLE) $(BUILDS)/static kvd
	bash dist/build.sh $(TRIPLE) $(BUILDS)/static kvcli
	rm -rf $(DIST)/kvd[-_]* $(DIST)/SHA256SUMS
	SOURCE_DATE_EPOCH=$$(git log -1 --format=%ct) $(MAKE) install BIN=$(BUILDS)/static PREFIX=/usr/local DESTDIR=$(PACKED).root
	mv $(PACKED).root/usr/local $(PACKED)
	rm -r $(PACKED).root
	install -D -m 644 -t $(PACKED)/share/doc/kvd README.md CHANGELOG.md LICENSE LICENSE-APACHE LICENSE-MIT kvd.example.toml
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs docs/*.md docs/*.png docs/*.svg
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs/internals docs/internals/*.md
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs/bench docs/bench/*.md
	install -D -m 644 -t $(PACKED)/share/doc/kvd/bench/results bench/results/*.md
	install -D -m 644 -t $(PACKED)/share/doc/kvd/docs/reference docs/reference/*.md
	install -D -m 644 -t $(PACKED)/share/kvd/monitoring dist/monitoring/alerts.yml dist/monitoring/dashboard.json
	$(CARGO) --locked xtask parts --target $(TRIPLE) $(PACKED)/share/doc/kvd
	mv $(PACKED)/share/doc/kvd/kvd.cdx.json $(PACKED).cdx.json
# The archive has no directory entries, so unpacking it does not change the permissions of existing directories.
	cd $(DIST) && find $(notdir $(PACKED)) -type f | LC_ALL=C sort > files
	tar --mtime=@$$(git log -1 --format=%ct) --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX \
		--use-compress-program='gzip -n9' -C $(DIST) -cf $(PACKED).tar.gz --files-from=$(DIST)/files
	rm $(DIST)/files
	rm -r $(PACKED)

deb: has-dh dist
	bash dist/build.sh $(TRIPLE) $(BUILDS)/dynamic kvd
	bash dist/build.sh $(TRIPLE) $(BUILDS)/dynamic kvcli
	bash dist/deb.sh $(PACKED).tar.gz $(BUILDS)/dynamic

image: has-podman dist
	bash dist/image.sh $(PACKED).tar.gz

release: has-dh has-podman deb image ## Build the archive, the package and the image, with checksums and a bill of materials; `dist`, `deb` and `image` build one of them
	cd $(DIST) && sha256sum kvd[-_]* > SHA256SUMS && cat SHA256SUMS

test-release: has-debootstrap has-lintian has-systemd-nspawn ## Test the built release, including the package under systemd; needs root
	@[ -e $(PACKED).tar.gz ] || { echo "there is no release in $(DIST): run make release first. If you use CARGO_TARGET_DIR, pass it as an argument to make"; exit 1; }
	bash dist/try-archive.sh $(PACKED).tar.gz
	for package in $(wildcard $(DIST)/kvd_*.deb); do bash dist/try-deb.sh $$package || exit; done
	for image in $(wildcard $(DIST)/kvd-*-image.tar); do bash dist/try-image.sh $$image || exit; done

test-reproducible: release ## Rebuild the last commit in another directory and compare the releases; takes half an hour
	bash dist/again.sh $(DIST)/SHA256SUMS

test-sources: ## Test `cargo install`, the packaged libraries and kvd-client as a git dependency; takes 15 minutes
	bash dist/try-sources.sh

CI_PARTS := checks tests suites readme extended

# With KVD_TEST_ALL, a test that lacks a privilege fails, instead of passing with a notice.
RUN_CI := env -u MAKELEVEL KVD_TEST_ALL=1 .ci/run

ci: ## Run all parts of .ci/run, including the extended checks; `make ci-tests` runs one part
	$(RUN_CI) $(CI_PARTS)

$(CI_PARTS:%=ci-%): ci-%:
	$(RUN_CI) $*

RELEASE_CHECKS := $(CI_PARTS:%=ci-%) budgets cluster-faults cluster-upgrade test-libraries test-chart test-sources release test-release

# Other variables would reach the clone, and could narrow a test that then counts as passed.
OTHER_VARIABLES = $(strip $(foreach name,$(filter-out ONLY CARGO_TARGET_DIR,$(.VARIABLES)),$(if $(filter command,$(origin $(name))),$(name))))

release-check: ## Test the last commit in a clone, and build and test its release, or run ONLY="some targets"; continues where it has stopped; needs root
	$(if $(OTHER_VARIABLES),$(error make release-check accepts only ONLY and CARGO_TARGET_DIR: remove $(OTHER_VARIABLES)))
	@bash dist/release-check.sh $(TARGET_DIR)/release-check '$(RELEASE_CHECKS)' '$(or $(ONLY),$(RELEASE_CHECKS))'

uninstall: ## Remove what `make install` installed
	rm -f $(DESTDIR)$(PREFIX)/bin/kvd $(DESTDIR)$(PREFIX)/bin/kvcli $(DESTDIR)$(PREFIX)/lib/systemd/system/kvd.service
	rm -f $(DESTDIR)$(PREFIX)/lib/sysusers.d/kvd.conf
	rm -f $(DESTDIR)$(PREFIX)/share/man/man1/kvd*.1 $(DESTDIR)$(PREFIX)/share/man/man1/kvcli*.1
	rm -f $(foreach program,kvd kvcli,$(DESTDIR)$(PREFIX)/$(BASH)/$(program) $(DESTDIR)$(PREFIX)/$(ZSH)/_$(program) $(DESTDIR)$(PREFIX)/$(FISH)/$(program).fish)
