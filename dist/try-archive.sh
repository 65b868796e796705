#!/usr/bin/env bash
# Checks that the binaries in a `make dist` archive have no system dependencies. They run in an otherwise empty root directory, and
# resolve one name through /etc/hosts and another through DNS. Needs python3 and iproute2. Usage: try-archive.sh ARCHIVE
set -euo pipefail

# A separate network namespace lets the test's DNS server use port 53.
if [ "${2:-}" != inside ]; then
    exec unshare --map-root-user --net bash "$0" "$1" inside
fi
ip link set lo up
root=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$root"' EXIT
tar -xzf "$1" -C "$root" --strip-components=1 --wildcards '*/bin/*'
mkdir "$root/etc"
echo '127.0.0.1 file.example' >"$root/etc/hosts"
echo 'nameserver 127.0.0.1' >"$root/etc/resolv.conf"

fail() {
    echo "error: $*" >&2
    exit 1
}

for program in kvd kvcli; do
    needed=$(ldd "$root/bin/$program" 2>&1) || true
    [[ $needed == *'statically linked'* || $needed == *'not a dynamic executable'* ]] || fail "$program is not statically linked: $needed"
done

mkfifo "$root/names" "$root/ready"
# Resolves every address query to 127.0.0.1.
python3 - <<'PYTHON' >"$root/names" &
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
print("ready", flush=True)
while True:
    asked, client = server.recvfrom(512)
    end = asked.index(0, 12) + 5
    is_v4 = asked[end - 4 : end - 2] == b"\0\1"
    answer = b"\xc0\x0c\0\1\0\1\0\0\0\x3c\0\4\x7f\0\0\1" if is_v4 else b""
    server.sendto(asked[:2] + b"\x81\x80\0\1\0" + bytes([is_v4]) + b"\0\0\0\0" + asked[12:end] + answer, client)
PYTHON

read -r _ <"$root/names"
names='http.allowed_hosts=file.example, dns.example'
chroot "$root" /bin/kvd serve --in-memory --listen 127.0.0.1:7480 --resp off --set "$names" --log-format json >"$root/ready" 2>"$root/log" &
read -r ready <"$root/ready" || fail "kvd failed to start: $(cat "$root/log")"
for name in file.example dns.example; do
    chroot "$root" /bin/kvcli --url "http://$name:7480" ping || fail "kvcli could not connect to $name"
done
echo "$1: the programs are statically linked and run correctly ($(stat -c %s "$1") bytes)"
