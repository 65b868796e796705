//! Parses and validates server URLs of the form `http://host:port`, `https://host:port` or `unix:///path`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use http::Uri;
use http::uri::{Authority, PathAndQuery, Scheme};

use crate::Error;

/// The host name in requests over a Unix socket. Every server accepts this name.
const UNIX_HOST: &str = "localhost";

/// A validated server address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp(Authority),
    Tls(Authority),
    /// The absolute path of a socket.
    Unix(PathBuf),
}

impl Address {
    pub(crate) fn parse(url: &str) -> Result<Self, Error> {
        let bad = |reason| Error::BadUrl { url: url.to_owned(), reason };
        if let Some(path) = url.strip_prefix("unix:") {
            // Also accept `unix:/path`, which is the form that the server's settings use.
            let path = path.strip_prefix("//").unwrap_or(path);
            let is_file = path.starts_with('/') && !path.ends_with('/');
            return if is_file {
                Ok(Address::Unix(path.into()))
            } else {
                Err(bad("use the form unix:///PATH/TO/SOCKET"))
            };
        }

        let is_tls = url.starts_with("https://");
        if !is_tls && !url.starts_with("http://") {
            return Err(bad("use the form http://HOST:PORT"));
        }
        if url.contains('#') {
            return Err(bad("unexpected text after the port; use the form http://HOST:PORT"));
        }

        let uri: Uri = url.parse().map_err(|_| bad("the URL is malformed; use the form http://HOST:PORT"))?;
        let authority = uri.authority().ok_or_else(|| bad("the host is missing; use the form http://HOST:PORT"))?;
        if authority.as_str().contains('@') {
            return Err(bad("a user name or password is not allowed; use the form http://HOST:PORT"));
        }
        if authority.host().is_empty() {
            return Err(bad("the host is missing; use the form http://HOST:PORT"));
        }
        if authority.port_u16().is_none_or(|port| port == 0) {
            return Err(bad("expected a port from 1 to 65535; use the form http://HOST:PORT"));
        }
        if uri.path() != "/" || uri.query().is_some() {
            return Err(bad("unexpected text after the port; use the form http://HOST:PORT"));
        }

        Ok(if is_tls { Address::Tls(authority.clone()) } else { Address::Tcp(authority.clone()) })
    }

    /// Returns whether the server is on this machine, so that requests do not cross the network.
    pub(crate) fn is_local(&self) -> bool {
        let (Address::Tcp(authority) | Address::Tls(authority)) = self else { return true };
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }

    /// Returns the full URL of `path` on this server.
    pub(crate) fn uri(&self, path: PathAndQuery) -> Uri {
        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(if matches!(self, Address::Tls(_)) { Scheme::HTTPS } else { Scheme::HTTP });
        parts.authority = Some(match self {
            Address::Tcp(authority) | Address::Tls(authority) => authority.clone(),
            Address::Unix(_) => Authority::from_static(UNIX_HOST),
        });
        parts.path_and_query = Some(path);
        Uri::from_parts(parts).expect("the scheme, authority and path are set")
    }

    /// Returns the path of the Unix socket, or `None` for a TCP address.
    pub(crate) fn socket(&self) -> Option<&Path> {
        match self {
            Address::Tcp(_) | Address::Tls(_) => None,
            Address::Unix(path) => Some(path),
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Tcp(authority) => write!(f, "http://{authority}"),
            Address::Tls(authority) => write!(f, "https://{authority}"),
            Address::Unix(path) => write!(f, "unix://{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_must_be_host_and_port_or_socket() {
        for (url, expected) in [
            ("http://127.0.0.1:7480", "http://127.0.0.1:7480"),
            ("http://127.0.0.1:7480/", "http://127.0.0.1:7480"),
            ("http://[::1]:7480", "http://[::1]:7480"),
            ("http://db.example:80", "http://db.example:80"),
            ("https://db.example:7480", "https://db.example:7480"),
            ("unix:///run/kvd.sock", "unix:///run/kvd.sock"),
            ("unix:/run/my kvd.sock", "unix:///run/my kvd.sock"),
        ] {
            assert_eq!(Address::parse(url).unwrap().to_string(), expected);
        }

        for (url, reason) in [
            ("", "use the form http://HOST:PORT"),
            ("127.0.0.1:7480", "use the form http://HOST:PORT"),
            ("localhost:7480", "use the form http://HOST:PORT"),
            ("ftp://localhost:7480", "use the form http://HOST:PORT"),
            ("https://localhost", "expected a port from 1 to 65535; use the form http://HOST:PORT"),
            ("unix:kvd.sock", "use the form unix:///PATH/TO/SOCKET"),
            ("unix://kvd.sock", "use the form unix:///PATH/TO/SOCKET"),
            ("unix:///run/", "use the form unix:///PATH/TO/SOCKET"),
            ("unix:", "use the form unix:///PATH/TO/SOCKET"),
            ("http://", "the URL is malformed; use the form http://HOST:PORT"),
            ("http://:7480", "the host is missing; use the form http://HOST:PORT"),
            ("http://localhost", "expected a port from 1 to 65535; use the form http://HOST:PORT"),
            ("http://localhost:0", "expected a port from 1 to 65535; use the form http://HOST:PORT"),
            ("http://localhost:99999", "expected a port from 1 to 65535; use the form http://HOST:PORT"),
            ("http://a:b@localhost:7480", "a user name or password is not allowed; use the form http://HOST:PORT"),
            ("http://localhost:7480/v1", "unexpected text after the port; use the form http://HOST:PORT"),
            ("http://localhost:7480/?a=b", "unexpected text after the port; use the form http://HOST:PORT"),
            ("http://localhost:7480/#a", "unexpected text after the port; use the form http://HOST:PORT"),
            ("http://local host:7480", "the URL is malformed; use the form http://HOST:PORT"),
        ] {
            match Address::parse(url) {
                Err(Error::BadUrl { reason: actual, .. }) => assert_eq!(actual, reason, "{url}"),
                other => panic!("{url}: {other:?}"),
            }
        }
    }

    #[test]
    fn local_addresses_are_recognized() {
        for (url, is_local) in [
            ("http://localhost:1", true),
            ("https://127.0.0.2:1", true),
            ("http://[::1]:1", true),
            ("unix:///run/kvd.sock", true),
            ("http://10.0.0.5:1", false),
            ("https://localhost.example:1", false),
        ] {
            assert_eq!(Address::parse(url).unwrap().is_local(), is_local, "{url}");
        }
    }
}
