//! An entry of `resp.advertise` or `sentinel.advertise`: an address that is announced to Redis clients instead of a listen
//! address. The host is not resolved, because it may only exist in the clients' network.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::address::TLS;

/// `HOST:PORT` or `tls:HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Advertised {
    /// A name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
    /// True if the address is announced to clients on TLS connections, and false if it is for plaintext connections.
    pub is_tls: bool,
}

impl Advertised {
    fn parse(text: &str) -> Option<Advertised> {
        let (host, port) = text.strip_prefix(TLS).unwrap_or(text).rsplit_once(':')?;
        let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let is_name =
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let host = bracketed.unwrap_or(host);
        let is_valid = match host.parse::<IpAddr>() {
            Ok(ip) => !ip.is_unspecified() && ip.is_ipv6() == bracketed.is_some(),
            Err(_) => is_name,
        };

        let port = port.parse().ok().filter(|port| is_valid && *port != 0)?;
        Some(Advertised { host: host.to_owned(), port, is_tls: text.starts_with(TLS) })
    }
}

impl TryFrom<String> for Advertised {
    type Error = String;

    fn try_from(text: String) -> Result<Advertised, String> {
        Advertised::parse(&text).ok_or_else(|| {
            format!("expected an address that clients can connect to, as HOST:PORT or tls:HOST:PORT, found {text:?}")
        })
    }
}

impl fmt::Display for Advertised {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Advertised { host, port, is_tls } = self;
        let prefix = if *is_tls { TLS } else { "" };
        if host.contains(':') { write!(f, "{prefix}[{host}]:{port}") } else { write!(f, "{prefix}{host}:{port}") }
    }
}

impl From<Advertised> for String {
    fn from(advertised: Advertised) -> String {
        advertised.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_clients_can_connect_to_are_accepted() {
        for text in ["db1.example:6379", "tls:db1.example:6380", "203.0.113.7:1", "tls:[2001:db8::1]:6380"] {
            assert_eq!(Advertised::parse(text).unwrap().to_string(), text);
        }

        for text in
            ["", "db1", ":1", "tls:6380", "db1:0", "0.0.0.0:1", "[::]:1", "::1:1", "[db1]:1", "a b:1", "unix:/a"]
        {
            assert_eq!(Advertised::parse(text), None, "{text}");
        }
    }
}
