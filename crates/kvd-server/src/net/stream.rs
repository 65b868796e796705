//! A connection's byte stream over TCP, a Unix socket or TLS. It hides TLS record buffering from the rest of the
//! server.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, RawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use kvd_cluster::Sessions;
use kvd_store::every;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::timeouts::{ConnectionTimer, DISCONNECT_CHECK_PERIOD};
use super::transport::{Socket, Transport};

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Rest,
    /// REST on the owner's private socket.
    Private,
    Resp,
    /// The commands with which Redis Sentinel clients find the leader.
    Sentinel,
    /// The internal protocol between cluster members.
    Peer,
}

/// An accepted connection that is not registered with a runtime yet.
pub(crate) enum Accepted {
    Tcp(std::net::TcpStream),
    /// A TLS connection before its handshake.
    Tls(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl Accepted {
    /// Returns the client's address, or `None` for a Unix socket or a connection that has already failed.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match self {
            Accepted::Tcp(socket) | Accepted::Tls(socket) => socket.peer_addr().ok(),
            Accepted::Unix(_) => None,
        }
    }

    /// Returns the descriptor of a TCP connection, or `None` for a Unix socket.
    pub(crate) fn tcp_descriptor(&self) -> Option<RawFd> {
        match self {
            Accepted::Tcp(socket) | Accepted::Tls(socket) => Some(socket.as_raw_fd()),
            Accepted::Unix(_) => None,
        }
    }
}

/// A connection that is registered with a worker's runtime.
pub(crate) enum Stream {
    Plain(Transport),
    /// Boxed because it is much larger than the other variants.
    Tls(Box<TlsStream<Transport>>),
    /// The current session of a connection that outlives this stream.
    Proxied(Rc<ProxiedConnection>),
}

/// A connection on which another member proxies one client after another.
pub(crate) struct ProxiedConnection {
    pub(crate) transport: Transport,
    pub(crate) sessions: RefCell<Sessions<TlsStream<Transport>>>,
}

/// Moves a TLS session that `acceptor` has established from its socket to a [`Transport`].
pub(crate) async fn move_to_transport(
    established: TlsStream<TcpStream>,
    acceptor: &TlsAcceptor,
    timer: &Rc<ConnectionTimer>,
) -> io::Result<TlsStream<Transport>> {
    let (socket, session) = established.into_inner();
    let transport = Transport::new(Socket::Tcp(socket), timer).await;

    // The acceptor finds that the handshake is complete, and only wraps the session.
    acceptor.accept_with(transport, |unused| *unused = session).await
}

impl Stream {
    pub(crate) fn transport(&self) -> &Transport {
        match self {
            Stream::Plain(transport) => transport,
            Stream::Tls(stream) => stream.get_ref().0,
            Stream::Proxied(proxied) => &proxied.transport,
        }
    }

    /// Returns the client's verified certificate, if it presented one.
    pub(crate) fn certificate(&self) -> Option<&CertificateDer<'static>> {
        match self {
            Stream::Tls(stream) => stream.get_ref().1.peer_certificates()?.first(),
            Stream::Plain(_) | Stream::Proxied(_) => None,
        }
    }

    /// Polls until data is available or the client has closed the connection.
    pub(crate) fn poll_read_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Plain(transport) => transport.poll_read_ready(context),
            Stream::Tls(stream) => poll_plain_text(stream, context).map_ok(drop),
            Stream::Proxied(proxied) => poll_plain_text(&mut *proxied.sessions.borrow_mut(), context).map_ok(drop),
        }
    }

    /// Polls until more data can be written and the TLS layer has no buffered data.
    pub(crate) fn poll_write_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Plain(transport) => transport.poll_write_ready(context),
            _ => Pin::new(self).poll_flush(context),
        }
    }

    pub(crate) async fn writable(&mut self) -> io::Result<()> {
        poll_fn(|context| self.poll_write_ready(context)).await
    }

    /// Waits until the client has closed its side of the connection, or the connection has failed.
    pub(crate) async fn read_closed(&mut self) {
        if matches!(poll_fn(|context| self.poll_peek(context)).await, Ok(1..)) {
            // Unread data keeps the socket readable, so the end of the stream causes no further wake-up.
            let mut checks = every(DISCONNECT_CHECK_PERIOD);
            while !self.is_read_closed() {
                checks.tick().await;
            }
        }
    }

    /// Returns whether the client has closed its side of the connection, even if unread data precedes the end.
    pub(crate) fn is_read_closed(&self) -> bool {
        self.transport().is_read_closed()
            || matches!(self, Stream::Proxied(proxied) if proxied.sessions.borrow_mut().has_input_ended())
    }

    /// Returns whether written data is still buffered in the TLS layer.
    #[inline]
    pub(crate) fn has_buffered_output(&self) -> bool {
        match self {
            Stream::Plain(_) => false,
            Stream::Tls(stream) => stream.get_ref().1.wants_write(),
            Stream::Proxied(proxied) => proxied.sessions.borrow().get_ref().get_ref().1.wants_write(),
        }
    }

    #[inline]
    pub(crate) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.try_write_vectored(&[IoSlice::new(bytes)])
    }

    #[inline]
    pub(crate) fn try_write_vectored(&mut self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            Stream::Plain(transport) => transport.try_write(pieces),
            Stream::Tls(stream) => try_encrypt(stream, pieces),
            Stream::Proxied(proxied) => try_encrypt(&mut *proxied.sessions.borrow_mut(), pieces),
        }
    }

    /// Returns 1 if data is available and 0 at end of stream, without consuming anything.
    pub(crate) fn poll_peek(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match self {
            Stream::Plain(transport) => transport.poll_peek(context),
            Stream::Tls(stream) => poll_plain_text(stream, context).map_ok(|text| text.min(1)),
            Stream::Proxied(proxied) => {
                poll_plain_text(&mut *proxied.sessions.borrow_mut(), context).map_ok(|text| text.min(1))
            }
        }
    }
}

/// Writes as much of `pieces` as the TLS layer accepts, once it has passed on its earlier output.
fn try_encrypt(stream: &mut (impl AsyncWrite + Unpin), pieces: &[IoSlice<'_>]) -> io::Result<usize> {
    // A no-op waker is enough, because a caller that gets `WouldBlock` waits in `poll_write_ready`.
    let context = &mut Context::from_waker(Waker::noop());
    if Pin::new(&mut *stream).poll_flush(context)?.is_pending() {
        return Err(ErrorKind::WouldBlock.into());
    }
    match Pin::new(stream).poll_write_vectored(context, pieces) {
        Poll::Ready(written) => written,
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

/// Returns the number of decrypted bytes available, or 0 at end of stream. A missing TLS `close_notify` is not an
/// error, because both HTTP and RESP delimit their own requests.
fn poll_plain_text(stream: &mut (impl AsyncBufRead + Unpin), context: &mut Context<'_>) -> Poll<io::Result<usize>> {
    match Pin::new(stream).poll_fill_buf(context).map_ok(<[u8]>::len) {
        Poll::Ready(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => Poll::Ready(Ok(0)),
        polled => polled,
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = match self.get_mut() {
            Stream::Plain(transport) => return Pin::new(transport).poll_read(context, buffer),
            Stream::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
            Stream::Proxied(proxied) => Pin::new(&mut *proxied.sessions.borrow_mut()).poll_read(context, buffer),
        };
        match read {
            Poll::Ready(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            read => read,
        }
    }
}

/// Evaluates the same expression for all variants of `Stream`.
macro_rules! on {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream {
            Stream::Plain($inner) => $call,
            Stream::Tls($inner) => $call,
            Stream::Proxied(proxied) => {
                let $inner = &mut *proxied.sessions.borrow_mut();
                $call
            }
        }
    };
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        on!(self.get_mut(), stream => Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        on!(self.get_mut(), stream => Pin::new(stream).poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(self.get_mut(), stream => Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        on!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(context))
    }
}
