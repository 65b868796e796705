#!/usr/bin/env bash
# Tests redis-cli, redis-py, curl and openssl against a server with TLS and tokens, as described in docs/SECURITY.md.
# Usage: secure.sh BIN WORK PYTHON. BIN contains kvd and kvcli, WORK is a scratch directory, and PYTHON has redis-py.
set -euo pipefail
bin=$(realpath "$1") work=$2 python=$(realpath -s "$3") sessions=$(dirname "$(realpath "$0")")
rm -rf "$work"
mkdir -p "$work"
cd "$work"
export KVD_CONFIG=$PWD/kvd.toml HOME=$PWD
unset XDG_CONFIG_HOME XDG_STATE_HOME

fail() {
    echo "error: $*" >&2
    exit 1
}

# Runs a command and checks that its output contains $1.
shows() {
    local expected=$1 printed
    shift
    printed=$("$@" 2>&1) || true
    [[ $printed == *"$expected"* ]] || fail "$(printf '%s printed:\n%s\nexpected:\n%s' "$*" "$printed" "$expected")"
}

"$bin/kvd" cert new tls --host localhost 2>cert.txt >/dev/null
# Use the settings that `kvd cert new` printed, to check that they work.
{
    echo 'server.listen = ["127.0.0.1:0", "tls:127.0.0.1:0"]'
    echo 'resp.listen = "tls:127.0.0.1:0"'
    echo "security.tokens = \"$PWD/tokens.toml\""
    echo 'storage.dir = "data"'
    sed -n '/^\[tls\]/,/^key/p' cert.txt
} >kvd.toml
admin=$("$bin/kvd" token create ops --admin 2>/dev/null)
reader=$("$bin/kvd" token create reader --read 2>/dev/null)
ready=$("$bin/kvd" start --log-format json)
trap '"$bin/kvd" stop >/dev/null' EXIT
port() {
    sed "s/.*\"$1\":\[[^]]*\"tls:127.0.0.1:\([0-9]*\)\".*/\1/" <<<"$ready"
}
rest=$(port listen) resp=$(port resp)
url=https://localhost:$rest

cli=(redis-cli -h localhost -p "$resp" --tls --cacert tls/ca.pem)
shows 'NOAUTH Authentication required.' "${cli[@]}" GET a
export REDISCLI_AUTH=$admin
shows OK "${cli[@]}" SET a 1
shows 1 "${cli[@]}" GET a
export REDISCLI_AUTH=$reader
shows "NOPERM" "${cli[@]}" --user reader SET a 2
shows '"a"' "${cli[@]}" --no-raw KEYS '*'
unset REDISCLI_AUTH
"$python" -W ignore "$sessions/redis_py.py" "rediss://ops:$admin@localhost:$resp?ssl_ca_certs=$PWD/tls/ca.pem"

"${cli[@]}" --no-auth-warning -a "$admin" SET a 1 >/dev/null
curl=(curl --silent --show-error --cacert tls/ca.pem)
[ "$("${curl[@]}" -u "reader:$reader" "$url/v1/keys/a")" = 1 ] || fail "curl cannot read a value with basic authentication"
[ "$("${curl[@]}" -H "Authorization: Bearer $reader" "$url/v1/keys/a")" = 1 ] || fail "curl cannot read a value with a bearer token"
shows '"code":"forbidden"' "${curl[@]}" -u "reader:$reader" -X PUT -d 2 "$url/v1/keys/a"
shows '"code":"unauthenticated"' "${curl[@]}" "$url/v1/keys/a"
shows '"code":"tls-required"' curl --silent "http://localhost:$rest/v1/keys/a"
shows 'this port requires TLS' redis-cli -h localhost -p "$resp" GET a

serial() {
    openssl s_client -connect "localhost:$rest" -CAfile tls/ca.pem -verify_return_error "$1" </dev/null 2>/dev/null |
        openssl x509 -noout -serial
}
before=$(serial -tls1_3)
[ "$(serial -tls1_2)" = "$before" ] || fail 'openssl finds no certificate over TLS 1.2'
"$bin/kvd" cert new tls >/dev/null 2>&1
"$bin/kvd" reload >/dev/null
[ "$(serial -tls1_3)" != "$before" ] || fail 'the old certificate is served after kvd reload'

# From here on, clients must present a certificate, which replaces the token.
"$bin/kvd" cert client tls reader >/dev/null 2>&1
printf 'client_ca = "%s/tls/ca.pem"\n' "$PWD" >>kvd.toml
"$bin/kvd" reload >/dev/null
shows '"name":"reader"' "${curl[@]}" --cert tls/reader.pem --key tls/reader.key "$url/v1/whoami"
if "${curl[@]}" -u "reader:$reader" "$url/v1/whoami" >/dev/null 2>&1; then fail 'a client without a certificate was accepted'; fi

for secret in "$admin" "$reader"; do
    if grep -rqF -- "$secret" data/kvd.log tokens.toml; then fail 'a secret is in the log or in tokens.toml'; fi
done
echo 'redis-cli --tls, redis-py over rediss://, curl and openssl all work'
