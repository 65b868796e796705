//! How a client is made: where the server is, who asks, and how long things may take. Connects to nothing.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use http::HeaderValue;

use crate::address::Address;
use crate::connector::Connector;
use crate::error::{Cause, Disagreement};
use crate::members::Members;
use crate::tls::Files;
use crate::transport::Transport;
use crate::{Client, Error};

/// How a client is made; see [`Client::builder`].
#[derive(Clone, Debug)]
pub struct Builder {
    /// At least one.
    urls: Vec<String>,
    connect_timeout: Duration,
    request_timeout: Duration,
    token: Option<Secret>,
    files: Files,
    sends_plain: bool,
}

/// What no log shows.
#[derive(Clone)]
struct Secret(String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[token]")
    }
}

impl Builder {
    pub(crate) fn new(url: &str) -> Self {
        Builder {
            urls: vec![url.to_owned()],
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(60),
            token: None,
            files: Files::default(),
            sends_plain: false,
        }
    }

    /// A further address, of another member of the same cluster; any number of them. Where a server can't be reached, is loading
    /// or stopping, or knows no leader, the next one is asked. The last one that answered is asked first from then on.
    ///
    /// Before its first request, after a failure, and after 5 s without a response, the client sends `GET /readyz` to that
    /// server. If it is not ready, or has not responded within 0.5 s, the client probes the others and uses one that is ready.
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

    /// The secret of the token that says who asks; `kvd token create` makes it. It is sent over TLS, to this machine, and nowhere
    /// else. Surrounding whitespace and a byte order mark are ignored, so the text of a file can be passed as it is.
    pub fn token(mut self, secret: impl Into<String>) -> Self {
        self.token = Some(Secret(secret.into().trim_start_matches('\u{feff}').trim().to_owned()));
        self
    }

    /// A file in PEM with the authority of the server's certificate, to be trusted instead of those that the system knows. A
    /// server on this machine needs none if its kvd.toml is found.
    ///
    /// The file may also contain the server's own self-signed certificate. Its name and validity period are still checked.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.files.authority = Some(path.into());
        self
    }

    /// A certificate of this program and its private key, in PEM, for a server that asks for one. `kvd cert client` makes them.
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.files.own = Some((certificate.into(), key.into()));
        self
    }

    /// Sends the token without TLS to other machines, too, where everybody on the way can read it.
    pub fn plain(mut self, sends_plain: bool) -> Self {
        self.sends_plain = sends_plain;
        self
    }

    /// How long a connection may take to come about; 5 s unless said otherwise.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// How long a call may take, from its start to the last byte of its answer; 60 s unless said otherwise.
    pub fn request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// The client. Connects to nothing yet.
    ///
    /// # Errors
    /// [`Error::BadUrl`] unless the URL has the form `http://host:port`, `https://host:port` or `unix:///path`, or where it would
    /// have others read the token; [`Error::NotReachable`] when the file of the authority can't be used, or the token is none.
    pub fn build(self) -> Result<Client, Error> {
        let servers = self.urls.iter().map(|url| self.server(url)).collect::<Result<_, _>>()?;
        Ok(Client::with(Members::new(servers)))
    }

    fn server(&self, url: &str) -> Result<Transport, Error> {
        let address = Address::parse(url)?;
        if self.token.is_some() && matches!(address, Address::Tcp(_)) && !address.is_here() && !self.sends_plain {
            let reason = "everybody on the way could read the token; write https://, or allow it with `plain`";
            return Err(Error::BadUrl { url: url.to_owned(), reason });
        }
        let unusable = |source: Cause| Error::NotReachable {
            address: address.to_string(),
            source: Disagreement::new(source).into(),
        };
        let authorization = self.token.as_ref().map(|Secret(secret)| {
            let header = HeaderValue::try_from(format!("Bearer {secret}"));
            header.map_err(|_| unusable("what is given as a token has characters that no token has".into()))
        });
        let mut authorization = authorization.transpose()?;
        authorization.iter_mut().for_each(|header| header.set_sensitive(true));
        let connector = Connector::new(&address, self.connect_timeout, &self.files).map_err(unusable)?;
        Ok(Transport::new(address, connector, self.request_timeout, authorization))
    }
}
