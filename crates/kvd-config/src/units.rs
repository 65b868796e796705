//! Serde adapters for sizes, durations and addresses in the configuration.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};

use serde::de::Unexpected;
use serde::{Deserialize, Deserializer, de};

use super::address::{Address, TLS, UNIX};
use super::advertised::Advertised;
use super::available_memory::{AUTO, AvailableMemory};

/// A size in bytes: an integer, or a string such as `64MiB` (powers of 1024) or `64MB` (powers of 1000).
pub(super) mod size {
    use bytesize::ByteSize;
    use serde::{Deserializer, Serializer};

    use super::IntegerVisitor;

    pub(crate) fn serialize<S: Serializer>(bytes: &usize, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(*bytes as u64)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
        deserializer.deserialize_any(IntegerVisitor {
            expected: "a size: bytes, or a number with a unit such as \"64MiB\" or \"64MB\"",
            from_text: parse,
        })
    }

    pub(super) fn parse(text: &str) -> Option<usize> {
        usize::try_from(text.parse::<ByteSize>().ok()?.as_u64()).ok()
    }
}

/// Deserializes a size, a percentage of the available memory such as `75%`, `auto` or `none`. `auto` gives the usual share,
/// which `load` lowers once it knows whether the server is a cluster member.
pub(super) fn memory_limit<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<usize>, D::Error> {
    let bytes = deserializer.deserialize_any(IntegerVisitor {
        expected: "a size: bytes, a number with a unit such as \"4GiB\", a percentage above 0 and up to 100 such as \"75%\", \
                   \"auto\" or \"none\"",
        from_text: |text| match text {
            "none" => Some(usize::MAX),
            AUTO => Some(AvailableMemory::detect().usual_bytes()),
            _ if text.contains('%') => AvailableMemory::detect().share(text),
            _ => size::parse(text).filter(|bytes| *bytes != usize::MAX),
        },
    })?;
    Ok((bytes != usize::MAX).then_some(bytes))
}

/// Deserializes a non-negative integer.
pub(super) fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
    deserializer.deserialize_any(IntegerVisitor { expected: "a whole number", from_text: |_| None })
}

/// Deserializes a non-negative integer, or a string that `from_text` converts to an integer.
struct IntegerVisitor {
    /// The description of valid values, for error messages.
    expected: &'static str,
    from_text: fn(&str) -> Option<usize>,
}

impl de::Visitor<'_> for IntegerVisitor {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<usize, E> {
        usize::try_from(number).map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<usize, E> {
        (self.from_text)(text).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

/// Returns a warning if `text` is a duration with the unit `M`, which means months and is easily taken for minutes.
pub fn months_warning(text: &str) -> Option<String> {
    let duration = humantime::parse_duration(text).ok()?;
    let mut units = text.split(|character: char| !character.is_alphabetic());
    if !units.any(|unit| unit == "M") {
        return None;
    }

    let days = duration.as_secs() / (24 * 60 * 60);
    let minutes = text.replace('M', "m");
    let months = text.replace('M', "months");
    Some(format!(
        "M means months, so {text:?} is about {days} days. Write {minutes:?} for minutes, or {months:?} for months"
    ))
}

/// A duration with a unit, such as `500ms`, `10s` or `5m`.
pub(super) mod duration {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(*duration))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        humantime::parse_duration(&text).map_err(|error| {
            de::Error::custom(format_args!("expected a duration such as \"10s\" or \"5m\", found {text:?}: {error}"))
        })
    }
}

/// A duration with a unit, or `none`.
pub(super) mod duration_or_none {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer, de};

    const NONE: &str = "none";

    pub(crate) fn serialize<S: Serializer>(duration: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
        match duration {
            None => serializer.serialize_str(NONE),
            Some(duration) => super::duration::serialize(duration, serializer),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
        let text = String::deserialize(deserializer)?;
        if text == NONE {
            return Ok(None);
        }
        humantime::parse_duration(&text).map(Some).map_err(|error| {
            de::Error::custom(format_args!(
                "expected \"none\" or a duration such as \"10s\" or \"1h\", found {text:?}: {error}"
            ))
        })
    }
}

/// File permission bits in octal, such as `0660`.
pub(super) mod mode {
    use serde::{Deserialize, Deserializer, Serializer, de};

    /// Read, write and execute permission for owner, group and others.
    const MODE_MAX: u32 = 0o777;

    pub(crate) fn serialize<S: Serializer>(mode: &u32, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{mode:04o}"))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u32, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mode = u32::from_str_radix(&text, 8).ok().filter(|mode| *mode <= MODE_MAX);
        mode.ok_or_else(|| de::Error::custom(format_args!("expected an octal mode such as \"0660\", found {text:?}")))
    }
}

/// Keyspace notification classes, in the syntax of Redis's `notify-keyspace-events`.
pub(super) mod events {
    use kvd_resp::events::Events;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(events: &Events, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(events)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Events, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

/// A string or a list of strings.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected HOST:PORT, tls:HOST:PORT or unix:PATH, or a list of them")]
enum OneOrMany {
    One(String),
    Many(Vec<String>),
}

/// Deserializes HOST:PORT, tls:HOST:PORT or unix:PATH, or a list of them. A host name expands to all its addresses.
pub(super) fn addresses<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Address>, D::Error> {
    let texts = match OneOrMany::deserialize(deserializer)? {
        OneOrMany::One(text) => vec![text],
        OneOrMany::Many(texts) => texts,
    };
    let mut addresses = Vec::new();
    for text in texts {
        addresses.extend(resolve(&text)?);
    }
    Ok(addresses)
}

/// Deserializes HOST:PORT or tls:HOST:PORT, or a list of them, without resolving host names.
pub(super) fn advertised<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Advertised>, D::Error> {
    let texts = match OneOrMany::deserialize(deserializer)? {
        OneOrMany::One(text) => vec![text],
        OneOrMany::Many(texts) => texts,
    };
    texts.into_iter().map(|text| Advertised::try_from(text).map_err(de::Error::custom)).collect()
}

/// One or more listen addresses, or `off` for none.
pub(super) mod addresses_or_off {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::{Address, OneOrMany};

    const OFF: &str = "off";

    pub(crate) fn serialize<S: Serializer>(addresses: &[Address], serializer: S) -> Result<S::Ok, S::Error> {
        match addresses {
            [] => serializer.serialize_str(OFF),
            [address] => serializer.collect_str(address),
            several => several.serialize(serializer),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Address>, D::Error> {
        let texts = match OneOrMany::deserialize(deserializer)? {
            OneOrMany::One(text) if text == OFF => Vec::new(),
            OneOrMany::One(text) => vec![text],
            OneOrMany::Many(texts) => texts,
        };
        let addresses = texts.iter().map(|text| super::resolve::<de::value::Error>(text));
        let addresses: Result<Vec<_>, _> = addresses.collect();
        addresses.map(|addresses| addresses.concat()).map_err(de::Error::custom)
    }
}

/// Resolves HOST:PORT, tls:HOST:PORT or unix:PATH to listen addresses.
pub(super) fn resolve<E: de::Error>(text: &str) -> Result<Vec<Address>, E> {
    if let Some(path) = text.strip_prefix(UNIX) {
        if path.is_empty() || path.ends_with('/') {
            return Err(E::custom(format_args!("expected a socket path such as unix:/run/kvd.sock, found {text:?}")));
        }
        return Ok(vec![Address::Unix(path.into())]);
    }

    let (address, to_address): (_, fn(SocketAddr) -> Address) = match text.strip_prefix(TLS) {
        Some(address) => (address, Address::Tls),
        None => (text, Address::Tcp),
    };

    // A bare port binds to loopback. Listening on all interfaces must be requested explicitly.
    if let Ok(port) = address.strip_prefix(':').unwrap_or(address).parse::<u16>() {
        return Ok(vec![to_address((Ipv4Addr::LOCALHOST, port).into())]);
    }
    address.to_socket_addrs().map(|addresses| addresses.map(to_address).collect()).map_err(|error| {
        E::custom(format_args!(
            "expected a listen address (HOST:PORT, tls:HOST:PORT or unix:PATH), found {text:?}: {error}"
        ))
    })
}
