//! Works around the length limit of Unix socket addresses. A longer path is accessed through an open descriptor of its
//! directory, under /proc/self/fd.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The maximum length of a socket path in bytes, excluding the terminating NUL.
const BYTES_MAX: usize = 107;

/// A path that fits in a socket address. It is valid until this value is dropped.
pub struct SocketPath {
    path: PathBuf,
    _dir: Option<File>,
}

impl SocketPath {
    /// Shortens `path` if necessary, which fails if its directory cannot be opened.
    pub fn new(path: &Path) -> io::Result<SocketPath> {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"));
        };
        if path.as_os_str().len() <= BYTES_MAX {
            return Ok(SocketPath { path: path.to_owned(), _dir: None });
        }

        let dir = File::open(dir)?;
        let path = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(name);
        Ok(SocketPath { path, _dir: Some(dir) })
    }

    /// Uses `path` unchanged even if it is too long, because clients must be able to connect with the same path.
    pub fn as_written(path: &Path) -> SocketPath {
        SocketPath { path: path.to_owned(), _dir: None }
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
