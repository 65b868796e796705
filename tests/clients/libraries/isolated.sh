#!/usr/bin/env bash
# Starts a server and runs tests against it: isolated.sh SERVER DIRECTORY PORT COMMAND... SERVER is the path of kvd or of a peer.
# The suites use fixed ports and flush any server that they find, so run.py gives this script a network namespace with only loopback.
# It is also the first process of a PID namespace: it reaps orphaned workers, and all servers and workers exit with it.
set -euo pipefail
[ $$ = 1 ] || { echo "error: this script needs its own namespaces, so start it through run.py" >&2; exit 2; }
server=$1 directory=$2 port=$3
shift 3

if [[ ${server##*/} =~ ^(redis|valkey)-server$ ]]; then
    "$server" --port "$port" --dir "$directory" --save '' --logfile redis.log &
    until redis-cli -p "$port" ping >/dev/null 2>&1; do kill -0 $!; done
else
    KVD_CONFIG=/dev/null "$server" start --data-dir "$directory/data" --listen 127.0.0.1:0 --resp "127.0.0.1:$port"
fi

# RQ kills the process group of a job, even if the job has not left its parent's group yet. A process group reaches beyond the
# namespace, so the tests get their own. Ctrl-C then ends them together with this script.
trap 'exit 130' INT
set -m
"$@" &
set +m

# Test failures go in the report. The exit status shows whether the tests completed and the server survived.
wait $! || [ $? = 1 ]
[ "$(redis-cli -p "$port" ping)" = PONG ]
