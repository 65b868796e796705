#!/usr/bin/env bash
# Makes targets in a clone of the last commit, so that neither ignored files nor later edits can affect them. The clone records
# the targets that have passed, and a later run for the same commit skips them. A failure is recorded too, so that a flaky test
# cannot pass on a retry.
# Usage: release-check.sh CLONE 'REQUIRED TARGETS' 'SELECTED TARGETS'
set -euo pipefail
cd "$(dirname "$0")/.."

clone=$1
read -ra required <<<"$2"
read -ra selected <<<"$3"
commit=$(git rev-parse --short HEAD)
passed=$clone/target/passed-$commit

fail() {
    echo "error: $*" >&2
    exit 1
}

for target in "${selected[@]}"; do
    [[ " $2 " == *" $target "* ]] || fail "expected ONLY to name some of \"$2\", found $target"
done
changes=$(git status --porcelain)
[[ -z $changes ]] || fail "make release-check tests one commit: commit or stash these changes"$'\n'"$changes"
[[ $EUID == 0 ]] || fail "make release-check tests the package and the chart: run it as root"

if [[ ! -d $passed ]]; then
    rm -rf "$clone"
    git clone --quiet . "$clone"
    mkdir -p "$passed"
fi

[[ ! -e $passed/failure ]] || fail "commit $commit has failed make $(<"$passed/failure"): commit a fix, or delete $clone to start again"

# The clone inherits no options of make, and no variables that replace its programs or narrow its tests.
unset MAKEFLAGS CARGO_TARGET_DIR BIN_DIR OLDER TRIALS PROFILE
unset ONLY ARGS SUITE MODE CASE BEHAVIOUR NO_KILL FAULT PLANT READS PARTITIONS RUNS MEMBERS STORE_MB LINK_MBIT RTT_MS
unset SEED JOBS "${!KVD_@}"
export -n SECONDS
for target in "${selected[@]}"; do
    if [[ -e $passed/$target ]]; then
        echo "== make $target has passed already"
        continue
    fi

    echo "== make $target"
    started=$SECONDS
    if ! make --no-print-directory -C "$clone" "$target"; then
        echo "$target" >"$passed/failure"
        exit 1
    fi
    touch "$passed/$target"
    echo "== make $target has passed in $(((SECONDS - started) / 60)) minutes"
done

remaining=()
for target in "${required[@]}"; do
    [[ -e $passed/$target ]] || remaining+=("$target")
done
if ((${#remaining[@]} > 0)); then
    echo "commit $commit has yet to pass: ${remaining[*]}"
else
    echo "commit $commit has passed, and its release is in $clone/target/dist"
fi
