//! The kernel's socket of a connection, for TCP and Unix sockets alike.

use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{Interest, ReadBuf, Ready};
use tokio::net::{TcpStream, UnixStream};

/// A socket that is registered with a worker's runtime.
pub(crate) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

/// Evaluates the same expression for both variants of `Socket`.
macro_rules! on {
    ($socket:expr, $inner:ident => $call:expr) => {
        match $socket {
            Socket::Tcp($inner) => $call,
            Socket::Unix($inner) => $call,
        }
    };
}

impl Socket {
    /// Returns the peer and local addresses, or `None` for a Unix socket.
    pub(super) fn addresses(&self) -> io::Result<Option<(SocketAddr, SocketAddr)>> {
        match self {
            Socket::Tcp(socket) => Ok(Some((socket.peer_addr()?, socket.local_addr()?))),
            Socket::Unix(_) => Ok(None),
        }
    }

    pub(super) async fn ready(&self, interest: Interest) -> io::Result<Ready> {
        on!(self, socket => socket.ready(interest).await)
    }

    #[inline]
    pub(super) fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(self, socket => socket.poll_read_ready(context))
    }

    #[inline]
    pub(super) fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(self, socket => socket.poll_write_ready(context))
    }

    /// Returns whether the runtime has reported input since the socket was last drained.
    #[inline]
    pub(super) fn is_readable(&self) -> bool {
        self.try_read_with(|| Ok(())).is_ok()
    }

    /// Resets the runtime's readiness after a read has taken all input, which saves the read that would fail.
    #[inline]
    pub(super) fn set_drained(&self) {
        // The runtime resets its readiness only for this error, and then returns it.
        let _ = self.try_read_with(|| Err::<(), _>(ErrorKind::WouldBlock.into()));
    }

    #[inline]
    pub(super) fn try_read(&self, buffer: &mut ReadBuf<'_>) -> io::Result<usize> {
        on!(self, socket => socket.try_read_buf(buffer))
    }

    /// Returns 1 if data is available and 0 at end of stream, without consuming anything.
    pub(super) fn try_peek(&self) -> io::Result<usize> {
        self.try_read_with(|| SockRef::from(self).peek(&mut [MaybeUninit::uninit()]))
    }

    #[inline]
    fn try_read_with<T>(&self, read: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        on!(self, socket => socket.try_io(Interest::READABLE, read))
    }

    #[inline]
    pub(super) fn try_write(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match pieces {
            [bytes] => on!(self, socket => socket.try_write(bytes)),
            _ => on!(self, socket => socket.try_write_vectored(pieces)),
        }
    }

    /// Closes the write side. It is not an error if the client has already closed the connection.
    pub(super) fn shut_down(&self) -> io::Result<()> {
        match SockRef::from(self).shutdown(Shutdown::Write) {
            Err(error) if error.kind() == ErrorKind::NotConnected => Ok(()),
            result => result,
        }
    }
}

impl AsFd for Socket {
    #[inline]
    fn as_fd(&self) -> BorrowedFd<'_> {
        on!(self, socket => socket.as_fd())
    }
}
