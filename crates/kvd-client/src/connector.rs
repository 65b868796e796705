//! Opens connections over TCP (with TCP_NODELAY), TLS or a Unix socket.

use std::future::Future;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UnixStream};
use tower_service::Service;

use crate::address::Address;
use crate::error::Cause;
use crate::tls;

/// The idle time before the first TCP keepalive probe, and the interval between probes. Keepalive lets a long-lived
/// stream detect a dead server.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// The number of unacknowledged keepalive probes after which the connection is closed.
const TCP_KEEPALIVE_RETRIES: u32 = 3;

/// Opens connections to one server.
#[derive(Clone, Debug)]
pub(crate) enum Connector {
    Tcp(HttpConnector),
    Tls(HttpsConnector<HttpConnector>),
    /// Connects to this socket path and ignores the host in the request.
    Unix(Arc<Path>),
}

impl Connector {
    /// Creates a connector for `address`. Fails if a certificate cannot be read.
    pub(crate) fn new(address: &Address, connect_timeout: Duration, files: &tls::Files) -> Result<Self, Cause> {
        if let Some(path) = address.socket() {
            return Ok(Connector::Unix(path.into()));
        }

        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(connect_timeout));
        connector.set_keepalive(Some(TCP_KEEPALIVE));
        connector.set_keepalive_interval(Some(TCP_KEEPALIVE));
        connector.set_keepalive_retries(Some(TCP_KEEPALIVE_RETRIES));

        if matches!(address, Address::Tls(..)) {
            connector.enforce_http(false);
            let config = tls::config(files, address.is_local())?;
            return Ok(Connector::Tls(HttpsConnector::from((connector, config))));
        }
        Ok(Connector::Tcp(connector))
    }
}

impl Service<Uri> for Connector {
    type Response = MaybeHttpsStream<TokioIo<TcpStream>>;
    type Error = Cause;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Cause>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Cause>> {
        match self {
            Connector::Tcp(connector) => connector.poll_ready(context).map_err(Into::into),
            Connector::Tls(connector) => connector.poll_ready(context),
            Connector::Unix(_) => Poll::Ready(Ok(())),
        }
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        match self {
            Connector::Tcp(connector) => {
                let connecting = connector.call(uri);
                Box::pin(async move { Ok(MaybeHttpsStream::Http(connecting.await?)) })
            }
            Connector::Tls(connector) => connector.call(uri),
            Connector::Unix(path) => {
                let path = Arc::clone(path);
                Box::pin(async move {
                    let socket = UnixStream::connect(&path).await?.into_std()?;
                    // Wrap the Unix socket in a `TcpStream`, so that all connections have one type. Both kinds of
                    // socket use the same read and write calls.
                    Ok(MaybeHttpsStream::Http(TokioIo::new(TcpStream::from_std(OwnedFd::from(socket).into())?)))
                })
            }
        }
    }
}
