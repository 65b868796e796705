#!/usr/bin/env bash
# Checks that a `make deb` package installs, serves requests, keeps its data in an upgrade, and uninstalls. Usage: try-deb.sh PACKAGE
# The test boots a Debian 13 system with its own systemd, which is cached in the package's directory.
set -euo pipefail
[ "$(id -u)" = 0 ] || {
    echo 'error: this test needs root to start a Debian container; run: sudo make test-release' >&2
    exit 1
}

lintian --fail-on error,warning "$1"

debian=$(dirname "$1")/debian-13
if [ ! -d "$debian" ]; then
    rm -rf "$debian.new"
    debootstrap --variant=minbase --include=systemd-sysv,libnss-myhostname trixie "$debian.new"
    mv "$debian.new" "$debian"
fi

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
touch "$work/log"
cp "$1" "$work/kvd.deb"
cp dist/churn.sh dist/main-job.sh "$work"
# Simulate the next release by changing this package's version number.
dpkg-deb --raw-extract "$1" "$work/next"
sed -i 's/^Version: .*/&+next/' "$work/next/DEBIAN/control"
dpkg-deb --root-owner-group --build "$work/next" "$work/next.deb" >/dev/null
cat >"$work/try" <<'INSIDE'
#!/bin/bash
exec >/try/log 2>&1
set -eux
dpkg --install /try/kvd.deb
systemctl is-enabled kvd
pid=$(systemctl show --property MainPID --value kvd)
[ "$(stat -c %U "/proc/$pid")" = kvd ]
bash /try/main-job.sh kvcli
kvcli set greeting=hello

# Deletes and expiry must not abort the server, even under a copy of the unit that hides /proc/sys.
bash /try/churn.sh "$pid" kvcli
mkdir /run/systemd/system/kvd.service.d
printf '[Service]\nProcSubset=pid\n' >/run/systemd/system/kvd.service.d/hidden.conf
systemctl daemon-reload
systemctl restart kvd
pid=$(systemctl show --property MainPID --value kvd)
grep -q subset=pid "/proc/$pid/mountinfo"
bash /try/churn.sh "$pid" kvcli
rm -r /run/systemd/system/kvd.service.d
systemctl daemon-reload

# The programs use the system's name services. Only this NSS module can resolve the name.
echo 'hosts: myhostname' >/etc/nsswitch.conf
kvcli --url http://localhost:7480 ping
ldd /usr/bin/kvd | grep libc.so.6

# Reload the configuration and the tokens.
systemctl reload kvd
# The service must still be able to use its data after root has run a server manually.
systemctl stop kvd
kvd start
kvcli set greeting=hi,more=1
kvd stop
systemctl start kvd
kvcli set greeting=hello

dpkg --install /try/next.deb
[ "$(systemctl show --property MainPID --value kvd)" != "$pid" ]
[ "$(kvcli get greeting)" = hello ]

dpkg --remove kvd
[ "$(systemctl is-active kvd)" = inactive ]
dpkg --install /try/next.deb
[ "$(kvcli get greeting)" = hello ]

dpkg --purge kvd
left=$(find / -xdev -name '*kvd*' -not -path '/try/*')
[ -z "$left" ]
INSIDE
chmod +x "$work/try"

# Use a private cgroup hierarchy, because the host may lack the required kind.
boot='umount --recursive --lazy /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; exec "$@"'
unshare --mount sh -c "$boot" sh systemd-nspawn --quiet --directory="$debian" --volatile=overlay --bind="$work:/try" \
    --private-network --register=no --keep-unit --console=pipe --boot \
    systemd.run=/try/try systemd.run_success_action=exit systemd.run_failure_action=exit </dev/null >"$work/console" 2>&1 || {
    cat "$work/console" "$work/log" >&2
    echo "error: $1 failed the tests in a clean Debian system" >&2
    exit 1
}
echo "$1: the package passed the install, request, upgrade and removal tests"
