//! Reads the JSON documents of other stores: Consul and etcd (from their command-line clients or HTTP APIs), and wrangler's
//! bulk files. Metadata that kvd cannot store is reported in a note.

use std::collections::{BTreeMap, HashMap};

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine as _};
use kvd_client::Set;
use kvd_types::Ttl;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};

use super::item::{Item, Items, bad};
use super::json::check_syntax;
use super::omitted::Partial;
use super::{Files, key};
use crate::escape::escape;
use crate::exit::Failure;
use crate::flags::FileFormat;

const EXPORT_ETCD: &str = "run `etcdctl get --prefix '' -w json | kvcli import -`";

/// The times from 2001 to 5138. A number outside them is a duration, or is not in seconds.
const EXPIRATIONS_S: std::ops::Range<u64> = 1_000_000_000..100_000_000_000;

/// Returns whether a JSON document is a list, or a response of etcd.
pub(super) fn is_dump(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Response {
        #[serde(rename = "header")]
        _header: BTreeMap<String, IgnoredAny>,
    }
    is_list(text) || serde_json::from_str::<Response>(text).is_ok()
}

fn is_list(text: &str) -> bool {
    text.trim_start().starts_with('[')
}

/// Parses the document and returns its pairs. Without a `format`, the fields of a list must show which program wrote it.
pub(super) fn items(
    file: String,
    text: &str,
    format: Option<FileFormat>,
    partial: &Partial,
    files: &mut Files,
) -> Result<Items, Failure> {
    check_syntax(&file, text.as_bytes())?;
    let mut note = |count: usize, what: &str| {
        if count > 0 {
            files.notes.push(format!("{file}: {what}: {count}"));
        }
    };

    if format.is_none() && !is_list(text) {
        let pairs = parse_etcd(&file, text, partial, &mut note)?;
        return Ok(Box::new(pairs.into_iter().map(move |pair| {
            let name = decode(&pair.key)
                .map_err(|error| bad(&file, format!("the key `{}` is not base64: {error}", pair.key)))?;
            item(&file, name, pair.value, true, Ttl::None)
        })));
    }

    let pairs = parse_list(&file, text, format)?;
    let flagged = pairs.iter().filter(|pair| pair.flags.is_some_and(|flags| flags != 0)).count();
    note(flagged, "keys imported without their flags");
    note(pairs.iter().filter(|pair| pair.metadata.is_some()).count(), "keys imported without their metadata");

    let is_consul = format.map_or_else(|| format_of_list(&file, &pairs), Ok)? == FileFormat::Consul;
    reject_merged_namespaces(&file, &pairs)?;
    Ok(Box::new(pairs.into_iter().map(move |pair| pair.into_item(&file, is_consul))))
}

/// An etcd range response. Unknown fields are rejected, because etcd's other responses also start with a `header`
/// field.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Etcd {
    #[serde(rename = "header")]
    _header: IgnoredAny,
    /// The key-value pairs. etcd omits this field if no key matched.
    #[serde(default)]
    kvs: Vec<EtcdPair>,
    /// Whether etcd truncated the response because of the request's limit.
    #[serde(default)]
    more: bool,
    /// The number of keys in the requested range.
    #[serde(default, deserialize_with = "int64")]
    count: i64,
}

/// Deserializes an integer from a JSON number, as `etcdctl` writes it, or from a decimal string, as etcd's HTTP API
/// does.
fn int64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    number.ok_or_else(|| D::Error::custom(format!("expected an integer, found {value}")))
}

/// Deserializes a value. Go programs such as Consul write an empty value as null.
fn text_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

/// A key-value pair in base64. etcd omits the value if it is empty.
#[derive(Deserialize)]
struct EtcdPair {
    key: String,
    #[serde(default, deserialize_with = "text_or_null")]
    value: String,
    #[serde(default, deserialize_with = "int64")]
    lease: i64,
}

fn parse_etcd(
    file: &str,
    text: &str,
    partial: &Partial,
    note: &mut dyn FnMut(usize, &str),
) -> Result<Vec<EtcdPair>, Failure> {
    let hint =
        "an object with a `header` is read as a response of etcd; to store each property as a key, use --format json";
    let Etcd { kvs, more, count, .. } = serde_json::from_str(text).map_err(|error| bad(file, error).hint(hint))?;

    let has_no_values = !kvs.is_empty() && kvs.iter().all(|pair| pair.value.is_empty());
    let mut advice = format!("to import all keys and values, {EXPORT_ETCD}");
    let mut no_values = "";
    if has_no_values {
        advice.push_str("; this file would overwrite existing keys with empty values");
        no_values = "has no values (etcdctl omits them with --keys-only). Importing it overwrites existing keys \
             with empty values, unless you use --mode insert";
    }

    if more || usize::try_from(count).is_ok_and(|count| count > kvs.len()) {
        let total = if count > 0 { format!("the {count}") } else { "the".to_owned() };
        let and = if has_no_values { ", and " } else { "" };
        partial.report(
            file,
            &format!("this etcd response has only {} of {total} keys in its range{and}{no_values}", kvs.len()),
            &advice,
        )?;
    } else if has_no_values {
        partial.report(file, &format!("this etcd response {no_values}"), &advice)?;
    }

    let leased = kvs.iter().filter(|pair| pair.lease != 0).count();
    note(leased, "keys imported without an expiry, because the file does not record when their lease ends");
    Ok(kvs)
}

/// An entry in the response to Consul's `GET /v1/kv/`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConsulEntry {
    key: String,
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    flags: Option<u64>,
    namespace: Option<String>,
    partition: Option<String>,
}

/// An item of `consul kv export` or of a wrangler bulk file.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct ListedPair {
    key: String,
    /// Only Consul writes an empty value as null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<String>,
    /// Consul's per-key flags. Consul's exports always have the field, but `consul kv import` does not need it.
    flags: Option<u64>,
    namespace: Option<String>,
    partition: Option<String>,
    base64: Option<bool>,
    /// The expiry time in seconds since the Unix epoch.
    expiration: Option<u64>,
    /// The TTL in seconds. It takes precedence over `expiration`.
    expiration_ttl: Option<u64>,
    metadata: Option<IgnoredAny>,
}

impl ListedPair {
    fn has_consul_field(&self) -> bool {
        self.flags.is_some() || self.namespace.is_some() || self.partition.is_some()
    }

    fn has_wrangler_field(&self) -> bool {
        self.base64.is_some() || self.expiration.or(self.expiration_ttl).is_some() || self.metadata.is_some()
    }

    fn into_item(self, file: &str, is_consul: bool) -> Result<Item, Failure> {
        let error = |reason: &str| bad(&location(file, self.key.as_bytes()), reason);
        if is_consul && self.has_wrangler_field() {
            return Err(error("found a field of wrangler in a file that is read as Consul's"));
        }
        if !is_consul && self.has_consul_field() {
            return Err(error("found a field of Consul in a file that is read as wrangler's"));
        }
        if !is_consul && self.value.is_none() {
            return Err(error("the value is null").hint(r#"write "" for an empty value, or add --format consul"#));
        }

        let ttl = match (self.expiration, self.expiration_ttl) {
            (_, Some(0)) => return Err(error("`expiration_ttl` must be at least 1")),
            (_, Some(s)) => Ttl::Ms(s.saturating_mul(1000)),
            (Some(at_s), None) if EXPIRATIONS_S.contains(&at_s) => Ttl::At(at_s * 1000),
            (Some(number), None) => {
                return Err(error(&format!("expected `expiration` in seconds since 1970, found {number}"))
                    .hint("use `expiration_ttl` for a number of seconds from now"));
            }
            (None, None) => Ttl::None,
        };
        let is_base64 = is_consul || self.base64 == Some(true);
        item(file, self.key.into_bytes(), self.value.unwrap_or_default(), is_base64, ttl)
    }
}

fn parse_list(file: &str, text: &str, format: Option<FileFormat>) -> Result<Vec<ListedPair>, Failure> {
    let Ok(entries) = serde_json::from_str::<Vec<ConsulEntry>>(text) else {
        return serde_json::from_str(text).map_err(|error| bad(file, error));
    };

    // Other programs also write `Key` and `Value`, but do not encode the values in base64.
    if let Some(first) = entries.first()
        && format != Some(FileFormat::Consul)
        && entries.iter().all(|entry| entry.flags.is_none())
    {
        return Err(bad(&location(file, first.key.as_bytes()), "found `Key` and `Value` without Consul's `Flags`")
            .hint("use --format consul to decode the values as base64, or rename the fields to `key` and `value`"));
    }

    let convert = |ConsulEntry { key, value, flags, namespace, partition }| ListedPair {
        key,
        value,
        flags,
        namespace,
        partition,
        ..ListedPair::default()
    };
    Ok(entries.into_iter().map(convert).collect())
}

fn format_of_list(file: &str, pairs: &[ListedPair]) -> Result<FileFormat, Failure> {
    if pairs.iter().any(ListedPair::has_consul_field) {
        return Ok(FileFormat::Consul);
    }
    if pairs.iter().any(ListedPair::has_wrangler_field) {
        return Ok(FileFormat::Wrangler);
    }

    // Short text is often valid base64 by chance, but rarely ends with padding.
    let values =
        || pairs.iter().filter_map(|pair| Some((&pair.key, pair.value.as_deref().filter(|text| !text.is_empty())?)));
    let are_all_base64 = values().all(|(_, value)| decode(value).is_ok());
    match values().find(|(_, value)| are_all_base64 || value.trim_end().ends_with('=') && decode(value).is_ok()) {
        Some((name, _)) => {
            Err(bad(&location(file, name.as_bytes()), "cannot determine whether the value is text or base64")
                .hint("use --format consul to decode the values, or --format wrangler to store them as they are"))
        }
        None => Ok(FileFormat::Wrangler),
    }
}

/// Rejects a key that Consul has in two namespaces or partitions, because kvd could keep only one of the values.
fn reject_merged_namespaces(file: &str, pairs: &[ListedPair]) -> Result<(), Failure> {
    if pairs.iter().all(|pair| pair.namespace.is_none() && pair.partition.is_none()) {
        return Ok(());
    }

    let mut places = HashMap::new();
    for pair in pairs {
        let place = (&pair.partition, &pair.namespace);
        if places.insert(&pair.key, place).is_some_and(|earlier| earlier != place) {
            return Err(bad(&location(file, pair.key.as_bytes()), "it is in more than one namespace or partition")
                .hint("export each namespace separately, and import it with its own --prefix or --db"));
        }
    }
    Ok(())
}

/// Decodes base64 that may have line breaks, which the `base64` program inserts after 76 characters.
fn decode(text: &str) -> Result<Vec<u8>, DecodeError> {
    STANDARD.decode(text.replace(['\r', '\n'], ""))
}

fn location(file: &str, name: &[u8]) -> String {
    format!("{file}: the key `{}`", escape(name))
}

fn item(file: &str, name: Vec<u8>, value: String, is_base64: bool, ttl: Ttl) -> Result<Item, Failure> {
    let value = if is_base64 { decode(&value) } else { Ok(value.into_bytes()) };
    let value =
        value.map_err(|error| bad(&location(file, &name), format!("the value is not valid base64: {error}")))?;
    let name = key(name).map_err(|failure| failure.at(file))?;
    Ok(Item { set: Set { ttl, ..Set::new(name, value) }, location: Some(file.to_owned()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_dumps_are_rejected() {
        for (text, expected) in [
            (r#"[{"key":"a"}]"#, "missing field `value`"),
            (r#"[{"key":"a","value":null}]"#, "the key `a`: the value is null"),
            (r#"[{"key":"a","value":"1","ttl":"30s"}]"#, "unknown field `ttl`"),
            (r#"[{"key":"a","value":"%","flags":0}]"#, "the key `a`: the value is not valid base64"),
            (r#"{"header":{},"kvs":[{"value":"YQ=="}]}"#, "missing field `key`"),
            (r#"{"header":{},"members":[]}"#, "unknown field `members`"),
            (r#"{"header":{},"count":"3"}"#, "only 0 of the 3 keys"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="}],"count":1}"#, "overwrites existing keys with empty values"),
            (r#"[{"Key":"a","Value":"text"}]"#, "the key `a`: found `Key` and `Value` without"),
            (r#"["a","b"]"#, "expected an object with a key and a value"),
        ] {
            assert!(is_dump(text), "{text}");
            let items = items("f".into(), text, None, &Partial::default(), &mut Files::default());
            let failure = items.and_then(Iterator::collect::<Result<Vec<_>, _>>).unwrap_err();
            let message = failure.error.unwrap().to_string();
            assert!(message.starts_with("f: ") && message.contains(expected), "{message}");
        }
    }
}
