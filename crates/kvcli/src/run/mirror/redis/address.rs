//! The URL, credentials and TLS settings of a Redis server. No message quotes the URL, because it can contain a password.

use std::cell::{Cell, RefCell};
use std::env;
use std::fmt::{self, Display, Formatter};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use percent_encoding::percent_decode_str;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, RootCertStore};

use crate::exit::{Exit, Failure};
use crate::flags::RedisOptions;

const DEFAULT_PORT: u16 = 6379;

/// The part that a store has in a command. Messages name the store by it.
#[derive(Clone, Copy)]
pub(in crate::run::mirror) enum Role {
    Source,
    Target,
}

impl Role {
    pub(in crate::run::mirror) fn flag(self) -> &'static str {
        match self {
            Role::Source => "--from",
            Role::Target => "--to",
        }
    }
}

impl Display for Role {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Source => "the source",
            Role::Target => "the target",
        })
    }
}

/// An address that a cluster lists for one of its members.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) host: String,
    pub(super) port: u16,
    /// The host name that the member announces, which need not resolve.
    pub(super) hostname: Option<String>,
}

/// Displays as a URL without the user name and the password.
#[derive(Clone)]
pub(in crate::run::mirror) struct Address {
    /// A name or an IP address, without brackets.
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Option<Vec<u8>>,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) role: Role,
    /// Whether the operator has stated that the databases which the server refuses to select have no keys.
    pub(super) skips_refused_databases: bool,
    /// The names for which the server's certificate is accepted. The last one is the host in the user's URL.
    pub(super) tls_names: Vec<String>,
    /// The index of the name with which the last handshake has succeeded.
    pub(super) tls_name_index: Cell<usize>,
    /// The cluster's members, through which the mirror continues if this server fails.
    members: Rc<RefCell<Vec<Endpoint>>>,
}

impl Address {
    pub(in crate::run::mirror) fn is_redis(url: &str) -> bool {
        let scheme = url.split_once("://").map_or("", |(scheme, _)| scheme).to_ascii_lowercase();
        scheme.starts_with("redis") || scheme.starts_with("valkey")
    }

    /// Parses the URL of a source. Returns `None` for the URL of a kvd store.
    pub(in crate::run::mirror) fn parse(url: &str, options: &RedisOptions) -> Result<Option<Address>, Failure> {
        Address::require_use_of(options, &[url])?;
        Address::parse_as(Role::Source, url, options)
    }

    /// Fails if an option applies to none of the URLs. The first URL is the source.
    pub(in crate::run::mirror) fn require_use_of(options: &RedisOptions, urls: &[&str]) -> Result<(), Failure> {
        if (options.source_cacert.is_some() || options.source_cert.is_some()) && !urls.iter().copied().any(uses_tls) {
            return Err(Failure::usage("--source-cacert and --source-cert apply only to a rediss:// URL"));
        }
        if options.skip_refused_databases && !urls.first().is_some_and(|source| Address::is_redis(source)) {
            return Err(Failure::usage("--skip-refused-databases applies only to a Redis source"));
        }
        Ok(())
    }

    /// Parses `redis://[USER[:PASSWORD]@]HOST[:PORT]`. Returns `None` for the URL of a kvd store.
    pub(in crate::run::mirror) fn parse_as(
        role: Role,
        url: &str,
        options: &RedisOptions,
    ) -> Result<Option<Address>, Failure> {
        let invalid = |reason| invalid(role, reason);
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        let uses_tls = uses_tls(url);
        if !Address::is_redis(url) {
            return Ok(None);
        }
        if !uses_tls && !matches!(&*scheme, "redis" | "valkey") {
            return Err(invalid("its scheme is not supported"));
        }

        let (credentials, location) = rest.rsplit_once('@').unwrap_or(("", rest));
        if rest.contains('?') {
            return Err(invalid("it cannot have a query, and a `?` in a password must be written as %3F"));
        }
        let (authority, path) = location.split_once('/').unwrap_or((location, ""));
        if !matches!(path, "" | "0") {
            return Err(invalid("a mirror copies all databases, so the URL cannot select one"));
        }
        let (host, port) = host_and_port(authority).ok_or_else(|| invalid("its host or port is malformed"))?;

        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let decode = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        let variable = env::var_os("REDISCLI_AUTH").filter(|password| !password.is_empty());
        Ok(Some(Address {
            host: host.to_owned(),
            port,
            user: decode(user),
            password: decode(password).or(variable.map(|password| password.into_vec())),
            tls: uses_tls.then(|| tls_config(options)).transpose()?,
            role,
            skips_refused_databases: options.skip_refused_databases,
            tls_names: vec![host.to_owned()],
            tls_name_index: Cell::new(0),
            members: Rc::default(),
        }))
    }

    /// Returns the address of another member of the cluster, with the same credentials.
    pub(super) fn at(&self, host: &str, port: u16) -> Address {
        let members = self.members.borrow();
        let member = members.iter().find(|member| member.host == host && member.port == port);

        let mut tls_names = vec![host.to_owned()];
        tls_names.extend(member.and_then(|member| member.hostname.clone()));
        tls_names.extend(self.tls_names.last().cloned());
        tls_names.dedup();
        Address { host: host.to_owned(), port, tls_names, tls_name_index: Cell::new(0), ..self.clone() }
    }

    /// Works like [`Address::at`], for an address as it is displayed.
    pub(super) fn at_url(&self, url: &str) -> Option<Address> {
        let (host, port) = host_and_port(url.split_once("://")?.1)?;
        Some(self.at(host, port))
    }

    /// Adds the current members in front of the former ones.
    pub(super) fn remember_members(&self, current: Vec<Endpoint>) {
        let mut members = self.members.borrow_mut();
        members.retain(|member| !current.contains(member));
        members.splice(..0, current);
    }

    pub(super) fn forget_members_except(&self, current: Vec<Endpoint>) {
        self.members.replace(current);
    }

    pub(super) fn known_members_except(&self, excluded: &[Endpoint]) -> Vec<Address> {
        let members = self.members.borrow();
        members
            .iter()
            .filter(|member| !excluded.contains(member))
            .map(|member| self.at(&member.host, member.port))
            .collect()
    }
}

impl Display for Address {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Address { host, port, .. } = self;
        let scheme = if self.tls.is_some() { "rediss" } else { "redis" };
        if host.contains(':') { write!(f, "{scheme}://[{host}]:{port}") } else { write!(f, "{scheme}://{host}:{port}") }
    }
}

fn uses_tls(url: &str) -> bool {
    url.split_once("://").is_some_and(|(scheme, _)| matches!(&*scheme.to_ascii_lowercase(), "rediss" | "valkeys"))
}

fn invalid(role: Role, reason: &str) -> Failure {
    Failure::usage(format!("the URL in {} is invalid: {reason}", role.flag()))
        .hint("use redis://[USER@]HOST[:PORT], or rediss:// for TLS, and set REDISCLI_AUTH to the password")
}

fn host_and_port(authority: &str) -> Option<(&str, u16)> {
    let (host, rest) = match authority.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']')?,
        None => authority.split_at(authority.find(':').unwrap_or(authority.len())),
    };
    let port = if rest.is_empty() { DEFAULT_PORT } else { rest.strip_prefix(':')?.parse().ok()? };
    (!host.is_empty()).then_some((host, port))
}

fn tls_config(options: &RedisOptions) -> Result<Arc<ClientConfig>, Failure> {
    let unusable = |error: kvd_tls::FileError| Failure::new(Exit::BadFile, error);
    let readable =
        |path: &Path| kvd_files::expand(if path.as_os_str() == "-" { Path::new("/dev/stdin") } else { path });
    let roots = match &options.source_cacert {
        Some(path) => kvd_tls::read_roots(&readable(path)?).map_err(unusable)?.0,
        None => {
            let mut roots = RootCertStore::empty();
            // Skip system certificates that cannot be loaded or parsed.
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            roots
        }
    };

    let provider = Arc::new(default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
    let builder = builder.expect("the default provider supports the default versions").with_root_certificates(roots);
    let (Some(certificate), Some(key)) = (&options.source_cert, &options.source_key) else {
        return Ok(Arc::new(builder.with_no_client_auth()));
    };

    let identity = kvd_tls::Identity::read(&readable(certificate)?, &readable(key)?, &provider);
    let resolver = SingleCertAndKey::from(identity.map_err(unusable)?.certified_key);
    Ok(Arc::new(builder.with_client_cert_resolver(Arc::new(resolver))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str) -> Result<Option<Address>, Failure> {
        Address::parse(
            url,
            &RedisOptions { source_cacert: None, source_cert: None, source_key: None, skip_refused_databases: false },
        )
    }

    #[test]
    fn only_a_redis_source_can_skip_refused_databases() {
        let options =
            RedisOptions { source_cacert: None, source_cert: None, source_key: None, skip_refused_databases: true };

        assert!(Address::require_use_of(&options, &["redis://old", "http://new"]).is_ok());
        assert!(Address::require_use_of(&options, &["http://old", "redis://new"]).is_err());
    }

    #[test]
    fn urls_are_displayed_without_credentials() {
        for (url, displayed) in [
            ("redis://db", "redis://db:6379"),
            ("REDIS://ada:s%40c/r@t@db:7000/0", "redis://db:7000"),
            ("valkey://:secret@[::1]/", "redis://[::1]:6379"),
        ] {
            assert_eq!(parse(url).unwrap().unwrap().to_string(), displayed);
        }

        let address = parse("redis://ada:s%40c/r@t@db").unwrap().unwrap();
        assert_eq!((address.user.unwrap(), address.password.unwrap()), (b"ada".to_vec(), b"s@c/r@t".to_vec()));
        assert!(parse("redis:7480").unwrap().is_none());
    }
}
