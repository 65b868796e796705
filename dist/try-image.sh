#!/usr/bin/env bash
# Checks that a `make image` image serves requests, keeps its data in a volume, passes its health check and stops cleanly. Needs podman.
# Usage: try-image.sh IMAGE
set -euo pipefail

# Use a private cgroup hierarchy, because the host may lack the kind that podman needs.
if [ "$(id -u)" = 0 ] && [ "${2:-}" != inside ]; then
    exec unshare --mount bash -c 'umount --recursive --lazy /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec bash "$@"' bash "$0" "$1" inside
fi

fail() {
    echo "error: $*" >&2
    exit 1
}

name=kvd-try-$$
trap 'podman rm --force --time 0 $name >/dev/null 2>&1; podman volume rm --force $name >/dev/null' EXIT
image=$(podman load --quiet --input "$1" | sed -n '1s/.*: //p')

# Authentication is disabled, so publish the port only on the host's loopback address.
start() {
    podman run --detach --name $name --volume $name:/var/lib/kvd --publish 127.0.0.1::7480 \
        --cgroups=disabled --ulimit nofile=1024:1024 --ulimit nproc=1024:1024 \
        "$@" "$image" --set security.insecure_no_auth=true >/dev/null
    for _ in $(seq 100); do
        podman healthcheck run $name >/dev/null 2>&1 && return
    done
    fail "the container did not become healthy: $(podman logs $name 2>&1)"
}

churn() {
    bash dist/churn.sh "$(podman inspect --format '{{.State.Pid}}' $name)" podman exec --interactive $name /bin/kvcli
}

refused=$(podman run --rm --cgroups=disabled --ulimit nofile=1024:1024 --ulimit nproc=1024:1024 "$image" 2>&1) && fail 'the server accepted a public address without requiring tokens'
[[ $refused == *insecure_no_auth* ]] || fail "unexpected error when starting without tokens: $refused"
start
address=$(podman port $name 7480)
curl --silent --show-error --fail -X PUT --data hello "http://$address/v1/keys/greeting" >/dev/null
curl --silent --show-error --fail --header 'Host: any-name' "http://$address/readyz" >/dev/null
[[ $(curl --silent --show-error --fail "http://$address/v1/info") == *'"memory_policy":"reject"'* ]] || fail 'the server has no memory limit'
churn
podman stop --time 20 $name >/dev/null
status=$(podman inspect --format '{{.State.ExitCode}}' $name)
[ "$status" = 0 ] || fail "the container exited with status $status when it was stopped"
podman rm $name >/dev/null

# These options are the Helm chart's security context. podman applies its default seccomp profile.
start --user 65532:65532 --read-only --read-only-tmpfs=false --cap-drop ALL --security-opt no-new-privileges
[ "$(podman exec $name /bin/kvcli get greeting)" = hello ] || fail 'the data was lost after a restart'
churn
echo "$1: the image serves requests, keeps its data and shuts down cleanly ($(stat -c %s "$1") bytes)"
