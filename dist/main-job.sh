#!/usr/bin/env bash
# Sets, gets and deletes several keys at once, as the README does. The arguments are a kvcli command that reaches a running server.
set -euo pipefail
kvcli=("$@")

# Checks that kvcli prints $1 for the remaining arguments.
expect() {
    local printed
    printed=$("${kvcli[@]}" "${@:2}" 2>&1) || printed+=" (exit status $?)"

    if [ "$printed" != "$1" ]; then
        echo "error: kvcli ${*:2} printed '$printed' instead of '$1'" >&2
        exit 1
    fi
}

expect '' set key1=val,key2=123,key3=xyz
expect $'key1\tval\nkey2\t123\nkey3\txyz' get key1,key2,key3
expect 'deleted 2, missing 0' delete key1,key2
expect 'deleted 1, missing 2' delete key1,key2,key3
