#!/usr/bin/env bash
# Checks that the binaries in a `make dist` archive have no system dependencies. They run in an otherwise empty root directory, and
# resolve one name through /etc/hosts and another through DNS. They then run in a Debian 13 system, which is cached in the archive's
# directory, and must ignore its NSS modules. Needs root, python3 and iproute2. Usage: try-archive.sh ARCHIVE
set -euo pipefail

fail() {
    echo "error: $*" >&2
    exit 1
}

debian=$(dirname "$1")/debian-nss
if [ "${2:-}" != inside ]; then
    [ "$(id -u)" = 0 ] || fail 'this test needs root to install a Debian system; run: sudo make test-release'
    if [ ! -d "$debian" ]; then
        rm -rf "$debian.new"
        debootstrap --variant=minbase --include=libnss-myhostname trixie "$debian.new"
        mv "$debian.new" "$debian"
    fi

    # A separate network namespace lets the test's DNS server use port 53.
    exec unshare --map-root-user --net bash "$0" "$1" inside
fi
ip link set lo up
root=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$root"' EXIT
tar -xzf "$1" -C "$root" --strip-components=1 --wildcards '*/bin/*'
mkdir "$root/etc"
echo '127.0.0.1 file.example' >"$root/etc/hosts"
echo 'nameserver 127.0.0.1' >"$root/etc/resolv.conf"

for program in kvd kvcli; do
    needed=$(ldd "$root/bin/$program" 2>&1) || true
    [[ $needed == *'statically linked'* || $needed == *'not a dynamic executable'* ]] || fail "$program is not statically linked: $needed"
done

# `make budgets` checks the same sizes, but only for dynamically linked programs.
for budget in kvd:34000000 kvcli:18000000; do
    program=${budget%:*}
    bytes=$(stat -c %s "$root/bin/$program")
    [ "$bytes" -lt "${budget#*:}" ] || fail "$program takes $bytes bytes, but its budget is ${budget#*:}"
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
read -r _ <"$root/ready" || fail "kvd failed to start: $(cat "$root/log")"
for name in file.example dns.example; do
    chroot "$root" /bin/kvcli --url "http://$name:7480" ping || fail "kvcli could not connect to $name"
done
bash dist/main-job.sh chroot "$root" /bin/kvcli --url http://127.0.0.1:7480

# A static program crashes if it loads an NSS module that was built for another version of glibc.
install -m 755 -t "$debian/usr/local/bin" "$root/bin/kvd" "$root/bin/kvcli"
echo 'hosts: myhostname files' >"$debian/etc/nsswitch.conf"
echo '127.0.0.1 localhost' >"$debian/etc/hosts"
mkfifo "$root/ready-nss"
chroot "$debian" /usr/local/bin/kvd serve --in-memory --listen localhost:7481 --resp off --log-format json >"$root/ready-nss" 2>"$root/log-nss" &
read -r _ <"$root/ready-nss" || fail "kvd failed to start with an NSS module in nsswitch.conf: $(cat "$root/log-nss")"
chroot "$debian" /usr/local/bin/kvcli --url http://localhost:7481 ping || fail 'kvcli failed with an NSS module in nsswitch.conf'

echo "$1: the programs are statically linked and run correctly ($(stat -c %s "$1") bytes)"
