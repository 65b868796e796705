//! Sends an HTTP request to a local server over the admin socket in its data directory, which requires no token. If the
//! socket is missing or inaccessible, the server's first non-TLS listen address is used.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http::header::HOST;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use kvd_config::Address;
use kvd_server::SocketPath;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};

use super::ready::reachable;
use super::{Instance, Ready};

/// The time after which a server is considered unresponsive.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request to the server and returns the complete response.
pub(super) fn send_request(
    instance: &Instance,
    ready: &Ready,
    method: Method,
    path: &str,
    body: Bytes,
) -> anyhow::Result<Response<Bytes>> {
    send_request_within(TIMEOUT, instance, ready, method, path, body)
}

/// Like [`send_request`], for a request that can take long.
pub(super) fn send_request_within(
    timeout: Duration,
    instance: &Instance,
    ready: &Ready,
    method: Method,
    path: &str,
    body: Bytes,
) -> anyhow::Result<Response<Bytes>> {
    // Every server accepts the host name `localhost`, on any address.
    let request = Request::builder().method(method).uri(path).header(HOST, "localhost").body(Full::new(body))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    runtime.block_on(async {
        let exchange = async {
            let refused = match connect_private(instance).await {
                Ok(socket) => return exchange(socket, request).await,
                Err(error) => error,
            };

            // Skip TLS addresses, because this process has no certificates.
            let plain = ready.listen.iter().find(|address| !matches!(address, Address::Tls(_)));
            match plain {
                Some(Address::Unix(path)) => exchange(UnixStream::connect(path).await?, request).await,
                Some(Address::Tcp(address) | Address::Tls(address)) => {
                    exchange(TcpStream::connect(reachable(*address)).await?, request).await
                }
                None => Err(refused).with_context(|| format!("cannot connect to {}", instance.socket_file().display())),
            }
        };

        let answer = tokio::time::timeout(timeout, exchange).await;
        answer.map_err(|_| anyhow!("timed out after {timeout:?}")).flatten().context("the server is not responding")
    })
}

/// Connects to the server's admin socket.
async fn connect_private(instance: &Instance) -> std::io::Result<UnixStream> {
    let path = SocketPath::new(&instance.socket_file())?;
    UnixStream::connect(path.get()).await
}

async fn exchange(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Bytes>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // Connection errors surface through the response, so the task's result can be ignored.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    Ok(Response::from_parts(head, body.collect().await?.to_bytes()))
}

/// Returns whether any process accepts connections at `address`.
pub(super) fn is_listened_on(address: &Address) -> bool {
    let refused = match address {
        Address::Tcp(address) | Address::Tls(address) => {
            std::net::TcpStream::connect_timeout(&reachable(*address), TIMEOUT).err()
        }
        Address::Unix(path) => std::os::unix::net::UnixStream::connect(path).err(),
    };
    // A permission error means that the socket belongs to another user, so treat it as in use.
    refused.is_none_or(|error| error.kind() == ErrorKind::PermissionDenied)
}
