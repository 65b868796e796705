#!/usr/bin/env bash
# Counts kvd's user-space instructions per request. The count does not depend on the machine's load. Needs valgrind and curl.
# Usage, from the repository's root: bench/instructions.sh [KVD [tokens]]. With `tokens`, every client sends a token.
set -euo pipefail

kvd=${1:-target/release/kvd}
work=$(mktemp -d)
export KVD_CONFIG=$work/kvd.toml
: >"$KVD_CONFIG"
header=() secret=
if [ "${2:-}" = tokens ]; then
    printf 'security.tokens = "%s/tokens.toml"\nstorage.dir = "%s/data"\n' "$work" "$work" >"$KVD_CONFIG"
    secret=$("$kvd" token create bench --read --write 2>"$work/created")
    header=(--header "Authorization: Bearer $secret")
fi
touch "$work/ready"
trap 'kill $server 2>"$work/log" || true; wait; rm -rf "$work"' EXIT

valgrind --quiet --tool=callgrind --separate-threads=yes --compress-strings=no --callgrind-out-file="$work/out" \
    "$kvd" serve --in-memory --resp 127.0.0.1:0 --workers 1 --listen 127.0.0.1:0 --log-format json >"$work/ready" 2>"$work/log" &
server=$!
until grep -q listen "$work/ready"; do kill -0 $server; done
port() { sed -E "s/.*\"$1\":\[?\"127\.0\.0\.1:([0-9]+)\".*/\1/" "$work/ready"; }
url=http://127.0.0.1:$(port listen)

# Each workload sends 992 or 1000 requests. curl sends them sequentially on one connection.
ask() { curl --silent --fail "${header[@]}" --output "$work/answer" "$@"; }
get() { ask "$url/v1/keys/key:[0000-0999]"; }
get_16() {
    local request=$'GET /v1/keys/key:0000 HTTP/1.1\r\nHost: localhost\r\n'${header[1]:+${header[1]}$'\r\n'}$'\r\n' sixteen=
    for _ in {1..16}; do sixteen+=$request; done
    local bytes
    bytes=$(curl --silent --include "${header[@]}" "$url/v1/keys/key:0000" | wc -c)
    exec 3<>"/dev/tcp/127.0.0.1/${url##*:}"
    for _ in {1..62}; do
        printf %s "$sixteen" >&3
        head --bytes=$((16 * bytes)) <&3 >"$work/answer"
    done
    exec 3>&-
}
connect_resp() {
    exec 3<>"/dev/tcp/127.0.0.1/$(port resp)"
    if [ -n "$secret" ]; then
        printf 'AUTH %s\r\n' "$secret" >&3
        read -r <&3
    fi
}
# Inline commands go through the general parser. Client libraries send arrays, as `get_resp` does.
get_inline() {
    connect_resp
    for _ in {1..1000}; do
        printf 'GET key:0000\r\n' >&3
        read -r <&3
        read -r <&3
    done
    exec 3>&-
}
# Sends the request $2 in pipelines of $1, and checks that each reply is $3.
pipeline_resp() {
    local index expected= replies
    : >"$work/requests"
    for ((index = 0; index < $1; index++)); do
        printf %s "$2" >>"$work/requests"
        expected+=$3
    done
    connect_resp
    for ((index = 0; index < 1000 / $1; index++)); do
        # Bash's printf writes each line separately, but the fast path needs whole requests.
        cat "$work/requests" >&3
        read -r -t 60 -N ${#expected} replies <&3
        [ "$replies" = "$expected" ] || { echo "expected the reply $3, found $replies" >&2; exit 1; }
    done
    exec 3>&-
}
value=$(printf 'v%.0s' {1..64})
get_resp() { pipeline_resp "$1" $'*2\r\n$3\r\nGET\r\n$8\r\nkey:0000\r\n' $'$64\r\n'"$value"$'\r\n'; }
set_resp() { pipeline_resp "$1" $'*3\r\n$3\r\nSET\r\n$8\r\nkey:0000\r\n$64\r\n'"$value"$'\r\n' $'+OK\r\n'; }
# Sends the command $2, $3.. in pipelines of 16, and expects the reply $1 once the command has run once.
repeat_command() {
    local request="*$(($# - 1))"$'\r\n' word
    for word in "${@:2}"; do request+="\$${#word}"$'\r\n'"$word"$'\r\n'; done
    connect_resp
    printf %s "$request" >&3
    read -r <&3
    exec 3>&-
    pipeline_resp 16 "$request" "$1"$'\r\n'
}
put() { ask --request PUT --data "$value" "$url/v1/keys/key:[0000-0999]"; }
mget() { ask --json "{\"keys\":[$(printf '"key:%04d",' {0..98})\"key:0099\"]}" "$url/v1/mget#[1-1000]"; }
mset() {
    local items
    items=$(printf "{\"key\":\"key:%04d\",\"value\":\"$value\"}," {0..99})
    ask --json "{\"items\":[${items%,}]}" "$url/v1/mset#[1-1000]"
}

# The worker is the thread with the highest instruction count, apart from the one that polls the allocator's statistics.
count() {
    callgrind_control --zero $server &>"$work/control"
    "${@:2}"
    callgrind_control --dump $server &>"$work/control"
    grep --files-with-matches ctl_refresh "$work"/out.*-* | xargs rm -f || true
    echo "$1: $(($(sed -n 's/^totals: //p' "$work"/out.*-* | sort -n | tail -1) / 1000))"
    rm "$work"/out.*-*
}

put
count "GET" get
count "GET, 16 in one write" get_16
count "GET, Redis protocol" get_inline
count "PUT" put
count "mget of 100 keys" mget
count "mset of 100 keys" mset
count "RESP GET" get_resp 1
count "RESP GET, 16 in one write" get_resp 16
count "RESP SET" set_resp 1
count "RESP SET, 16 in one write" set_resp 16
count "HSET, 16 in one write" repeat_command :0 HSET hash field "$value"
count "SETBIT, 16 in one write" repeat_command :1 SETBIT bits 100 1
count "EVAL, 16 in one write" repeat_command +OK EVAL "return redis.call('SET', KEYS[1], ARGV[1])" 1 key:0000 "$value"
