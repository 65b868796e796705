//! Finds the newest Valkey and Redis that are installed.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, ensure};

const INSTALL_PEERS: &str =
    "Run `make bench-eviction`, which installs the peers, or add their directories to PATH, or pass --without-peers";

/// The executable of a server that kvd is compared with.
pub(super) struct Peer {
    pub(super) name: &'static str,
    pub(super) version: String,
    pub(super) path: PathBuf,
}

/// Finds the newest Valkey and the newest Redis in `PATH`, and in `*/bin` of each of `parents`.
pub(super) fn find(parents: &[PathBuf]) -> anyhow::Result<Vec<Peer>> {
    let mut directories = Vec::new();
    for parent in parents.iter().filter(|parent| parent.exists()) {
        for entry in fs::read_dir(parent).with_context(|| format!("cannot read {}", parent.display()))? {
            directories.push(entry?.path().join("bin"));
        }
    }
    directories.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));

    ["Valkey", "Redis"].into_iter().map(|name| newest(name, &directories)).collect()
}

fn newest(name: &'static str, directories: &[PathBuf]) -> anyhow::Result<Peer> {
    let paths = directories.iter().map(|directory| directory.join(format!("{}-server", name.to_lowercase())));
    let mut candidates = Vec::new();
    for path in paths.filter(|path| path.is_file()) {
        // Valkey also installs itself as redis-server, so the version text decides which product this is.
        let text = version_text(&path)?;
        let version = text.strip_prefix(&format!("{name} server v=")).and_then(|rest| rest.split(' ').next());
        candidates.extend(version.map(|version| Peer { name, version: version.to_owned(), path }));
    }

    let numbers = |peer: &Peer| peer.version.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u32>>();
    candidates.into_iter().max_by_key(numbers).with_context(|| format!("{name} is not installed. {INSTALL_PEERS}"))
}

fn version_text(path: &Path) -> anyhow::Result<String> {
    let mut command = Command::new(path);
    let output = command.arg("--version").output().with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?} failed with {}: {errors}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
