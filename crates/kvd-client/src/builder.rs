//! Configures a client: server addresses, credentials and timeouts.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use http::HeaderValue;

use crate::address::Address;
use crate::connector::Connector;
use crate::error::{Cause, ConfigMismatch};
use crate::members::Members;
use crate::tls::Files;
use crate::transport::{RequestTimeout, Transport};
use crate::{Client, Error};

/// A builder for a client with custom settings. See [`Client::builder`].
#[derive(Clone, Debug)]
pub struct Builder {
    /// The server URLs. There is always at least one.
    urls: Vec<String>,
    connect_timeout: Duration,
    request_timeout: RequestTimeout,
    token: Option<Secret>,
    files: Files,
    sends_plain: bool,
}

/// A token that is redacted in debug output.
#[derive(Clone)]
struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[token]")
    }
}

impl Client {
    /// Creates a client for the server at `url`, with default settings. It does not connect yet.
    ///
    /// If a reverse proxy serves kvd under a sub-path, add that path, as in `https://example.com/kvd`. The port is then optional.
    ///
    /// # Errors
    /// Returns [`Error::BadUrl`] if `url` is not of the form `http://host:port`, `https://host:port` or `unix:///path`.
    pub fn new(url: &str) -> Result<Self, Error> {
        Self::builder(url).build()
    }

    /// Returns a builder for a client with custom timeouts, credentials or [several addresses](Builder::or).
    pub fn builder(url: &str) -> Builder {
        Builder::new(url)
    }
}

impl Builder {
    fn new(url: &str) -> Self {
        Builder {
            urls: vec![url.to_owned()],
            connect_timeout: Duration::from_secs(5),
            request_timeout: RequestTimeout::Idle(Duration::from_secs(60)),
            token: None,
            files: Files::default(),
            sends_plain: false,
        }
    }

    /// Adds the address of another member of the same cluster. Call it once for each additional member.
    ///
    /// If a server is unreachable, is loading or stopping, or has no leader, the client fails over to the next address.
    /// Later requests go first to the server that last responded.
    ///
    /// Before its first request, after a failure, and after 5 s without a response, the client sends `GET /readyz` to
    /// that server. If it is not ready, or has not responded within 0.5 s, the client probes the others and uses one
    /// that is ready.
    ///
    /// ```
    /// # fn main() -> Result<(), kvd_client::Error> {
    /// let client = kvd_client::Client::builder("http://10.0.0.1:7480").or("http://10.0.0.2:7480").build()?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn or(mut self, url: &str) -> Self {
        self.urls.push(url.to_owned());
        self
    }

    /// Sets the token that authenticates the client. Create a token with `kvd token create`.
    ///
    /// By default, the token is sent only over TLS or to a server on this machine. Surrounding whitespace and a byte
    /// order mark are ignored, so you can pass the contents of a file unchanged.
    pub fn token(mut self, secret: impl Into<String>) -> Self {
        self.token = Some(Secret(secret.into().trim_start_matches('\u{feff}').trim().to_owned()));
        self
    }

    /// Trusts the certificate authorities in a PEM file instead of the system's trust store. This is not needed for a
    /// server on this machine if the client can find its kvd.toml.
    ///
    /// The file may also contain the server's own self-signed certificate. Its name and validity period are still
    /// checked.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.files.authority = Some(path.into());
        self
    }

    /// Sets the PEM files of the client certificate and its private key, for a server that requires mutual TLS. Create
    /// them with `kvd cert client`.
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.files.identity = Some((certificate.into(), key.into()));
        self
    }

    /// Allows the token to be sent to other machines without TLS. Anyone on the network path can then read it.
    pub fn plain(mut self, sends_plain: bool) -> Self {
        self.sends_plain = sends_plain;
        self
    }

    /// Sets the time limit for establishing a connection. The default is 5 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the time limit for a call, from its start to the last byte of the response.
    ///
    /// By default, a call fails only after 60 s in which no data is sent or received, so a large value can cross a slow link.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = RequestTimeout::Total(timeout);
        self
    }

    /// Builds the client. It does not connect yet.
    ///
    /// # Errors
    /// Returns [`Error::BadUrl`] if a URL is not of the form `http://host:port`, `https://host:port` or `unix:///path`,
    /// or if the token would cross the network unencrypted. Returns [`Error::NotReachable`] if a certificate file
    /// cannot be used or the token contains invalid characters.
    pub fn build(self) -> Result<Client, Error> {
        let servers = self.urls.iter().map(|url| self.server(url)).collect::<Result<_, _>>()?;
        Ok(Client::with(Members::new(servers)))
    }

    fn server(&self, url: &str) -> Result<Transport, Error> {
        let address = Address::parse(url)?;
        if self.token.is_some() && matches!(address, Address::Tcp(..)) && !address.is_local() && !self.sends_plain {
            let reason = "the token would be sent unencrypted; use https://, or allow this with `plain`";
            return Err(Error::BadUrl { url: url.to_owned(), reason });
        }

        let unusable = |source: Cause| Error::NotReachable {
            address: address.to_string(),
            source: ConfigMismatch::new(source).into(),
        };
        let authorization = self.token.as_ref().map(|Secret(secret)| {
            let header = HeaderValue::try_from(format!("Bearer {secret}"));
            header.map_err(|_| unusable("the token contains invalid characters".into()))
        });
        let mut authorization = authorization.transpose()?;
        if let Some(header) = &mut authorization {
            header.set_sensitive(true);
        }

        let connector = Connector::new(&address, self.connect_timeout, &self.files).map_err(unusable)?;
        Ok(Transport::new(address, connector, self.request_timeout, authorization))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpSocket;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    /// A slow body is transferred in this many steps, which together take twice the timeout.
    const STEPS: usize = 40;
    const STEP_PERIOD: Duration = Duration::from_millis(50);
    const UPLOAD_STEP_BYTES: usize = 1 << 20;

    /// Returns a client of a slow server, which falls silent after `sent_bytes` of its response's body.
    fn slow_client(request_timeout: RequestTimeout, sent_bytes: usize) -> Client {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(256 << 10).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1).unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());

        tokio::spawn(async move {
            let mut stream = BufReader::new(listener.accept().await?.0);
            let mut head = String::new();
            while stream.read_line(&mut head).await? > 2 {}

            let mut ticks = tokio::time::interval(STEP_PERIOD);
            if head.starts_with("PUT") {
                let mut buffer = vec![0; UPLOAD_STEP_BYTES];
                for _ in 0..STEPS {
                    ticks.tick().await;
                    stream.read_exact(&mut buffer).await?;
                }
            }

            let head = format!(
                "HTTP/1.1 200 OK\r\netag: \"e1b2c3d4-1\"\r\nkvd-revision: 1\r\ncontent-length: {STEPS}\r\n\r\n"
            );
            stream.write_all(head.as_bytes()).await?;
            for _ in 0..sent_bytes {
                ticks.tick().await;
                stream.write_all(b"x").await?;
            }
            stream.read_u8().await
        });
        Builder { request_timeout, ..Builder::new(&url) }.build().unwrap()
    }

    #[tokio::test]
    async fn a_slow_upload_and_a_slow_response_outlast_the_idle_timeout() {
        let client = slow_client(RequestTimeout::Idle(TIMEOUT), STEPS);
        client.set("key", vec![0; STEPS * UPLOAD_STEP_BYTES]).await.unwrap();
    }

    #[tokio::test]
    async fn silence_or_a_total_timeout_ends_a_slow_response() {
        for (timeout, sent_bytes) in [(RequestTimeout::Idle(TIMEOUT), 2), (RequestTimeout::Total(TIMEOUT), STEPS)] {
            let error = slow_client(timeout, sent_bytes).get("key").await.unwrap_err();
            assert!(matches!(error, Error::Timeout { .. }), "{timeout:?}: {error}");
        }
    }
}
