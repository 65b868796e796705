#!/usr/bin/env bash
# Performs rolling upgrades under load. $1 is cargo's target directory.
#
#   release: from the last release to this version, without partitions, with them, and with read leases. The members are
#            RTT_MS apart, 10 by default.
#   next:    from this version to a simulated next version, whose members write a new kind of log entry once all can read it.
#
# ONLY selects one of the two. These variables name existing builds, which are then not built again: OLDER is the directory of the
# last release's binaries, BIN_DIR is the directory of this version's binaries, and TRIALS is the kvd-trials program.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$(realpath -m "$1") only=${ONLY:-}
[[ $only =~ ^(release|next|)$ ]] || { echo "error: expected ONLY=release or ONLY=next, found ONLY=$only" >&2; exit 2; }

upgrade() {
    "${TRIALS:-$target/quick/kvd-trials}" upgrade --log-dir "$target/cluster-logs" "$@"
}

current=${BIN_DIR:-$target/quick}
[[ -n ${BIN_DIR:-} ]] || cargo build --profile quick --locked -p kvd -p kvcli
[[ -n ${TRIALS:-} ]] || cargo build --profile quick --locked -p kvd-trials

if [[ $only != next ]]; then
    older=${OLDER:-$(bash dist/build-commit.sh "$target")}
    upgrade --from "$older" --to "$current" --rtt-ms "${RTT_MS:-10}"
    upgrade --from "$older" --to "$current" --rtt-ms "${RTT_MS:-10}" --partitions 4
    upgrade --from "$older" --to "$current" --rtt-ms "${RTT_MS:-10}" --reads lease
fi

if [[ $only != release ]]; then
    cargo build --profile quick --locked -p kvd -p kvcli --features kvd/next --target-dir "$target/next"
    upgrade --logs 'entry of the next version' --from "$current" --to "$target/next/quick"
fi
