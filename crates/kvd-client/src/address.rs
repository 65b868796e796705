//! Parses and validates server URLs of the form `http://host:port`, `https://host[:port]` or `unix:///path`. The URL of a
//! server behind a reverse proxy can end in a sub-path, as in `https://host/kvd`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Request, Uri};
use kvd_rest::query;

use crate::Error;

/// The host name in requests over a Unix socket. Every server accepts this name.
const UNIX_HOST: &str = "localhost";

/// The longest sub-path, in bytes. It must fit in a URL together with the longest key that is sent in a path.
const SUB_PATH_BYTES_MAX: usize = 256;

/// The sub-path under which a reverse proxy serves kvd. It is empty, or starts with a slash and does not end with one.
type SubPath = String;

/// A validated server address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp(Authority, SubPath),
    Tls(Authority, SubPath),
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
        if url.contains(['?', '#']) {
            return Err(bad("a query or fragment is not allowed; use the form http://HOST:PORT"));
        }

        let uri: Uri = url.parse().map_err(|_| bad("the URL is malformed; use the form http://HOST:PORT"))?;
        let authority = uri.authority().ok_or_else(|| bad("the host is missing; use the form http://HOST:PORT"))?;
        if authority.as_str().contains('@') {
            return Err(bad("a user name or password is not allowed; use the form http://HOST:PORT"));
        }
        if authority.host().is_empty() {
            return Err(bad("the host is missing; use the form http://HOST:PORT"));
        }

        let sub_path = uri.path().trim_end_matches('/').to_owned();
        if matches!(sub_path.as_str(), "/v1" | "/ui") {
            return Err(bad("omit /v1 and /ui; use the form http://HOST:PORT"));
        }
        if sub_path.len() > SUB_PATH_BYTES_MAX {
            return Err(bad("the path is longer than 256 bytes"));
        }

        // A proxy usually listens on the default port of the scheme. A plain `http://HOST` more likely lacks kvd's own port.
        let uses_default_port = (is_tls || !sub_path.is_empty()) && authority.as_str() == authority.host();
        if !uses_default_port && authority.port_u16().is_none_or(|port| port == 0) {
            return Err(bad("expected a port from 1 to 65535; use the form http://HOST:PORT"));
        }

        Ok(if is_tls { Address::Tls(authority.clone(), sub_path) } else { Address::Tcp(authority.clone(), sub_path) })
    }

    /// Returns whether the server is on this machine, so that requests do not cross the network.
    pub(crate) fn is_local(&self) -> bool {
        let (Address::Tcp(authority, _) | Address::Tls(authority, _)) = self else { return true };
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost")
            || host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }

    /// Replaces the path in a request with its full URL on this server. If the sub-path makes the URL too long, the query
    /// moves to a header.
    pub(crate) fn resolve<B>(&self, request: &mut Request<B>) {
        let mut path = request.uri().path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/"));
        if let Address::Tcp(_, sub_path) | Address::Tls(_, sub_path) = self
            && !sub_path.is_empty()
        {
            let (target, header) = query::into_target(format!("{sub_path}{path}"));
            path = target.try_into().expect("both paths are valid, and together they fit in a URL");
            request.headers_mut().extend(header);
        }

        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(if matches!(self, Address::Tls(..)) { Scheme::HTTPS } else { Scheme::HTTP });
        parts.authority = Some(match self {
            Address::Tcp(authority, _) | Address::Tls(authority, _) => authority.clone(),
            Address::Unix(_) => Authority::from_static(UNIX_HOST),
        });
        parts.path_and_query = Some(path);
        *request.uri_mut() = Uri::from_parts(parts).expect("the scheme, authority and path are set");
    }

    /// Returns the path of the Unix socket, or `None` for a TCP address.
    pub(crate) fn socket(&self) -> Option<&Path> {
        match self {
            Address::Tcp(..) | Address::Tls(..) => None,
            Address::Unix(path) => Some(path),
        }
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Tcp(authority, sub_path) => write!(f, "http://{authority}{sub_path}"),
            Address::Tls(authority, sub_path) => write!(f, "https://{authority}{sub_path}"),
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
            ("http://db.example:8080/a/kvd/", "http://db.example:8080/a/kvd"),
            ("https://db.example/", "https://db.example"),
            ("https://db.example/kvd", "https://db.example/kvd"),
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
            ("http://localhost:7480/v1", "omit /v1 and /ui; use the form http://HOST:PORT"),
            ("http://localhost:7480/ui/", "omit /v1 and /ui; use the form http://HOST:PORT"),
            ("http://localhost:99999/kvd", "expected a port from 1 to 65535; use the form http://HOST:PORT"),
            (&format!("http://localhost/{}", "a".repeat(256)), "the path is longer than 256 bytes"),
            ("http://localhost:7480/?a=b", "a query or fragment is not allowed; use the form http://HOST:PORT"),
            ("http://localhost:7480/#a", "a query or fragment is not allowed; use the form http://HOST:PORT"),
            ("http://local host:7480", "the URL is malformed; use the form http://HOST:PORT"),
        ] {
            match Address::parse(url) {
                Err(Error::BadUrl { reason: actual, .. }) => assert_eq!(actual, reason, "{url}"),
                other => panic!("{url}: {other:?}"),
            }
        }
    }

    #[test]
    fn sub_path_precedes_the_route_and_can_move_the_query_to_a_header() {
        let resolve = |path: &str| {
            let mut request = Request::get(path).body(()).unwrap();
            Address::parse("https://db.example/kvd/").unwrap().resolve(&mut request);
            request
        };
        assert_eq!(resolve("/v1/keys?prefix=a").uri(), "https://db.example/kvd/v1/keys?prefix=a");

        let query = "a".repeat(kvd_types::URL_BYTES_MAX - "/v1/keys?".len());
        let long = resolve(&format!("/v1/keys?{query}"));
        assert_eq!(long.uri(), "https://db.example/kvd/v1/keys?query=header");
        assert_eq!(long.headers()["kvd-query"], query);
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
