#!/usr/bin/env bash
# Runs kvd and kvcli for Linux on arm64 under qemu-user: batches, a transaction, concurrent clients, TLS, and recovery after a kill.
# Usage: try-arm64.sh BIN_DIR
set -euo pipefail

bin=$1
work=$(mktemp -d)
server=''
trap '[ -z "$server" ] || kill -KILL "$server" 2>/dev/null || true; rm -rf "$work"' EXIT

fail() {
    echo "error: $*" >&2
    cat "$work/log" >&2
    exit 1
}

# Checks that the command in the remaining arguments prints $1.
expect() {
    local printed
    printed=$("${@:2}" 2>&1) || fail "${*:2} failed: $printed"
    [ "$printed" = "$1" ] || fail "${*:2} printed '$printed' instead of '$1'"
}

emulator=(qemu-aarch64 -L /usr/aarch64-linux-gnu)

kvcli() {
    "${emulator[@]}" "$bin/kvcli" --url "$url" "$@"
}

# Starts the server with the given flags, and sets `url` to its address.
start() {
    rm -f "$work/ready"
    mkfifo "$work/ready"
    "${emulator[@]}" "$bin/kvd" serve --data-dir "$work/data" --fsync always --resp off "$@" >"$work/ready" 2>"$work/log" &
    server=$!

    local line
    read -r line <"$work/ready" || fail 'kvd failed to start'
    url=$(grep -oE 'https?://[0-9.:]+' <<<"$line" | head -n 1)
}

start --listen 127.0.0.1:0
expect '' kvcli set key1=val,key2=123,key3=xyz
expect $'key1\tval\nkey2\t123\nkey3\txyz' kvcli get key1,key2,key3
expect 'deleted 2, missing 0' kvcli delete key1,key2

transaction='{"checks":[{"key":"key3","value":"xyz"}],"ops":[{"op":"delete","key":"key3"},{"op":"set","key":"key4","value":"xyz"}]}'
response=$(curl --silent --show-error --fail "$url/v1/txn" --header 'Content-Type: application/json' --data "$transaction")
[[ $response == *'"committed":true'* ]] || fail "the transaction did not commit: $response"

# The index grows while the clients write and read.
clients=()
for client in 1 2 3 4; do
    (
        for batch in $(seq 5); do
            expect '' kvcli set "$(seq --format "$client-$batch-%.0f=value" --separator , 2000)"
            expect value kvcli get "$client-$batch-2000"
        done
    ) &
    clients+=($!)
done
for client in "${clients[@]}"; do
    wait "$client"
done

kill -KILL "$server"
wait "$server" 2>/dev/null || true

"${emulator[@]}" "$bin/kvd" cert new "$work/tls" --host 127.0.0.1 >/dev/null 2>&1 || fail 'kvd cert new failed'
start --listen tls:127.0.0.1:0 --set "tls.cert=$work/tls/server.pem" --set "tls.key=$work/tls/server.key"
export SSL_CERT_FILE=$work/tls/ca.pem
expect xyz kvcli get key4
grep -qx 'keys 40001' <<<"$(kvcli stats)" || fail 'keys were lost in the recovery'

kill -TERM "$server"
wait "$server" || fail 'kvd did not shut down cleanly'
server=''
echo "$bin: kvd and kvcli run on arm64"
