#!/usr/bin/env bash
# Builds a Debian and Ubuntu package from a `make dist` archive and dynamically linked binaries, in the archive's directory.
# Usage: deb.sh ARCHIVE BIN_DIR
set -euo pipefail
umask 022
packages=$(dirname "$1")
work=$packages/deb/kvd
rm -rf "$packages/deb"
mkdir -p "$work"
cp -r dist/debian "$work"
usr=$work/usr
mkdir "$usr"
tar -xzf "$1" -C "$usr" --strip-components=1
install -s -m 755 -t "$usr/bin" "$2/kvd" "$2/kvcli"
# debhelper installs these two files, and generates the scripts that create the user and start the service.
sed 's|/usr/local/bin|/usr/bin|' "$usr/lib/systemd/system/kvd.service" >"$work/debian/kvd.service"
mv "$usr/lib/sysusers.d/kvd.conf" "$work/debian/kvd.sysusers"
mv "$usr/share/zsh/site-functions" "$usr/share/zsh/vendor-completions"
rm "$usr"/share/doc/kvd/LICENSE*

# kvd-1.0.0-rc.1-x86_64-linux.tar.gz gets the version 1.0.0~rc.1, which sorts before 1.0.0.
version=$(basename "$1" | sed -E 's/^kvd-(.*)-[^-]*-linux.tar.gz$/\1/; s/-/~/g')
cat >"$work/debian/changelog" <<CHANGELOG
kvd ($version-1) stable; urgency=medium

  * CHANGELOG.md has the changes.

 -- the kvd authors <kvd@localhost>  $(date --utc -Rr "$usr/share/doc/kvd/README.md")
CHANGELOG
(cd "$work" && dpkg-buildpackage --build=binary --no-sign)
mv "$packages"/deb/*.deb "$packages"
rm -r "$packages/deb"
