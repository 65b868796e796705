#!/usr/bin/env bash
# Checks that the last commit rebuilds to an identical release, in a separate directory with fresh crates.
# Usage: again.sh SHA256SUMS
set -euo pipefail
git diff --quiet HEAD || {
    echo 'error: the working tree has uncommitted changes; commit them before you check the release' >&2
    exit 1
}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
git clone --quiet . "$work/kvd"
env -u CARGO_TARGET_DIR CARGO_HOME="$work/cargo" make --no-print-directory -C "$work/kvd" release
diff "$1" "$work/kvd/target/dist/SHA256SUMS"
echo 'the second build is byte-for-byte identical to the first'
