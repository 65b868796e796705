# How the other makefiles get kvd's binaries, and the outside programs that tests/harness/programs.py lists.

# $(call program,NAME) installs a program if necessary, and returns its path. Make expands a whole recipe before it runs the
# first line, so a missing program is reported before a long build starts.
program = $(or $(shell cd tests && CARGO_TARGET_DIR=$(abspath $(TARGET_DIR)) python3 -B -m harness.programs $1),\
	$(error this target needs $1, and Python 3.11 or later to install it))

has-%:
	@: $(call program,$*)

PYTHON = $(call program,python) -B

# If the environment has one of these variables, make would otherwise expand it for every recipe, and so install its program.
unexport PYTHON CROSS CROSS_CARGO

# BIN_DIR names prebuilt binaries. Without it, short tests use those of `make test`, and long ones use those of `make build`.
DEBUG_BIN := $(or $(BIN_DIR),$(TARGET_DIR)/debug)
DEBUG_BUILD := $(if $(BIN_DIR),,debug-build)
RELEASE_BIN := $(or $(BIN_DIR),$(BIN))
RELEASE_BUILD := $(if $(BIN_DIR),,build)

.PHONY: debug-build
debug-build:
	$(CARGO) build --locked --bins --tests

IS_ROOT = $(filter 0,$(shell id -u))
