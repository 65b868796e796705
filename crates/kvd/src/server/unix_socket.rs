//! A Unix socket that is listened on: nobody can connect before its mode is right, that of a killed server is taken over and that
//! of a living one never, and it is gone when the server ends. Knows nothing of what is spoken on it.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tracing::warn;

use crate::socket_path::SocketPath;

/// A socket that is there as long as the value is.
pub(super) struct Listener {
    listener: UnixListener,
    path: SocketPath,
    /// Device and number of the file: another may have taken its name.
    file: (u64, u64),
}

impl Listener {
    /// Listens at `path`, which has `mode` before anybody can connect.
    ///
    /// # Errors
    /// A server listens there, the path is something else than a socket, or the system refuses.
    pub(super) async fn bind(at: SocketPath, mode: u32, backlog: u32) -> anyhow::Result<Listener> {
        let path = at.get();
        let dir = path.parent().context("the path names no file")?;
        // Two servers that start at once must not both find the same dead socket and then remove each other's.
        let dir = File::open(dir).with_context(|| format!("can't use the directory {}", dir.display()))?;
        lock(&dir).await?;
        remove_dead(path).await?;
        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        let file = fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))?;
        // It has whatever mode the umask leaves, and refuses everybody until it listens.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(Listener { listener: socket.listen(backlog)?, path: at, file })
    }

    pub(super) fn path(&self) -> &Path {
        self.path.get()
    }

    /// The next connection, belonging to no runtime.
    pub(super) async fn accept(&self) -> io::Result<std::os::unix::net::UnixStream> {
        self.listener.accept().await?.0.into_std()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // It still answers, so nobody has taken it for dead.
        let removed = match fs::symlink_metadata(self.path()) {
            Ok(file) if (file.dev(), file.ino()) == self.file => fs::remove_file(self.path()),
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                warn!(%error, "the socket {} can't be removed", self.path().display());
            }
            _ => {}
        }
    }
}

/// Waits for other servers that start, but not for ever: anybody who may read the directory can lock it.
async fn lock(dir: &File) -> anyhow::Result<()> {
    for _ in 0..50 {
        match dir.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
    }
    bail!("another program holds a lock on its directory; end that or choose another path")
}

/// Removes the socket of a server that is gone.
async fn remove_dead(path: &Path) -> anyhow::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
        Ok(file) if !file.file_type().is_socket() => {
            bail!("there is a file that is no socket; remove it or name another path")
        }
        Ok(_) => {}
    }
    match UnixStream::connect(path).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            fs::remove_file(path).context("can't remove the old socket")
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).context("can't tell whether a server listens there"),
        Ok(_) => {
            Err(io::Error::new(ErrorKind::AddrInUse, "it is in use by another server; choose another path").into())
        }
    }
}
