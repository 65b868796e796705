#!/usr/bin/env bash
# Compiles C for macOS on arm64 with zig, which includes that system's headers. ZIG is the path of zig, and MACOS_HEADERS is a
# directory with further headers.
set -euo pipefail

# zig has its own names for targets, so drop the one that the caller passes.
arguments=()
for argument in "$@"; do
    [[ $argument == --target=* ]] || arguments+=("$argument")
done
exec "$ZIG" cc -target aarch64-macos -idirafter "$MACOS_HEADERS" "${arguments[@]}"
