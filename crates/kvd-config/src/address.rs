//! Parsing and formatting of listen addresses: TCP, TLS or Unix socket.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The prefix of a Unix socket path.
pub(super) const UNIX: &str = "unix:";

/// The prefix of an address that requires TLS.
pub(super) const TLS: &str = "tls:";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Address {
    /// `127.0.0.1:7480`
    Tcp(SocketAddr),
    /// `tls:0.0.0.0:7480`
    Tls(SocketAddr),
    /// `unix:/run/kvd.sock`
    Unix(PathBuf),
}

impl Address {
    /// Returns the TCP address, or `None` for a Unix socket.
    pub fn tcp(&self) -> Option<SocketAddr> {
        match self {
            Address::Tcp(address) | Address::Tls(address) => Some(*address),
            Address::Unix(_) => None,
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp(address) => write!(f, "{address}"),
            Address::Tls(address) => write!(f, "{TLS}{address}"),
            Address::Unix(path) => write!(f, "{UNIX}{}", path.display()),
        }
    }
}

/// Parses the `Display` format. Host names are not resolved here.
impl FromStr for Address {
    type Err = std::net::AddrParseError;

    fn from_str(text: &str) -> Result<Address, Self::Err> {
        if let Some(path) = text.strip_prefix(UNIX) {
            return Ok(Address::Unix(path.into()));
        }
        match text.strip_prefix(TLS) {
            Some(address) => address.parse().map(Address::Tls),
            None => text.parse().map(Address::Tcp),
        }
    }
}

impl TryFrom<String> for Address {
    type Error = std::net::AddrParseError;

    fn try_from(text: String) -> Result<Address, Self::Error> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}
