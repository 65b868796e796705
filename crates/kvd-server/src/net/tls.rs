//! TLS configuration, client certificate verification and the handshake. After the handshake, `stream` handles the
//! connection like any other.

use super::stream::Protocol;
use arc_swap::ArcSwapOption;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, bail};
use kvd_config::{Address, Config};
use kvd_rest::problem::Problem;
use kvd_tls::{Identity, read_roots};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, DnsName};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tracing::warn;
use webpki::EndEntityCert;

use super::certificate::Chain;
use super::stopping::stop_requested;
use super::stream::{Accepted, Stream, move_to_transport};
use super::timeouts::ConnectionTimer;
use super::transport::{Socket, Transport};

/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

/// The TLS configuration of the listeners.
pub(crate) struct Tls {
    acceptor: TlsAcceptor,
    /// The server's names in its certificate.
    names: Vec<String>,
    /// The earliest expiry time of any certificate in the chain, in seconds since 1970.
    pub(crate) expires_s: u64,
    /// Warnings about problems that may make clients reject the certificate chain.
    pub(crate) warnings: Vec<String>,
    /// An error message if a certificate in the chain had already expired when it was loaded.
    expired: Option<String>,
    /// The certificate chain, retained so that a reload can detect whether it has changed.
    chain: Vec<CertificateDer<'static>>,
}

impl Tls {
    /// Loads the certificate and key. Returns `None` if no listener uses TLS.
    pub(crate) fn new(config: &Config) -> anyhow::Result<Option<Tls>> {
        let has_tls = config.client_addresses().any(|address| matches!(address, Address::Tls(_)));
        let Some(cert) = &config.tls.cert else { return Ok(None) };
        let Some(key) = &config.tls.key else { return Ok(None) };
        if !has_tls {
            return Ok(None);
        }

        let provider = Arc::new(default_provider());
        let builder =
            ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions()?;
        let builder = match &config.tls.client_ca {
            None => builder.with_no_client_auth(),
            Some(path) => {
                let (roots, _) = read_roots(path).context("tls.client_ca")?;
                let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider));
                builder.with_client_cert_verifier(verifier.build()?)
            }
        };

        let Identity { chain, certified_key, .. } =
            Identity::read(cert, key, &provider).context("tls.cert and tls.key")?;
        let names = match chain[0].alt_names {
            Some(_) => names(&chain[0].der)?,
            None => chain[0]
                .hosts()
                .into_iter()
                .filter(|host| DnsName::try_from(*host).is_ok())
                .map(str::to_owned)
                .collect(),
        };

        let ders = certified_key.cert.clone();
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
        server.alpn_protocols = vec![b"http/1.1".to_vec()];

        let chain = Chain { path: cert, certificates: &chain };
        Ok(Some(Tls {
            acceptor: TlsAcceptor::from(Arc::new(server)),
            names,
            expires_s: chain.expires_s(),
            warnings: chain.warnings(config),
            expired: chain.expired(),
            chain: ders,
        }))
    }

    /// Checks that a reload may replace `current`, and fails if the new chain has expired. An unchanged chain always
    /// passes, so that its expiry does not prevent a reload that revokes a token.
    pub(crate) fn check_replaces(&self, current: &Tls) -> anyhow::Result<()> {
        match &self.expired {
            Some(expired) if self.chain != current.chain => bail!("tls.cert: {expired}"),
            _ => Ok(()),
        }
    }

    /// Returns the host names of the certificate. Wildcard names are skipped, because the hosts that they match must be
    /// configured explicitly.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = String> {
        self.names.iter().filter(|name| !name.contains('*')).cloned()
    }

    pub(crate) fn log_warnings(&self) {
        for warning in &self.warnings {
            warn!("{warning}");
        }
    }
}

/// Returns the DNS names in the client's certificate, if it presented one.
pub(crate) fn client_names(stream: &Stream) -> Vec<String> {
    stream.certificate().and_then(|certificate| names(certificate).ok()).unwrap_or_default()
}

fn names(certificate: &CertificateDer<'_>) -> anyhow::Result<Vec<String>> {
    let certificate = EndEntityCert::try_from(certificate).context("cannot parse the certificate")?;
    Ok(certificate.valid_dns_names().map(str::to_owned).collect())
}

impl Accepted {
    /// Registers the connection with this thread's runtime, and performs the TLS handshake if there is one.
    pub(crate) async fn open(
        self,
        tls: &ArcSwapOption<Tls>,
        timer: &Rc<ConnectionTimer>,
        protocol: Protocol,
        stopping: &watch::Receiver<bool>,
    ) -> io::Result<Stream> {
        let socket = match self {
            Accepted::Tcp(socket) => Socket::Tcp(TcpStream::from_std(socket)?),
            Accepted::Unix(socket) => Socket::Unix(UnixStream::from_std(socket)?),
            Accepted::Tls(socket) => {
                // The handshake has the same time limit as a request header.
                timer.has_read();
                // Box the handshake future, so that it does not enlarge the task of every plaintext connection.
                let tls = tls.load_full();
                let handshaking = Box::pin(handshake(TcpStream::from_std(socket)?, tls.as_deref(), timer, protocol));
                let stream = tokio::select! {
                    stream = handshaking => stream?,
                    () = stop_requested(stopping) => return Err(io::Error::other("the server is stopping")),
                };
                timer.request_ends();
                return Ok(stream);
            }
        };
        Ok(Stream::Plain(Transport::new(socket, timer).await))
    }
}

async fn handshake(
    mut socket: TcpStream,
    tls: Option<&Tls>,
    timer: &Rc<ConnectionTimer>,
    protocol: Protocol,
) -> io::Result<Stream> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 1 && first != [HANDSHAKE] {
        // Drain the input first. Closing a socket with unread data resets it, and the client would lose the response.
        let mut read = [0; 4 << 10];
        while matches!(socket.try_read(&mut read), Ok(1..)) {}
        socket.write_all(&wrong_protocol(protocol)).await?;
        return Err(io::Error::new(ErrorKind::InvalidData, "a client sent plaintext to a TLS port"));
    }

    let tls = tls.ok_or_else(|| io::Error::other("there is no certificate"))?;
    let established = tls.acceptor.accept(socket).await?;
    Ok(Stream::Tls(Box::new(move_to_transport(established, &tls.acceptor, timer).await?)))
}

/// Returns the plaintext error response for a client that connects without TLS.
fn wrong_protocol(protocol: Protocol) -> Vec<u8> {
    if matches!(protocol, Protocol::Resp | Protocol::Sentinel) {
        return b"-ERR this port requires TLS: connect with --tls or a rediss:// URL\r\n".to_vec();
    }

    let response = Problem::tls_required().with_error_field().respond("without-tls");
    let mut answer =
        format!("HTTP/1.1 {}\r\ncontent-length: {}\r\n", response.status(), response.body().len()).into_bytes();
    for (name, value) in response.headers() {
        answer.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    answer.extend_from_slice(b"\r\n");
    answer.extend_from_slice(response.body());
    answer
}
