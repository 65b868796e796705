//! Works around the length limit of Unix socket addresses. A longer path is accessed through an alias of its directory.

use std::io;
use std::path::{Path, PathBuf};

use kvd_platform::{DirectoryAlias, SOCKET_PATH_BYTES_MAX};

/// A path that fits in a socket address. It is valid until this value is dropped.
pub struct SocketPath {
    path: PathBuf,
    _alias: Option<DirectoryAlias>,
}

impl SocketPath {
    /// Shortens `path` if necessary, which fails if its directory cannot be opened.
    pub fn new(path: &Path) -> io::Result<SocketPath> {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"));
        };
        if path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
            return Ok(SocketPath { path: path.to_owned(), _alias: None });
        }

        let alias = DirectoryAlias::new(dir)?;
        Ok(SocketPath { path: alias.path().join(name), _alias: Some(alias) })
    }

    /// Uses `path` unchanged even if it is too long, because clients must be able to connect with the same path.
    pub fn as_written(path: &Path) -> SocketPath {
        SocketPath { path: path.to_owned(), _alias: None }
    }

    pub fn get(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixListener, UnixStream};

    use super::*;

    #[test]
    fn long_socket_paths_can_be_bound_and_connected() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(200));
        std::fs::create_dir(&deep).unwrap();

        for dir in [dir.path(), &deep] {
            let path = dir.join("kvd.sock");
            let _listener = UnixListener::bind(SocketPath::new(&path).unwrap().get()).unwrap();
            UnixStream::connect(SocketPath::new(&path).unwrap().get()).unwrap();
            assert!(path.exists());
        }
    }
}
