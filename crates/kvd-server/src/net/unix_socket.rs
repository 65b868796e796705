//! A listening Unix socket. Its permissions are set before any client can connect. A stale socket of a killed server is
//! replaced, but a live one never is.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tracing::warn;

use super::socket_path::SocketPath;

/// A listener that removes its socket file on drop.
pub(crate) struct Listener {
    listener: UnixListener,
    path: SocketPath,
    /// The device and inode of the socket file, to detect that another file has replaced it.
    file: (u64, u64),
}

impl Listener {
    /// Listens at `socket_path`, setting `mode` before any client can connect. Fails if another server listens there or
    /// the path is not a socket.
    pub(crate) async fn bind(socket_path: SocketPath, mode: u32, backlog: u32) -> anyhow::Result<Listener> {
        let path = socket_path.get();
        let dir = path.parent().context("the path has no file name")?;

        // Lock the directory, so that two servers starting together cannot both find a stale socket and then remove
        // each other's.
        let dir = File::open(dir).with_context(|| format!("cannot use the directory {}", dir.display()))?;
        lock(&dir).await?;
        remove_dead(path).await?;

        let socket = UnixSocket::new_stream()?;
        socket.bind(path)?;
        let file = fs::symlink_metadata(path).map(|file| (file.dev(), file.ino()))?;
        // Until now the mode came from the umask. That is safe, because the socket refuses connections until it
        // listens.
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        Ok(Listener { listener: socket.listen(backlog)?, path: socket_path, file })
    }

    pub(crate) fn path(&self) -> &Path {
        self.path.get()
    }

    /// Accepts a connection and detaches it from this thread's runtime.
    pub(crate) async fn accept(&self) -> io::Result<std::os::unix::net::UnixStream> {
        self.listener.accept().await?.0.into_std()
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // The socket is still listening, so no other server can have removed it as stale.
        let removed = match fs::symlink_metadata(self.path()) {
            Ok(file) if (file.dev(), file.ino()) == self.file => fs::remove_file(self.path()),
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                warn!(%error, "cannot remove the socket {}", self.path().display());
            }
            _ => {}
        }
    }
}

/// Locks the directory. The wait is limited to five seconds, because any user who can read the directory can lock it.
async fn lock(dir: &File) -> anyhow::Result<()> {
    for _ in 0..50 {
        match dir.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(TryLockError::Error(error)) => return Err(error.into()),
        }
    }
    bail!("another program holds a lock on its directory; stop that program or choose another path")
}

/// Removes a stale socket file left by a server that is no longer running.
async fn remove_dead(path: &Path) -> anyhow::Result<()> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
        Ok(file) if !file.file_type().is_socket() => {
            bail!("the path exists and is not a socket; remove it or choose another path")
        }
        Ok(_) => {}
    }

    match UnixStream::connect(path).await {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            fs::remove_file(path).context("cannot remove the old socket")
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error).context("cannot determine whether a server is listening there"),
        Ok(_) => {
            Err(io::Error::new(ErrorKind::AddrInUse, "it is in use by another server; choose another path").into())
        }
    }
}
