//! Protects the server against cross-site requests and DNS rebinding. The check runs before routing, for every method,
//! and does not authenticate the client.
//!
//! | Attack by a web page | Defense |
//! |---|---|
//! | Fetching the server's address | `Sec-Fetch-Site` or `Origin` shows that the request is cross-site |
//! | DNS rebinding | `Host` contains the attacker's name, which is not allowed |
//! | Submitting a form | The same checks apply, and forms cannot send JSON or CBOR media types |
//!
//! The port in `Host` is ignored: rebinding needs an attacker's name on any port, and port forwarding (ssh, containers)
//! is legitimate. A page on another port of the same host is a different origin, so `Origin` must equal `Host`,
//! including the port.
//!
//! A link on another site may open the web console's page, which contains no data and cannot be framed.
//!
//! Probes are served under any host name, because orchestrators use names that the server cannot know. Such a request
//! may come from a rebound page, so its response must not contain details.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderName, Method, Uri, Version};

use super::code::{BAD_HEADER, CROSS_SITE, UNKNOWN_HOST};
use super::console;
use super::problem::Problem;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The liveness and readiness probes, which are served under any host name.
const PROBES: [&str; 2] = ["/healthz", "/readyz"];

/// The host names that clients may use to address this server.
#[derive(Clone, Debug)]
pub struct HostAllowlist {
    /// The allowed hosts in addition to localhost.
    hosts: Vec<Host>,
}

/// A host without its port. Names are compared case-insensitively.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    /// Any IP address. IP addresses are always allowed, because DNS rebinding requires a host name.
    Address,
    /// A host name in lower case.
    Name(String),
    /// Every name with this suffix, which is in lower case and starts with a dot. Configured as `*.example`.
    Subdomains(String),
}

/// The level of access granted to a request that has passed [`HostAllowlist::check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Admission {
    /// The request may do anything that its client is authorized to do.
    Full,
    /// The request is a probe under an unknown host name, and receives only the probe's status.
    ProbeOnly,
}

/// An error for a configured host that no `Host` header could match.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid host {host:?}: expected a name or an IP address, with an optional port")]
pub struct InvalidHost {
    pub host: String,
}

impl HostAllowlist {
    /// Parses listen addresses and allowed hosts such as `db.example`, `*.example`, `10.0.0.5:7480` and `[::1]:7480`.
    /// Localhost and IP addresses are always allowed. Returns [`InvalidHost`] for the first invalid entry.
    pub fn new(hosts: impl IntoIterator<Item: AsRef<str>>) -> Result<HostAllowlist, InvalidHost> {
        let read = |text: &str| {
            let bare_v6 = text.parse::<Ipv6Addr>().ok().map(|_| Host::Address);
            let host = bare_v6.or_else(|| split_port(text).and_then(|(host, _)| Host::read_configured(host)));
            host.ok_or_else(|| InvalidHost { host: text.to_owned() })
        };
        Ok(HostAllowlist { hosts: hosts.into_iter().map(|text| read(text.as_ref())).collect::<Result<_, _>>()? })
    }

    /// Checks the host and origin of a request. Fails with 400 for a missing or malformed `Host`, 421 for a host that
    /// is not allowed, and 403 for a cross-site request.
    pub fn check(
        &self,
        version: Version,
        method: &Method,
        uri: &Uri,
        headers: &HeaderMap,
    ) -> Result<Admission, Problem> {
        let mut hosts = headers.get_all(HOST).iter();
        let host = hosts.next().map(|host| host.to_str().unwrap_or_default());
        if hosts.next().is_some() {
            return Err(Problem::new(BAD_HEADER, "duplicate Host header"));
        }
        if host.is_none() && version >= Version::HTTP_11 {
            return Err(Problem::new(BAD_HEADER, "missing Host header"));
        }

        let is_host_ours = host.is_some_and(|host| self.is_allowed(host));
        if !is_host_ours && host.is_some_and(|host| !is_authority(host)) {
            return Err(Problem::new(
                BAD_HEADER,
                "invalid Host header: expected a name or an IP address, with an \
                 optional port",
            ));
        }

        let (authority, is_ours) = match uri.authority() {
            // The authority of an absolute-form target overrides Host (RFC 9112, section 3.2).
            Some(authority) => (authority.as_str(), self.is_allowed(authority.as_str())),
            // Browsers always send `Host`, so a health probe without it cannot come from a web page.
            None => (host.unwrap_or_default(), is_host_ours || host.is_none() && is_probe(method, uri.path())),
        };
        if !is_ours && !is_probe(method, uri.path()) {
            return Err(unknown_host(authority));
        }

        let is_cross_site = from_other_site(method, headers) || from_other_origin(authority, headers);
        if is_cross_site && !console::is_navigation(method, uri, headers) {
            return Err(Problem::new(CROSS_SITE, "cross-origin requests from web pages are not allowed"));
        }
        Ok(if is_ours { Admission::Full } else { Admission::ProbeOnly })
    }

    /// Returns whether the authority in a `Host` header is allowed.
    pub(super) fn is_allowed(&self, authority: &str) -> bool {
        let Some((host, _)) = split_port(authority) else { return false };
        if host.eq_ignore_ascii_case("localhost") {
            return true;
        }
        match Host::read(host) {
            Some(Host::Address) => true,
            Some(host) => self.hosts.iter().any(|allowed| allowed.matches(&host)),
            None => false,
        }
    }
}

impl Host {
    /// Parses a configured host without its port. A wildcard must include a domain, because `*` alone would allow DNS
    /// rebinding.
    fn read_configured(text: &str) -> Option<Host> {
        let Some(domain) = text.strip_prefix("*.") else { return Host::read(text) };
        match Host::read(domain)? {
            Host::Name(domain) if !domain.starts_with('.') => Some(Host::Subdomains(format!(".{domain}"))),
            _ => None,
        }
    }

    /// Returns whether the host of a request matches this configured host.
    fn matches(&self, requested: &Host) -> bool {
        match (self, requested) {
            (Host::Subdomains(suffix), Host::Name(name)) => name.len() > suffix.len() && name.ends_with(suffix),
            _ => self == requested,
        }
    }

    /// Parses a host without its port. An IPv6 address must be in brackets.
    fn read(text: &str) -> Option<Host> {
        if let Some(v6) = text.strip_prefix('[') {
            return v6.strip_suffix(']')?.parse::<Ipv6Addr>().ok().map(|_| Host::Address);
        }
        if text.parse::<Ipv4Addr>().is_ok() {
            return Some(Host::Address);
        }

        let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        let named = !text.is_empty() && text.bytes().all(is_name);
        named.then(|| Host::Name(text.to_ascii_lowercase()))
    }
}

fn unknown_host(authority: &str) -> Problem {
    let name = split_port(authority).map_or(authority, |(name, _)| name);
    let detail = format!(
        "the host {name:?} is not localhost, an IP address or a name in http.allowed_hosts: add the name to \
         http.allowed_hosts (KVD_HTTP__ALLOWED_HOSTS) on the server, or connect by IP address"
    );
    Problem::new(UNKNOWN_HOST, detail)
}

/// Returns whether a request is a health probe. Some load balancers probe with OPTIONS.
fn is_probe(method: &Method, path: &str) -> bool {
    PROBES.contains(&path) || method == Method::OPTIONS && matches!(path, "/" | "*")
}

/// Returns whether `text` is a syntactically valid host with an optional port.
fn is_authority(text: &str) -> bool {
    let in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=%".contains(&byte);
    let is_escape =
        |rest: &str| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    let is_name = |host: &str| host.bytes().all(in_name) && host.split('%').skip(1).all(is_escape);
    let is_host = |host: &str| Host::read(host).is_some() || !host.is_empty() && is_name(host);
    split_port(text).is_some_and(|(host, _)| is_host(host))
}

/// Splits an authority into host and port. Returns `None` if the port is not numeric.
fn split_port(authority: &str) -> Option<(&str, &str)> {
    match authority.rsplit_once(':') {
        Some((_, after)) if after.ends_with(']') => Some((authority, "")),
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => Some((host, port)),
        Some(_) => None,
        None => Some((authority, "")),
    }
}

/// Returns whether `Sec-Fetch-Site` marks the request as cross-site. Clients other than browsers do not send this
/// header.
fn from_other_site(method: &Method, headers: &HeaderMap) -> bool {
    headers.get_all(SEC_FETCH_SITE).iter().any(|site| match site.as_bytes() {
        b"same-origin" => false,
        b"none" => !method.is_safe(),
        _ => true,
    })
}

/// Returns whether `Origin` names anything other than this server. The scheme is ignored, because a proxy may terminate
/// TLS.
fn from_other_origin(authority: &str, headers: &HeaderMap) -> bool {
    headers.get_all(ORIGIN).iter().any(|origin| {
        let origin = origin.to_str().unwrap_or_default();
        let page = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
        page.is_none_or(|page| !page.eq_ignore_ascii_case(authority))
    })
}
