//! The default locations of kvd.toml and the data directory, which depend on the environment and the user ID.

use std::env;
use std::path::{Path, PathBuf};

use super::ConfigError;

/// Returns the default configuration file paths, in search order.
pub fn config_candidates() -> Vec<PathBuf> {
    let user = base_dir("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("kvd/kvd.toml"));
    [Some(PathBuf::from("kvd.toml")), user, Some(PathBuf::from("/etc/kvd/kvd.toml"))].into_iter().flatten().collect()
}

pub(super) fn default_data_dir(in_memory: bool) -> Result<PathBuf, ConfigError> {
    if in_memory { in_memory_dir() } else { default_state_dir() }
}

fn default_state_dir() -> Result<PathBuf, ConfigError> {
    if is_root() {
        return Ok(PathBuf::from("/var/lib/kvd"));
    }
    let state = base_dir("XDG_STATE_HOME", ".local/state").ok_or_else(|| {
        ConfigError::new("no data directory: neither XDG_STATE_HOME nor HOME is set; specify one with --data-dir")
    })?;
    Ok(state.join("kvd"))
}

/// Returns the default directory of an in-memory server. It holds only the pid file and log, which need not survive a
/// reboot.
pub fn in_memory_dir() -> Result<PathBuf, ConfigError> {
    if let Some(dir) = absolute_var("XDG_RUNTIME_DIR") {
        return Ok(dir.join("kvd"));
    }
    if is_root() {
        return Ok(PathBuf::from("/run"));
    }

    // Use a subdirectory of the state directory. Unlike /tmp, it is private to the user, and it keeps the files
    // separate from those of a persistent server.
    Ok(default_state_dir()?.join("in-memory"))
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns an XDG base directory. As the specification requires, relative paths are ignored.
fn base_dir(variable: &str, below_home: &str) -> Option<PathBuf> {
    absolute_var(variable).or_else(|| absolute_var("HOME").map(|home| home.join(below_home)))
}

fn absolute_var(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|path| Path::is_absolute(path))
}
