#!/bin/sh
# Runs Rust tests with cargo-nextest, or with cargo test if nextest is not installed, and ends with one line of totals.
# Usage: test.sh [CARGO_ARGUMENT..] -- [TEST_ARGUMENT..]
set -eu
cargo=${CARGO:-cargo}

if $cargo nextest --version >/dev/null 2>&1; then
    set -- nextest run --locked "$@"
else
    echo "cargo-nextest is not installed, so the tests run more slowly with cargo test"
    set -- test --locked --tests --no-fail-fast "$@"
fi

work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
trap 'exit 130' INT TERM

# A pipeline returns only the status of its last command, so cargo's status goes through a file.
started=$(date +%s)
{
    status=0
    $cargo "$@" 2>&1 || status=$?
    echo "$status" >"$work/status"
} | tee "$work/log"
status=$(cat "$work/status")

# nextest prints one summary, and cargo test prints one for each binary.
awk -v status="$status" -v seconds=$(($(date +%s) - started)) '
    /^ *Summary \[|^test result: / {
        for (field = 2; field <= NF; field++) {
            if ($field ~ /^passed/) passed += $(field - 1)
            if ($field ~ /^failed/) failed += $(field - 1)
            if ($field ~ /^(skipped|ignored|filtered)/) skipped += $(field - 1)
        }
    }
    /!! NOT TESTED HERE/ { impossible++ }
    END {
        printf "\n%s: %d passed, %d failed and %d skipped in %d s", status ? "FAILED" : "ok", passed, failed, skipped, seconds
        if (impossible) printf "; %d checks are not possible on this machine, and say NOT TESTED HERE above", impossible
        printf "\n"
    }
' "$work/log"
exit "$status"
