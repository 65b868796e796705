#!/usr/bin/env bash
# Runs the stages that a release must pass, and records each one that passes on the current commit. A later run resumes with the
# first stage that has no record. The arguments name the only stages to run.
set -euo pipefail
cd "$(dirname "$0")/.."

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
commit=$(git rev-parse --short=12 HEAD)
records=$target/release-check/$commit
clone=$target/release-check/clone

# A stage that takes longer gets a warning, and should be split.
STAGE_MINUTES_MAX=40

# Each line has the name of a stage and its command. Later stages reuse the builds of earlier ones.
STAGES=(
    "ci-checks                  ci checks"
    "ci-tests                   ci tests"
    "ci-suites                  ci suites"
    "ci-readme                  ci readme"
    "ci-extended                ci extended"
    "build                      make build"
    "soak-standalone            make soak ONLY=scenarios-standalone"
    "soak-cluster               make soak ONLY=scenarios-cluster"
    "soak-partitions            make soak ONLY=scenarios-partitions"
    "soak-long                  make soak ONLY=long"
    "real-size                  make test-real-size FULL=1"
    "memory-standalone-read     make test-memory FULL=1 MODE=standalone BEHAVIOUR=read"
    "memory-standalone-no-read  make test-memory FULL=1 MODE=standalone BEHAVIOUR=no-read"
    "memory-standalone-partial  make test-memory FULL=1 MODE=standalone BEHAVIOUR=partial"
    "memory-leader-read         make test-memory FULL=1 MODE=leader BEHAVIOUR=read"
    "memory-leader-no-read      make test-memory FULL=1 MODE=leader BEHAVIOUR=no-read"
    "memory-leader-partial      make test-memory FULL=1 MODE=leader BEHAVIOUR=partial"
    "memory-follower-read       make test-memory FULL=1 MODE=follower BEHAVIOUR=read"
    "memory-follower-no-read    make test-memory FULL=1 MODE=follower BEHAVIOUR=no-read"
    "memory-follower-partial    make test-memory FULL=1 MODE=follower BEHAVIOUR=partial"
    "memory-partitions-read     make test-memory FULL=1 MODE=partitions BEHAVIOUR=read"
    "memory-partitions-no-read  make test-memory FULL=1 MODE=partitions BEHAVIOUR=no-read"
    "memory-partitions-partial  make test-memory FULL=1 MODE=partitions BEHAVIOUR=partial"
    "cluster-faults             make cluster-faults SUMMARY=$target/cluster-faults.json"
    "upgrade-from-release       make cluster-upgrade ONLY=release"
    "compare-kvcli              make compare-kvcli"
    "upgrade-chain              make cluster-upgrade ONLY=chain"
    "crash-power                make crash KVD_CRASH_TESTS=every_crash"
    "crash-files                make crash KVD_CRASH_TESTS=any_workload_left"
    "crash-disk                 make crash KVD_CRASH_TESTS=full_disk::"
    "crash-kills                make crash KVD_CRASH_TESTS=kill_under_load"
    "loom                       make loom"
    "libraries                  make test-libraries"
    "chart                      make test-chart"
    "sources                    make test-sources"
    "portable                   make test-portable"
    "macos                      make check-macos"
    "arm64                      make test-arm64"
    "profile                    make profile"
    "release                    make release PROFDATA=$target/pgo/kvd.profdata"
    "test-release               make test-release"
)

fail() {
    echo "error: $*" >&2
    exit 1
}

# Runs a part of CI in a clone, so that it cannot depend on ignored files or on the builds of other commits.
ci() {
    if [[ ! -d $clone || $(git -C "$clone" rev-parse --short=12 HEAD) != "$commit" ]]; then
        rm -rf "$clone"
        git clone --quiet . "$clone"
    fi

    # An interrupted run can leave the server of `make run`.
    if [[ -d $clone/data ]]; then
        "$clone/target/quick/kvd" stop --data-dir "$clone/data"
        rm -r "$clone/data"
    fi

    # A test that lacks a privilege must fail here, instead of passing with a notice.
    env -u CARGO_TARGET_DIR -u MAKELEVEL KVD_TEST_ALL=1 "$clone/.ci/run" "$1"
}

# Runs the stage $1, whose command follows, and records its duration.
run_stage() {
    local name=$1 started=$SECONDS minutes
    shift
    printf '\n== stage %s: %s\n' "$name" "$*"
    "$@"

    # A record must not claim a result for code that has changed meanwhile.
    [[ $(git rev-parse --short=12 HEAD) == "$commit" ]] || fail "the commit has changed during the stage $name"
    minutes=$(((SECONDS - started + 59) / 60))
    echo "$minutes" >"$records/$name"
}

print_summary() {
    local stage name minutes
    printf '\n== the stages of %s\n' "$commit"
    for stage in "${STAGES[@]}"; do
        name=${stage%% *}
        if [[ ! -e $records/$name ]]; then
            printf '%-26s not passed\n' "$name"
            continue
        fi

        minutes=$(<"$records/$name")
        printf '%-26s passed in %d min' "$name" "$minutes"
        ((minutes <= STAGE_MINUTES_MAX)) || printf '  warning: over %d min' "$STAGE_MINUTES_MAX"
        echo
    done
}

names=("${STAGES[@]%% *}")
for name; do
    [[ " ${names[*]} " == *" $name "* ]] || fail "expected one of these stages, found $name: ${names[*]}"
done
[[ $(id -u) == 0 ]] || fail "the stages chart and test-release need root, so run make release-check as root"

# The tests rewrite their published results, which do not affect any stage.
changes=$(git status --porcelain -- . ':!docs/bench' ':!bench/results')
[[ -z $changes ]] || fail "there are uncommitted changes, which the fresh clone would lack: commit or stash them"

mkdir -p "$records"
find "$target/release-check" -mindepth 1 -maxdepth 1 ! -name "$commit" ! -name clone -exec rm -r {} +
trap print_summary EXIT

# A stage that is named runs again, even if it has passed.
for name; do
    rm -f "$records/$name"
done

for stage in "${STAGES[@]}"; do
    read -ra words <<<"$stage"
    is_selected=$(($# == 0))
    [[ " $* " != *" ${words[0]} "* ]] || is_selected=1

    if ((is_selected)) && [[ ! -e $records/${words[0]} ]]; then
        run_stage "${words[@]}"
    fi
done
