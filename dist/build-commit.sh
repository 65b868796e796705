#!/usr/bin/env bash
# Builds kvd and kvcli of an earlier commit, and prints their directory. $1 is cargo's target directory. $2 is a version in
# tests/compat/releases.txt or a commit, and defaults to the last release.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=$(awk -v wanted="${2:-}" '
    BEGIN { commit = wanted }
    !/^#/ && (wanted == "" || wanted == $2) { commit = $1 }
    END { print commit }' tests/compat/releases.txt)
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "error: expected a version in tests/compat/releases.txt or a commit in the git history, found $commit" >&2
    exit 2
fi

target=$(realpath -m "$1")/release-$commit
sources=$(mktemp -d)
trap 'rm -r "$sources"' EXIT

git archive "$commit" | tar -x -C "$sources"
(cd "$sources" && cargo build --profile quick --locked -p kvd -p kvcli --target-dir "$target")
echo "$target/quick"
