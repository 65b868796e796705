//! Closes the file descriptors that a background server has inherited. An open descriptor would keep the caller's `flock` or
//! pipe alive for as long as the server runs.

use std::fs;
use std::os::fd::RawFd;
use std::path::Path;

use kvd_config::Loaded;
use rustix::process::{Resource, getrlimit};

/// The directories in which a process finds its own descriptors.
const DIRS: [&str; 2] = ["/dev/fd", "/proc/self/fd"];

/// The first descriptor after standard input, output and error.
const FIRST: RawFd = 3;

/// The number of descriptors that are tried if the system cannot list them.
const UNLISTED_MAX: u64 = 1 << 20;

/// Closes every descriptor except the standard streams and those that the configuration names, such as `/dev/fd/3`. The
/// process must not have started a thread, or own any other descriptor.
pub(crate) fn close_inherited(loaded: &Loaded) {
    let values = loaded.layers.settings().filter_map(|(_, setting)| setting.value.as_str());
    let paths = values.map(Path::new).chain(loaded.file.as_deref());
    let named: Vec<RawFd> = paths.filter_map(descriptor_of).collect();

    for descriptor in candidates() {
        if descriptor >= FIRST && !named.contains(&descriptor) {
            // A candidate may not be open, and any other error releases the descriptor too.
            let _ = nix::unistd::close(descriptor);
        }
    }
}

/// Returns the descriptor that a path such as `/dev/fd/3` refers to.
fn descriptor_of(path: &Path) -> Option<RawFd> {
    let number = DIRS.iter().find_map(|dir| path.strip_prefix(dir).ok())?.iter().next()?;
    number.to_str()?.parse().ok()
}

/// Returns a list that includes all open descriptors.
fn candidates() -> Vec<RawFd> {
    if let Some(entries) = DIRS.iter().find_map(|dir| fs::read_dir(dir).ok()) {
        return entries.flatten().filter_map(|entry| descriptor_of(&entry.path())).collect();
    }

    let count = getrlimit(Resource::Nofile).current.unwrap_or(UNLISTED_MAX).min(UNLISTED_MAX);
    (FIRST..count as RawFd).collect()
}
