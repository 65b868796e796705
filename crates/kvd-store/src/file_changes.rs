//! Notices when certificates, secrets or the list of nodes change on disk.
//!
//! The files are polled, because Kubernetes updates a mounted file by replacing a symbolic link in one of its parent directories.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use kvd_config::Config;
use tokio::time::Interval;

use crate::data_dir::secret_file;
use crate::util::every;

const PERIOD: Duration = Duration::from_secs(1);

/// A file's inode, size and modification time, or `None` if it cannot be read.
type Version = Option<(u64, u64, i64, i64)>;

pub enum Changed {
    /// A certificate, a key or a secret.
    Credentials,
    ConfigurationFile,
}

pub struct FileChanges {
    /// The configuration file, if it is watched, and then the credentials.
    paths: Vec<Option<PathBuf>>,
    /// The versions that are in effect.
    loaded: Vec<Version>,
    /// The versions of the previous poll.
    polled: Vec<Version>,
    ticks: Interval,
}

impl FileChanges {
    /// Starts to watch the files of a configuration. Call this before reading them, so that no change is missed.
    pub fn new(config: &Config) -> FileChanges {
        let paths = vec![
            if config.cluster.nodes.is_empty() { None } else { config.file.clone() },
            config.tls.cert.clone(),
            config.tls.key.clone(),
            config.tls.client_ca.clone(),
            config.admin_token_file.clone(),
            config.durability.map(|_| secret_file(config)),
            config.cluster.extra_secret_file.clone(),
        ];
        let loaded = versions(&paths);
        FileChanges { paths, polled: loaded.clone(), loaded, ticks: every(PERIOD) }
    }

    /// Waits until a file has changed, and then until no file has changed for one period, because a certificate and its key are
    /// written one after the other. The future may be dropped at any time.
    pub async fn next(&mut self) -> Changed {
        loop {
            self.ticks.tick().await;
            let before = std::mem::replace(&mut self.polled, versions(&self.paths));
            if self.polled == before && self.polled != self.loaded {
                let loaded = std::mem::replace(&mut self.loaded, before);
                return if loaded[0] == self.loaded[0] { Changed::Credentials } else { Changed::ConfigurationFile };
            }
        }
    }
}

fn versions(paths: &[Option<PathBuf>]) -> Vec<Version> {
    let version = |path: &Option<PathBuf>| {
        let file = fs::metadata(path.as_ref()?).ok()?;
        Some((file.ino(), file.len(), file.mtime(), file.mtime_nsec()))
    };
    paths.iter().map(version).collect()
}
