#!/usr/bin/env bash
# Runs the stages that a release must pass. Each stage that passes gets a record with the commit, the paths that the stage depends
# on, and a digest of their files. A later run skips the stages whose digest is unchanged, also in another clone once the records
# are committed. The arguments name the only stages to run, and these run again even if they have passed.
set -euo pipefail
cd "$(dirname "$0")/.."

RECORDS=bench/results/release-check.tsv

# A stage that takes longer gets a warning, and should be split.
STAGE_MINUTES_MAX=40

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
clone=$target/release-check/clone

# These lists are git pathspecs. An exclusion applies to all paths of a stage.
SOURCES=".cargo .config Cargo.toml Cargo.lock Makefile mk/programs.mk kvd.example.toml console/web crates"
PROGRAMS="$SOURCES :!crates/*/tests/* :!*.md"
RUST_TESTS="$SOURCES tools/kvd-testkit"
# Only CI and the stage `portable` compile the tests of kvd-cluster.
NO_CLUSTER_TESTS=":!crates/kvd-cluster/tests"
HARNESS="tests/harness tests/conftest.py tests/pyproject.toml tests/requirements.txt tests/package-lock.json"
SUITES="$PROGRAMS $HARNESS mk/suites.mk"
FAULTS="$PROGRAMS mk/verify.mk tools/kvd-testkit tools/kvd-trials"
UPGRADES="$FAULTS dist/try-upgrade.sh dist/build-commit.sh tests/compat/releases.txt"
# The stages rewrite the raw data in bench/results, which no test reads and no release contains.
EVERYTHING=". :!bench/results/*.json :!$RECORDS"
ALL_BUT_FIGURES=". :!bench/results :!docs/bench"

names=()
declare -A commands paths

# Defines the stage $1, which runs the command $2 and depends on the paths $3. Later stages reuse the builds of earlier ones.
stage() {
    names+=("$1")
    commands[$1]=$2
    paths[$1]=$3
}

stage ci-checks "ci checks" "$EVERYTHING"
for part in tests suites readme extended; do
    stage "ci-$part" "ci $part" "$ALL_BUT_FIGURES"
done
stage budgets "make budgets" "$PROGRAMS tools/xtask/src/budgets.rs"

for part in scenarios-standalone scenarios-cluster scenarios-partitions long; do
    stage "soak-${part#scenarios-}" "make soak ONLY=$part" "$PROGRAMS $HARNESS mk/verify.mk tests/soak"
done
stage real-size "make test-real-size FULL=1" "$SUITES tests/real_size tests/memory"
for mode in standalone leader follower partitions; do
    for behaviour in read no-read partial; do
        stage "memory-$mode-$behaviour" "make test-memory FULL=1 MODE=$mode BEHAVIOUR=$behaviour" "$SUITES tests/memory"
    done
done

for group in plain partitions rtt40 rtt150 partitions64 large; do
    stage "faults-$group" "make cluster-faults-all ONLY=$group" "$FAULTS"
done
stage faults-in-flight "make cluster-faults SUMMARY=\$(TARGET_DIR)/cluster-faults.json" "$FAULTS"
stage upgrade-from-release "make cluster-upgrade ONLY=release" "$UPGRADES"
stage upgrade-chain "make cluster-upgrade ONLY=chain" "$UPGRADES"

MODELS="$RUST_TESTS mk/verify.mk :!*.md $NO_CLUSTER_TESTS"
stage crash-power "make crash KVD_CRASH_TESTS=every_crash" "$MODELS"
stage crash-files "make crash KVD_CRASH_TESTS=any_workload_left" "$MODELS"
stage crash-disk "make crash KVD_CRASH_TESTS=full_disk::" "$MODELS"
stage crash-kills "make crash KVD_CRASH_TESTS=kill_under_load" "$MODELS"
stage loom "make loom" "$MODELS"

stage libraries "make test-libraries" "$SUITES tests/clients/libraries"
stage chart "make test-chart" "$SUITES tests/deploy dist/helm dist/Dockerfile dist/image.toml"
stage sources "make test-sources" "$SOURCES dist/try-sources.sh dist/main-job.sh $NO_CLUSTER_TESTS"
stage portable "make test-portable" "$RUST_TESTS mk/platforms.mk mk/test.sh README.md docs :!docs/bench"
stage macos "make check-macos" "$PROGRAMS mk/platforms.mk dist/cc-macos.sh"
stage arm64 "make test-arm64" "$PROGRAMS mk/platforms.mk dist/try-arm64.sh dist/main-job.sh"

stage release "make release" "$EVERYTHING"
# A clone that has only the record of the previous stage must build the release itself.
stage test-release "make release test-release" "$EVERYTHING"

fail() {
    echo "error: $*" >&2
    exit 1
}

# Runs git with the arguments after $1, and with the pathspecs in $1.
git_with_paths() {
    local pathspecs
    read -ra pathspecs <<<"$1"
    git "${@:2}" -- "${pathspecs[@]}"
}

# Prints a digest of the command and the files of the stage $1. Unlike a commit's ID, the digest survives a rebase.
digest() {
    { echo "${commands[$1]}" && git_with_paths "${paths[$1]}" ls-files --stage; } | sha256sum | cut -c 1-16
}

uncommitted_changes() {
    git_with_paths "${paths[$1]}" status --porcelain
}

# Prints the record of the stage $1, if it has one.
record_of() {
    awk -F '\t' -v name="$1" '$1 == name' "$RECORDS"
}

remove_record() {
    sed -i "/^$1\t/d" "$RECORDS"
}

has_passed() {
    [[ $(record_of "$1" | cut -f 4) == "$(digest "$1")" && -z $(uncommitted_changes "$1") ]]
}

# Runs a part of CI in a clone, so that it cannot depend on ignored files or on the builds of other code.
ci() {
    # An interrupted run can leave the server of `make run`.
    if [[ -d $clone/data ]]; then
        "$clone/target/quick/kvd" stop --data-dir "$clone/data"
        rm -r "$clone/data"
    fi

    if [[ -d $clone ]] && git_with_paths "$ALL_BUT_FIGURES" diff --quiet "$(git -C "$clone" rev-parse HEAD)" HEAD; then
        git -C "$clone" fetch --quiet origin HEAD
        git -C "$clone" reset --quiet --hard FETCH_HEAD
    else
        rm -rf "$clone"
        git clone --quiet . "$clone"
    fi

    # A test that lacks a privilege must fail here, instead of passing with a notice.
    env -u CARGO_TARGET_DIR -u MAKELEVEL KVD_TEST_ALL=1 "$clone/.ci/run" "$1"
}

run_stage() {
    local name=$1 started=$SECONDS commit digest_before words
    commit=$(git rev-parse --short=12 HEAD)
    digest_before=$(digest "$name")
    read -ra words <<<"${commands[$name]}"

    # A stage that fails must not keep the record of an earlier success.
    remove_record "$name"
    printf '\n== stage %s: %s\n' "$name" "${commands[$name]}"
    "${words[@]}"

    # A record must not claim a result for files that have changed meanwhile.
    if [[ $(digest "$name") != "$digest_before" || -n $(uncommitted_changes "$name") ]]; then
        fail "the files of the stage $name have changed while it ran: commit them, and run make release-check again"
    fi

    local minutes=$(((SECONDS - started + 59) / 60))
    printf '%s\t%s\t%s\t%s\t%s\n' "$name" "$commit" "$minutes" "$digest_before" "${paths[$name]}" >>"$RECORDS"
}

print_summary() {
    local name commit minutes
    printf '\n== the stages in %s\n' "$RECORDS"
    for name in "${names[@]}"; do
        printf '%-26s ' "$name"
        IFS=$'\t' read -r _ commit minutes _ <<<"$(record_of "$name")"

        if [[ -z $commit ]]; then
            echo "not passed"
        elif ! has_passed "$name"; then
            echo "not passed: its files have changed since $commit"
        elif ((minutes > STAGE_MINUTES_MAX)); then
            echo "passed on $commit in $minutes min  warning: over $STAGE_MINUTES_MAX min"
        else
            echo "passed on $commit in $minutes min"
        fi
    done
}

[[ -e $RECORDS ]] || printf 'stage\tcommit\tminutes\tdigest\tpaths\n' >"$RECORDS"

for name; do
    [[ " ${names[*]} " == *" $name "* ]] || fail "expected one of these stages, found $name: ${names[*]}"
done

selected=()
for name in "${names[@]}"; do
    if [[ " $* " == *" $name "* ]] || { (($# == 0)) && ! has_passed "$name"; }; then
        selected+=("$name")
    fi
done

# These faults are reported before the first stage, instead of hours later.
for name in "${selected[@]}"; do
    changes=$(uncommitted_changes "$name")
    [[ -z $changes ]] || fail "the stage $name depends on uncommitted changes, so commit or stash them:"$'\n'"$changes"
    [[ $name != @(chart|test-release) || $(id -u) == 0 ]] || fail "the stage $name needs root, so run make release-check as root"
done

trap print_summary EXIT
for name in "${selected[@]}"; do
    run_stage "$name"
done
