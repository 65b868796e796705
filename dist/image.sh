#!/usr/bin/env bash
# Builds a container image from a `make dist` archive, in the archive's directory, for `podman load` or `docker load`. Usage: image.sh ARCHIVE
set -euo pipefail
umask 022
version=$(basename "$1" | sed -E 's/^kvd-(.*)-[^-]*-linux.tar.gz$/\1/')
image=${1%-linux.tar.gz}-image.tar
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$work/etc/kvd" "$work/var/lib/kvd"
tar -xzf "$1" -C "$work" --strip-components=1 --wildcards '*/bin/*' '*/LICENSE*' '*/licences*'
cp dist/image.toml "$work/etc/kvd/kvd.toml"
# Only Docker's image format supports health checks.
podman build --format docker --file dist/Dockerfile --timestamp "$(stat -c %Y "$work/bin/kvd")" --tag "kvd:$version" "$work"
podman save "kvd:$version" >"$work/saved"

# podman records the names of its build containers, which would make the image differ between builds.
python3 - "$work/saved" "$image" "localhost/kvd:$version" <<'PYTHON'
import hashlib, io, json, sys, tarfile
saved, image = tarfile.open(sys.argv[1]), tarfile.open(sys.argv[2], "w")
def add(name, content):
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    image.addfile(entry, io.BytesIO(content))
[manifest] = json.load(saved.extractfile("manifest.json"))
config = json.load(saved.extractfile(manifest["Config"]))
config = {name: config[name] for name in ("architecture", "os", "created", "config", "rootfs")}
config["config"].pop("Hostname", None)
config = json.dumps(config, sort_keys=True).encode()
manifest["Config"] = hashlib.sha256(config).hexdigest() + ".json"
manifest["RepoTags"] = [sys.argv[3], "localhost/kvd:latest"]
add("manifest.json", json.dumps([manifest]).encode())
add(manifest["Config"], config)
for layer in manifest["Layers"]:
    add(layer, saved.extractfile(layer).read())
image.close()
PYTHON
