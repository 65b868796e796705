# Checks for the platforms that CI does not run on. docs/reference/platforms.md states what has run where.

.PHONY: test-portable check-macos test-arm64

# The Rust toolchain for other platforms is installed together with zig.
CROSS = $(patsubst %/bin/zig,%,$(call program,zig))
CROSS_CARGO = RUSTC=$(CROSS)/bin/rustc $(CROSS)/bin/cargo

# These tests find a server through /proc, in another data directory or after its pid file was deleted.
LINUX_TESTS := a_server_is_found_also_when_its_files_are_gone address_in_use_error_names_the_other_kvd \
	second_server_is_rejected_even_without_a_pid_file deleted_pid_file_does_not_prevent_another_start \
	invalid_configuration_file_does_not_prevent_stop configured_address_selects_the_server each_of_several_is_found_by_its_address \
	a_tilde_is_the_home_directory_in_each_place_that_names_a_path only_servers_with_the_same_token_file_are_suggested_for_a_reload \
	a_reload_by_the_service_manager_fails_when_the_configuration_is_refused option_without_an_effect_is_reported \
	two_background_servers_run_side_by_side_and_leave_nothing_behind
# These tests make writes fail after a journal segment was allocated without any.
LINUX_TESTS += enospc_in_preallocated_space_rejects_writes_and_blocks_stop failed_write_rejects_writes_until_restart_and_leaves_no_gap \
	every_response_matches_the_document
# These tests need holes in files, or TCP_NOTSENT_LOWAT.
LINUX_TESTS += a_start_after_a_crash_on_a_full_disk_serves_reads_and_deletes_and_recovers released_space_is_freed_and_reads_as_zeros \
	server_starts_if_the_send_buffer_cannot_be_limited unread_response_is_counted_until_it_is_sent watch_buffers_are_bounded_and_counted
# These tests need io_submit.
LINUX_TESTS += submission_queue
# These tests need the allocator's hooks for a Linux kernel that does not overcommit memory.
LINUX_TESTS += server_survives_deletes_and_expiry_if_the_kernel_does_not_overcommit \
	server_survives_deletes_and_expiry_if_the_overcommit_setting_is_hidden

# The tests get their own directory, because they start the binaries that are next to them.
test-portable: export CARGO_TARGET_DIR := $(TARGET_DIR)/portable
test-portable: ## Run `make test` with the fallbacks that replace Linux's system calls on other systems
	$(call run-tests,--features kvd-platform/portable,$(addprefix --skip ,$(LINUX_TESTS)))

# jemalloc includes a header of macOS that zig lacks, but uses nothing from it.
check-macos: ## Type-check kvd and kvcli for macOS on arm64, and compile their C libraries
	install -D -m 644 /dev/null $(CROSS)/macos/sys/syscall.h
	MACOS_HEADERS=$(CROSS)/macos ZIG=$(CROSS)/bin/zig CC_aarch64_apple_darwin=$(abspath dist/cc-macos.sh) AR_aarch64_apple_darwin='$(CROSS)/bin/zig ar' \
		RUSTFLAGS=-Dwarnings $(CROSS_CARGO) check --locked --target aarch64-apple-darwin --target-dir $(TARGET_DIR)/cross -p kvd -p kvcli

ARM64 := aarch64-unknown-linux-gnu

# The option -Zbuild-std is unstable. RUSTC_BOOTSTRAP makes a stable toolchain accept it.
test-arm64: has-aarch64-linux-gnu-gcc has-qemu-aarch64 has-curl ## Build kvd and kvcli for Linux on arm64, and run them under qemu-user
	RUSTC_BOOTSTRAP=1 CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc $(CROSS_CARGO) build -Zbuild-std \
		--locked --profile quick --target $(ARM64) --target-dir $(TARGET_DIR)/cross -p kvd -p kvcli
	bash dist/try-arm64.sh $(TARGET_DIR)/cross/$(ARM64)/quick
