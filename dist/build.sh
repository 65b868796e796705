#!/usr/bin/env bash
# Builds kvd or kvcli for a release. The binaries contain no local paths or build times, so the same toolchain produces
# identical binaries on any machine. The program in DIRECTORY is replaced only if it has changed. The build is static if the name of
# DIRECTORY is `static`. Usage: build.sh TARGET DIRECTORY kvd|kvcli
set -euo pipefail
cargo=${CARGO:-cargo}

"$cargo" fetch --locked --target "$1"
# Select the getrandom system call explicitly. Otherwise a static binary needs /dev/urandom.
flags=('--cfg=getrandom_backend="linux_getrandom"' "--remap-path-prefix=$PWD=kvd")
if [ "$(basename "$2")" = static ]; then
    flags+=(-Ctarget-feature=+crt-static)
fi
# If the standard library's source is installed, rustc embeds its local path, so remap that too.
flags+=("--remap-path-prefix=$(rustc --print sysroot)/lib/rustlib/src/rust=/rustc/$(rustc -vV | sed -n 's/^commit-hash: //p')")
for crates in $("$cargo" metadata --locked --format-version 1 --filter-platform "$1" | grep -o '[^"]*/registry/src/[^/"]*' | sort -u); do
    flags+=("--remap-path-prefix=$crates=crates")
done
# The flags are separated by a control character, so paths may contain spaces.
CARGO_ENCODED_RUSTFLAGS=$(printf '%s\x1f' "${flags[@]}" | head -c -1)
export CARGO_ENCODED_RUSTFLAGS
# Fix the time that C compilers see, in case a library embeds its build time.
export SOURCE_DATE_EPOCH=0
# The dependencies of kvd get the same features as in `make build`. Those of kvcli do not get the features that only kvd needs.
# Each build has its own directory, because cargo keeps only the results of the latest flags if these remap paths.
"$cargo" build --release --locked --target "$1" --target-dir "$2/$3.build" -p "$3" -p kvcli --bin "$3"
install --compare -m 755 "$2/$3.build/$1/release/$3" "$2"
