//! The names of files and directories in a data directory.

use anyhow::Context as _;
use kvd_journal::Disk;
use std::fs;
use std::path::{Path, PathBuf};

use kvd_config::Config;
pub use kvd_config::SECRET_FILE;

/// The directory that holds a node's replicas.
pub const PARTITIONS_DIR: &str = "partitions";

/// The marker of a node whose new cluster does not serve clients yet.
pub(crate) const FORMING_FILE: &str = "cluster.forming";

/// The file that holds the access mode of a read-only standalone server.
pub(crate) const READ_ONLY_FILE: &str = "read-only";

/// The file that holds the function libraries of a standalone server.
pub(crate) const LIBRARIES_FILE: &str = "libraries";

/// The file that holds a standalone server's settings from CONFIG SET.
pub(crate) const OVERRIDES_FILE: &str = "overrides.toml";

/// The marker of a member whose cluster has replicated a token.
pub const TOKENS_REQUIRED_FILE: &str = "cluster.tokens-required";

/// The file that holds the newest timelines of a standalone server.
pub(crate) const TIMELINES_FILE: &str = "timelines";

/// The directory to which a rejoining member moves its old data. Only the data from the most recent rejoin is kept.
pub(crate) const SET_ASIDE: &str = "set-aside";

/// Returns the path of the cluster secret file, which may not exist.
pub fn secret_file(config: &Config) -> PathBuf {
    config.cluster.secret_path(&config.data_dir)
}

/// Returns whether the server is a member of a cluster or is about to become one, without opening its data.
pub fn expects_cluster(config: &Config) -> bool {
    secret_file(config).exists()
}

/// Returns whether a directory contains a journal. An unreadable directory counts as empty.
pub fn has_data(dir: &Path) -> bool {
    let mut files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "journal"))
}

/// Returns whether a directory has the function libraries of a standalone server.
pub(crate) fn has_libraries(dir: &Path) -> bool {
    dir.join(LIBRARIES_FILE).exists()
}

/// Returns whether the data directory has a file whose name ends with `suffix`.
pub(crate) fn has_file(disk: &dyn Disk, suffix: &str) -> anyhow::Result<bool> {
    let names = disk.list().with_context(|| format!("cannot read {}", disk.location()))?;
    Ok(names.iter().any(|name| name.ends_with(suffix)))
}

/// Returns the node's data directory and the partition, if `dir` is the directory of a replica.
pub fn replica_of(dir: &Path) -> Option<(PathBuf, u16)> {
    let is_inside = |dir: &PathBuf| dir.parent().is_some_and(|parent| parent.ends_with(PARTITIONS_DIR));
    let dir = std::path::absolute(dir).ok().filter(is_inside).or_else(|| dir.canonicalize().ok().filter(is_inside))?;
    Some((dir.parent()?.parent()?.to_owned(), dir.file_name()?.to_str()?.parse().ok()?))
}
