#!/usr/bin/env bash
# Leaves 50,000 gaps in a server's heap, first by deletes and then by expiry, and checks that the server still takes writes. The
# release tests run this against each sandbox that kvd ships. Usage: churn.sh PID KVCLI [ARGUMENT..]
set -euo pipefail
pid=$1
kvcli=("${@:2}")

# Writes 100,000 values of a page each, alternating between two prefixes. $1 has further JSON fields for the prefix `gone/`.
write() {
    awk -v fields="$1" 'BEGIN {
        while (length(value) < 3900) value = value "v"
        for (i = 0; i < 50000; i++) {
            printf "{\"key\":\"churn/kept/%d\",\"value\":\"%s\"}\n", i, value
            printf "{\"key\":\"churn/gone/%d\",\"value\":\"%s\"%s}\n", i, value, fields
        }
    }' | "${kvcli[@]}" import - >/dev/null
}

# Fails if the gaps have become mappings. The allocator returns free pages to the kernel after about a second.
check_mappings() {
    sleep 3
    local mappings
    mappings=$(wc -l <"/proc/$pid/maps")
    if [ "$mappings" -ge 1000 ]; then
        echo "error: the server has $mappings memory mappings after $1" >&2
        exit 1
    fi
}

write ''
"${kvcli[@]}" delete --prefix churn/gone/ --yes >/dev/null
check_mappings deletes

write ",\"expires_at_ms\":$((($(date +%s) + 20) * 1000))"
sleep 20
check_mappings expiry

write ''
deleted=$("${kvcli[@]}" delete --prefix churn/ --yes 2>&1)
if [[ $deleted != *100000* ]]; then
    echo "error: expected 100000 keys after the last write, but kvcli printed: $deleted" >&2
    exit 1
fi
