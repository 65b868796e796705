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
//! including the port. Some proxies remove the port from `Host`. The names then suffice if the browser itself reports a
//! same-origin request, which it does only for HTTPS and loopback addresses.
//!
//! A page from an origin in `http.allowed_origins` skips the origin check, but not the host check. `cors` lets it read the
//! responses.
//!
//! A link on another site may open the web console's page, which contains no data and cannot be framed. The console's files
//! are served regardless of `Origin`, so that the console can start and show why a proxy makes its requests fail.
//!
//! Probes are served under any host name, because orchestrators use names that the server cannot know. Such a request
//! may come from a rebound page, so its response must not contain details.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::OnceLock;

use http::{Method, Version};

use super::code::{BAD_HEADER, CROSS_SITE, UNKNOWN_HOST};
use super::console::{self, ConsoleRequest};
use super::headers::{FieldValue, Header, Headers};
use super::problem::Problem;
use super::request::RequestHead;

/// A longer authority is not remembered.
const REMEMBERED_BYTES_MAX: usize = 256;

/// The liveness and readiness probes, which are served under any host name.
const PROBES: [&str; 2] = ["/healthz", "/readyz"];

/// The host names that clients may use to address this server, and the origins of the web pages that may use it.
#[derive(Clone, Debug)]
pub struct HostAllowlist {
    /// The allowed hosts in addition to localhost.
    hosts: Vec<Host>,
    /// The allowed origins in addition to the server's own.
    origins: Vec<String>,
    /// The first authorities that were allowed. Clients use only a few, and comparing is much cheaper than parsing.
    remembered: [OnceLock<Box<[u8]>>; 8],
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
        let hosts = hosts.into_iter().map(|text| read(text.as_ref())).collect::<Result<_, _>>()?;
        Ok(HostAllowlist { hosts, origins: Vec::new(), remembered: Default::default() })
    }

    /// Allows requests from web pages with these origins. Each origin must satisfy [`is_origin`].
    pub fn with_origins(self, origins: &[String]) -> HostAllowlist {
        HostAllowlist { origins: origins.to_vec(), ..self }
    }

    /// Returns the request's `Origin` header if there is exactly one, and it names an allowed origin.
    pub fn listed_origin<'h>(&self, headers: &Headers<'h>) -> Option<FieldValue<'h>> {
        if self.origins.is_empty() {
            return None;
        }

        let mut origins = headers.get_all(Header::Origin);
        let origin = origins.next()?;
        let is_listed = self.origins.iter().any(|listed| listed.as_bytes().eq_ignore_ascii_case(origin.as_bytes()));
        (is_listed && origins.next().is_none()).then_some(origin)
    }

    /// Checks the host and origin of a request. Fails with 400 for a missing or malformed `Host`, 421 for a host that
    /// is not allowed, and 403 for a cross-site request.
    #[inline]
    pub fn check(&self, head: &RequestHead<'_>) -> Result<Admission, Problem> {
        let headers = &head.headers;
        let is_ordinary = !headers.contains_any(&[Header::Origin, Header::SecFetchSite])
            && !headers.is_repeated(Header::Host)
            && head.authority().is_none();
        if is_ordinary && headers.get(Header::Host).is_some_and(|host| self.is_remembered(host.as_bytes())) {
            return Ok(Admission::Full);
        }
        self.check_fully(head)
    }

    fn check_fully(&self, head: &RequestHead<'_>) -> Result<Admission, Problem> {
        let RequestHead { version, method, path, ref headers, .. } = *head;
        let mut hosts = headers.get_all(Header::Host);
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

        let (authority, is_ours) = match head.authority() {
            // The authority of an absolute-form target overrides Host (RFC 9112, section 3.2).
            Some(authority) => (authority, self.is_allowed(authority)),
            // Browsers always send `Host`, so a health probe without it cannot come from a web page.
            None => (host.unwrap_or_default(), is_host_ours || host.is_none() && is_probe(method, path)),
        };
        if !is_ours && !is_probe(method, path) {
            return Err(unknown_host(authority));
        }

        if self.listed_origin(headers).is_none() {
            check_same_origin(authority, head)?;
        }
        Ok(if is_ours { Admission::Full } else { Admission::ProbeOnly })
    }

    /// Returns whether the authority in a `Host` header is allowed.
    fn is_allowed(&self, authority: &str) -> bool {
        if self.is_remembered(authority.as_bytes()) {
            return true;
        }

        let is_listed = self.is_listed(authority);
        if is_listed
            && authority.len() <= REMEMBERED_BYTES_MAX
            && let Some(slot) = self.remembered.iter().find(|slot| slot.get().is_none())
        {
            slot.get_or_init(|| authority.as_bytes().into());
        }
        is_listed
    }

    #[inline]
    fn is_remembered(&self, authority: &[u8]) -> bool {
        self.remembered.iter().map_while(OnceLock::get).any(|remembered| **remembered == *authority)
    }

    fn is_listed(&self, authority: &str) -> bool {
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

/// Returns whether `text` is an origin in the form that browsers send: a scheme, a host, and a port unless it is the scheme's
/// default.
pub fn is_origin(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    let Some((scheme, authority)) = text.split_once("://") else { return false };
    let Some((host, port)) = split_port(authority) else { return false };

    let in_scheme = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    let is_scheme = !scheme.is_empty() && scheme.bytes().all(in_scheme);
    let is_default_port = matches!((scheme, port), ("http", "80") | ("https", "443"));
    let is_port = host == authority || port.parse::<u16>().is_ok() && !is_default_port;
    is_scheme && Host::read(host).is_some() && is_port
}

/// Fails with 403 if a request comes from a page of another origin.
fn check_same_origin(authority: &str, head: &RequestHead<'_>) -> Result<(), Problem> {
    if from_other_site(head.method, &head.headers) && !console::is_navigation(head) {
        let detail = "cross-origin requests from web pages are not allowed, unless the page's origin is in \
                      http.allowed_origins on the server";
        return Err(Problem::new(CROSS_SITE, detail));
    }

    let Some(origin) = other_origin(authority, &head.headers) else { return Ok(()) };
    if ConsoleRequest::parse(head).is_some() {
        return Ok(());
    }
    let detail = format!(
        "the page's origin {origin:?} does not match the Host header {authority:?}: make the reverse proxy pass on Host \
         with its port (in nginx, proxy_set_header Host $http_host), or add the origin to http.allowed_origins"
    );
    Err(Problem::new(CROSS_SITE, detail))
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
fn from_other_site(method: &Method, headers: &Headers<'_>) -> bool {
    headers.get_all(Header::SecFetchSite).any(|site| match site.as_bytes() {
        b"same-origin" => false,
        b"none" => !method.is_safe(),
        _ => true,
    })
}

/// Returns the value of an `Origin` header that names anything other than this server. The scheme is ignored, because a proxy
/// may terminate TLS.
fn other_origin<'h>(authority: &str, headers: &Headers<'h>) -> Option<&'h str> {
    let is_own = |origin: &str| {
        let Some(page) = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://")) else {
            return false;
        };
        if page.eq_ignore_ascii_case(authority) {
            return true;
        }

        let lacks_only_port = split_port(page).is_some_and(|(host, _)| host.eq_ignore_ascii_case(authority));
        lacks_only_port && headers.get(Header::SecFetchSite).is_some_and(|site| site == "same-origin")
    };
    headers.get_all(Header::Origin).map(|origin| origin.to_str().unwrap_or_default()).find(|origin| !is_own(origin))
}
