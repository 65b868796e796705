#!/usr/bin/env bash
# Checks that the last commit is usable without a release: with `cargo install` from git, as crate packages, and with kvd-client as a
# git dependency.
set -euo pipefail
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT
url=file://$PWD
export CARGO_TARGET_DIR=$work/target

cargo package --locked -p kvd-tree -p kvd-collections -p kvd-types -p kvd-rest -p kvd-tls -p kvd-client

mkdir -p "$work/program/src"
cat >"$work/program/Cargo.toml" <<TOML
[package]
name = "program"
edition = "2024"

[dependencies]
kvd-client = { git = "$url" }
TOML
cat >"$work/program/src/main.rs" <<'RUST'
use kvd_client::{Client, blocking};

fn main() -> Result<(), kvd_client::Error> {
    let client = blocking::Client::new(Client::new("http://127.0.0.1:7480")?)?;
    client.ping()
}
RUST
cargo check --manifest-path "$work/program/Cargo.toml"

# Follow the README, but use the faster build profile.
cargo install --locked --profile quick --root "$work/installed" --git "$url" kvd kvcli

mkfifo "$work/ready"
"$work/installed/bin/kvd" serve --data-dir "$work/data" --listen 127.0.0.1:0 --resp off >"$work/ready" &
read -r ready <"$work/ready"
bash dist/main-job.sh "$work/installed/bin/kvcli" --url "$(grep -oE 'http://[0-9.:]+' <<<"$ready" | head -n 1)"
echo 'kvd can be installed, packaged and used as a dependency from its repository'
