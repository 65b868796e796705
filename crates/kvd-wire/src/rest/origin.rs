//! Keeps web pages away from a server that trusts whoever can connect: checked before routing, for every method.
//!
//! | what a page could try | what stops it |
//! |---|---|
//! | fetch the server by its address | `Sec-Fetch-Site` and `Origin` name the page, and it is another site |
//! | let its own name point to this machine (DNS rebinding) | `Host` is that name, and the name is not ours |
//! | send a form | the same, and batches are JSON or CBOR, which no form sends |
//!
//! A port in `Host` is not compared with ours: rebinding needs a name of the attacker's, whatever the port, while a forwarded
//! port (ssh, containers) is an honest use. A page on another port of the same host is another origin, and its `Origin` says
//! so: that one must equal `Host`, port included. Who the client is, is not decided here.
//!
//! Probes are served under any host name, because orchestrators use names that the server cannot know. Such a request may come
//! from a rebound page, so its response must not contain details.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::header::{HOST, ORIGIN};
use http::{HeaderMap, HeaderName, Method, Uri, Version};

use super::code::{BAD_HEADER, CROSS_SITE, UNKNOWN_HOST};
use super::problem::Problem;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Asked by machines that know an address alone, or not even that.
const PROBES: [&str; 2] = ["/healthz", "/readyz"];

/// The names under which this server may be addressed.
#[derive(Clone, Debug)]
pub struct Access {
    /// Besides localhost.
    hosts: Vec<Host>,
}

/// What stands before the port. Names are compared without regard to case.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    /// Whichever it is: no page can have an address lead elsewhere.
    Address,
    /// In lower case.
    Name(String),
    /// Every name with this suffix, which is in lower case and starts with a dot. Configured as `*.example`.
    Subdomains(String),
}

/// What a request that has passed [`Access::check`] may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Admission {
    /// Whatever its client is authorized to do.
    Full,
    /// It is a probe under an unknown host name, and may learn only the probe's status.
    ProbeOnly,
}

/// A configured host that no `Host` header can equal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{host:?} is no host; write a name or an address, with or without a port")]
pub struct InvalidHost {
    /// What was configured.
    pub host: String,
}

impl Access {
    /// Takes listen addresses and allowed hosts as they are written: `db.example`, `*.example`, `10.0.0.5:7480`, `[::1]:7480`.
    /// Localhost and addresses need no mention.
    ///
    /// # Errors
    /// [`InvalidHost`] names the first that is none.
    pub fn new(hosts: impl IntoIterator<Item: AsRef<str>>) -> Result<Access, InvalidHost> {
        let read = |text: &str| {
            let bare_v6 = text.parse::<Ipv6Addr>().ok().map(|_| Host::Address);
            let host = bare_v6.or_else(|| split_port(text).and_then(|(host, _)| Host::read_configured(host)));
            host.ok_or_else(|| InvalidHost { host: text.to_owned() })
        };
        Ok(Access { hosts: hosts.into_iter().map(|text| read(text.as_ref())).collect::<Result<_, _>>()? })
    }

    /// Whether a request may come in.
    ///
    /// # Errors
    /// 400 when the request names no host as HTTP has it, 421 for one that is not ours, 403 for a page of another site.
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
            return Err(Problem::new(BAD_HEADER, "Host comes twice"));
        }
        if host.is_none() && version >= Version::HTTP_11 {
            return Err(Problem::new(BAD_HEADER, "the request has no Host"));
        }
        let is_host_ours = host.is_some_and(|host| self.is_ours(host));
        if !is_host_ours && host.is_some_and(|host| !is_authority(host)) {
            return Err(Problem::new(BAD_HEADER, "Host is a name or an address, with or without a port"));
        }
        let (authority, is_ours) = match uri.authority() {
            // In the absolute form of a target it stands for Host (RFC 9112, section 3.2).
            Some(named) => (named.as_str(), self.is_ours(named.as_str())),
            // Browsers always send Host, so a probe without it does not come from a page.
            None => (host.unwrap_or_default(), is_host_ours || host.is_none() && is_probe(method, uri.path())),
        };
        if !is_ours && !is_probe(method, uri.path()) {
            return Err(unknown_host(authority));
        }
        if from_other_site(method, headers) || from_other_origin(authority, headers) {
            return Err(Problem::new(CROSS_SITE, "web pages of other origins may not use this server"));
        }
        Ok(if is_ours { Admission::Full } else { Admission::ProbeOnly })
    }

    /// Whether an authority, as a `Host` header has it, is this server.
    pub(super) fn is_ours(&self, authority: &str) -> bool {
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
    /// Reads a configured host without its port. A wildcard needs a domain: `*` alone would allow DNS rebinding.
    fn read_configured(text: &str) -> Option<Host> {
        let Some(domain) = text.strip_prefix("*.") else { return Host::read(text) };
        match Host::read(domain)? {
            Host::Name(domain) if !domain.starts_with('.') => Some(Host::Subdomains(format!(".{domain}"))),
            _ => None,
        }
    }

    /// Whether this configured host allows the host of a request.
    fn matches(&self, requested: &Host) -> bool {
        match (self, requested) {
            (Host::Subdomains(suffix), Host::Name(name)) => name.len() > suffix.len() && name.ends_with(suffix),
            _ => self == requested,
        }
    }

    /// Reads a host without its port. IPv6 stands in brackets.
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
        "expected localhost, an IP address or a name in http.allowed_hosts as the host, found {name:?}: add the name to \
         http.allowed_hosts (KVD_HTTP__ALLOWED_HOSTS) on the server, or connect by IP address"
    );
    Problem::new(UNKNOWN_HOST, detail)
}

/// Whether a balancer asks if there is a server; some ask by OPTIONS.
fn is_probe(method: &Method, path: &str) -> bool {
    PROBES.contains(&path) || method == Method::OPTIONS && matches!(path, "/" | "*")
}

/// Whether this can be a host at all, ours or not.
fn is_authority(text: &str) -> bool {
    let in_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=%".contains(&byte);
    let is_escape =
        |rest: &str| matches!(rest.as_bytes(), [a, b, ..] if a.is_ascii_hexdigit() && b.is_ascii_hexdigit());
    let is_name = |host: &str| host.bytes().all(in_name) && host.split('%').skip(1).all(is_escape);
    let is_host = |host: &str| Host::read(host).is_some() || !host.is_empty() && is_name(host);
    split_port(text).is_some_and(|(host, _)| is_host(host))
}

/// Host and port of an authority; none when what follows the last colon is no port.
fn split_port(authority: &str) -> Option<(&str, &str)> {
    match authority.rsplit_once(':') {
        Some((_, after)) if after.ends_with(']') => Some((authority, "")),
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => Some((host, port)),
        Some(_) => None,
        None => Some((authority, "")),
    }
}

/// What a browser says of the page that sends the request. No header means no browser.
fn from_other_site(method: &Method, headers: &HeaderMap) -> bool {
    headers.get_all(SEC_FETCH_SITE).iter().any(|site| match site.as_bytes() {
        b"same-origin" => false,
        b"none" => !method.is_safe(),
        _ => true,
    })
}

/// Whether there is an `Origin` other than the server itself. The scheme is left to whoever ends TLS before us.
fn from_other_origin(authority: &str, headers: &HeaderMap) -> bool {
    headers.get_all(ORIGIN).iter().any(|origin| {
        let origin = origin.to_str().unwrap_or_default();
        let page = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
        page.is_none_or(|page| !page.eq_ignore_ascii_case(authority))
    })
}
