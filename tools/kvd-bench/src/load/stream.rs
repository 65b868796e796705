//! Opens the load generator's connections, optionally with TLS and a token.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::RESPONSE_TIMEOUT;

pub(super) trait Stream: Read + Write {
    fn socket(&self) -> &TcpStream;

    /// Returns whether a read that does not fill its buffer has drained the socket.
    fn is_drained_by_short_read(&self) -> bool;
}

impl Stream for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }

    fn is_drained_by_short_read(&self) -> bool {
        true
    }
}

impl Stream for StreamOwned<ClientConnection, TcpStream> {
    fn socket(&self) -> &TcpStream {
        &self.sock
    }

    fn is_drained_by_short_read(&self) -> bool {
        false
    }
}

/// A server's address, and the credentials for connecting to it.
pub(crate) struct Endpoint {
    pub(super) address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    token: Option<String>,
}

impl Endpoint {
    /// Uses TLS if `ca` names the certificate of an authority. `token` is sent with the Redis protocol's AUTH.
    pub(crate) fn new(address: SocketAddr, ca: Option<&Path>, token: Option<String>) -> anyhow::Result<Endpoint> {
        let tls = ca.map(tls_config).transpose()?;
        Ok(Endpoint { address, tls, token })
    }

    /// Returns a non-blocking stream that has completed its handshake and its authentication.
    pub(super) fn connect(&self) -> anyhow::Result<Box<dyn Stream>> {
        let mut socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;

        let mut stream: Box<dyn Stream> = if let Some(config) = &self.tls {
            let mut tls = ClientConnection::new(Arc::clone(config), self.address.ip().into())?;
            tls.complete_io(&mut socket).context("the TLS handshake failed")?;
            Box::new(StreamOwned::new(tls, socket))
        } else {
            Box::new(socket)
        };

        if let Some(token) = &self.token {
            authenticate(stream.as_mut(), token)?;
        }
        stream.socket().set_nonblocking(true)?;
        Ok(stream)
    }
}

fn tls_config(ca: &Path) -> anyhow::Result<Arc<ClientConfig>> {
    let certificate = CertificateDer::from_pem_file(ca).with_context(|| format!("cannot read {}", ca.display()))?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate)?;

    let builder =
        ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions()?;
    Ok(Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

fn authenticate(stream: &mut dyn Stream, token: &str) -> anyhow::Result<()> {
    const OK: &[u8] = b"+OK\r\n";
    let request = format!("*2\r\n$4\r\nAUTH\r\n${}\r\n{token}\r\n", token.len());
    stream.write_all(request.as_bytes())?;

    let mut reply = [0; OK.len()];
    stream.read_exact(&mut reply).context("cannot read the reply to AUTH")?;
    ensure!(reply == OK, "expected OK for AUTH, found a reply that starts with `{}`", reply.escape_ascii());
    Ok(())
}
