#!/usr/bin/env bash
# Performs rolling upgrades under load. $1 is cargo's target directory.
#
#   release: from the last release to this version, without and with partitions. The members are RTT_MS apart, 10 by default.
#   chain:   from the first version with clusters to this version, and then to a simulated next version, whose members write a
#            new kind of log entry once all of them can read it.
#
# ONLY selects one of the two. These variables name existing builds, which are then not built again: OLDER is the directory of the
# last release's binaries, BIN_DIR is the directory of this version's binaries, and TRIALS is the kvd-trials program.
set -euo pipefail
cd "$(dirname "$0")/.."
# The first commit with clusters is older than the first release that has them.
target=$(realpath -m "$1") first=48aec85 only=${ONLY:-}
[[ $only =~ ^(release|chain|)$ ]] || { echo "error: expected ONLY=release or ONLY=chain, found ONLY=$only" >&2; exit 2; }

upgrade() {
    "${TRIALS:-$target/quick/kvd-trials}" upgrade --log-dir "$target/cluster-logs" "$@"
}

current=${BIN_DIR:-$target/quick}
[[ -n ${BIN_DIR:-} ]] || cargo build --profile quick --locked -p kvd -p kvcli
[[ -n ${TRIALS:-} ]] || cargo build --profile quick --locked -p kvd-trials

if [[ $only != chain ]]; then
    older=${OLDER:-$(bash dist/build-commit.sh "$target")}
    versions=$older,$current
    upgrade --versions "$versions" --rtt-ms "${RTT_MS:-10}"
    upgrade --versions "$versions" --rtt-ms "${RTT_MS:-10}" --partitions 4
fi

if [[ $only != release ]]; then
    oldest=$(bash dist/build-commit.sh "$target" "$first")
    cargo build --profile quick --locked -p kvd -p kvcli --features kvd/next --target-dir "$target/next"
    upgrade --logs 'entry of the next version' --versions "$oldest,$current,$target/next/quick"
fi
