#!/usr/bin/env bash
# Starts a server and runs tests against it: isolated.sh SERVER DIRECTORY PORT COMMAND... SERVER is redis-server or the path of kvd.
# The suites use fixed ports and flush any server that they find, so they run in a network namespace with only loopback.
# They also run in a PID namespace, so that all servers and workers exit with this script.
set -euo pipefail
[ $$ = 1 ] || exec unshare --map-root-user --net --pid --kill-child --mount-proc bash "$0" "$@"
server=$1 directory=$2 port=$3
shift 3
ip link set lo up

if [ "$server" = redis-server ]; then
    redis-server --port "$port" --dir "$directory" --save '' --logfile redis.log &
    until redis-cli -p "$port" ping >/dev/null 2>&1; do kill -0 $!; done
else
    KVD_CONFIG=/dev/null "$server" start --data-dir "$directory/data" --listen 127.0.0.1:0 --resp "127.0.0.1:$port"
fi

# Test failures go in the report. The exit status shows whether the tests completed and the server survived.
"$@" || [ $? = 1 ]
[ "$(redis-cli -p "$port" ping)" = PONG ]
