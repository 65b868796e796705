//! Reads the JSON documents of other stores: Consul and etcd (from their command-line clients or HTTP APIs), and wrangler's
//! bulk files. Metadata that kvd cannot store is reported in a note.

use std::collections::BTreeMap;

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine as _};
use kvd_client::Set;
use kvd_types::Ttl;
use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};

use super::detect::EXPORT_ETCD;
use super::item::{Item, Items, bad};
use super::json::check_syntax;
use super::omitted::Partial;
use super::{Files, key};
use crate::exit::Failure;
use crate::flags::FileFormat;

const LINE_BREAKS: [char; 2] = ['\r', '\n'];

/// The kind of JSON dump, detected from the start of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dump {
    Etcd,
    /// A JSON array exported by Consul or by Cloudflare's wrangler tool. Unless the user has named the format, the fields of
    /// the items show which tool wrote it.
    List(Option<FileFormat>),
    /// A list of keys without values, as Consul returns for `?keys`.
    KeyNames,
}

impl Dump {
    pub(super) fn of(text: &[u8]) -> Option<Dump> {
        let head: Vec<u8> = text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).take(16).collect();
        // An etcd response normally starts with `header`, but starts with `count` if it was piped through `jq
        // --sort-keys`.
        if head.starts_with(b"{\"header\":{") || head.starts_with(b"{\"count\":") {
            Some(Dump::Etcd)
        } else if head.starts_with(b"[\"") && !text.contains(&b'\t') {
            Some(Dump::KeyNames)
        } else if head.starts_with(b"[{") || head == b"[]" {
            Some(Dump::List(None))
        } else {
            None
        }
    }

    /// Parses the document and returns its pairs.
    pub(super) fn items(self, file: &str, text: &[u8], partial: &Partial, files: &mut Files) -> Result<Items, Failure> {
        check_syntax(file, text)?;

        let mut note = |count: usize, what: &str| {
            if count > 0 {
                files.notes.push(format!("{file}: {what}: {count}"));
            }
        };

        let sets = match self {
            Dump::Etcd => parse_etcd(file, text, partial, &mut note)?,
            Dump::KeyNames => {
                return Err(bad(file, "expected keys with values, found a JSON list of strings")
                    .hint("if it comes from Consul, request /v1/kv/?recurse instead of ?keys"));
            }
            Dump::List(format) if is_consul_response(text, format) => parse_consul_response(file, text, &mut note)?,
            Dump::List(format) => parse_list(file, text, format, &mut note, &mut files.doubts, &mut files.warnings)?,
        };
        Ok(Box::new(sets.into_iter().map(|set| Ok(Item { set, location: None }))))
    }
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
    text: &[u8],
    partial: &Partial,
    note: &mut dyn FnMut(usize, &str),
) -> Result<Vec<Set<'static>>, Failure> {
    let hint = "an object that starts with `header` or `count` is read as a response of etcd; to store each property as a \
                key, use --format json";
    let Etcd { kvs, more, count, .. } = serde_json::from_slice(text).map_err(|error| bad(file, error).hint(hint))?;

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
    kvs.iter().map(|pair| set(file, decode(file, &pair.key)?, decode(file, &pair.value)?, Ttl::None)).collect()
}

/// An entry in the response to Consul's `GET /v1/kv/`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConsulEntry {
    key: String,
    /// The value in base64.
    #[serde(deserialize_with = "text_or_null")]
    value: String,
    #[serde(default)]
    flags: u64,
}

/// Returns whether the JSON is a Consul API response. Without `--format consul`, it needs the `Flags` field, because other
/// programs also write `Key` and `Value` fields but do not encode values in base64.
fn is_consul_response(text: &[u8], format: Option<FileFormat>) -> bool {
    let field = if format == Some(FileFormat::Consul) { "Key" } else { "Flags" };
    let entries = serde_json::from_slice::<Vec<BTreeMap<String, IgnoredAny>>>(text);
    entries.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.contains_key(field)))
}

fn parse_consul_response(
    file: &str,
    text: &[u8],
    note: &mut dyn FnMut(usize, &str),
) -> Result<Vec<Set<'static>>, Failure> {
    let entries: Vec<ConsulEntry> = serde_json::from_slice(text).map_err(|error| bad(file, error))?;
    note(entries.iter().filter(|entry| entry.flags != 0).count(), "keys imported without their flags");
    let of_entry = |entry: ConsulEntry| set(file, entry.key.into_bytes(), decode(file, &entry.value)?, Ttl::None);
    entries.into_iter().map(of_entry).collect()
}

/// An item of `consul kv export` or of a wrangler bulk file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListedPair {
    key: String,
    #[serde(deserialize_with = "text_or_null")]
    value: String,
    /// Consul's per-key flags. Consul's exports always have the field, but `consul kv import` does not need it.
    flags: Option<u64>,
    namespace: Option<IgnoredAny>,
    partition: Option<IgnoredAny>,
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
}

/// An item whose value must not be null.
#[derive(Deserialize)]
struct TextValue {
    #[serde(rename = "value")]
    _value: String,
}

/// Returns the format of a list, or `None` if it could be in either format.
fn format_of_list(pairs: &[ListedPair]) -> Option<FileFormat> {
    /// The length above which text is unlikely to be valid base64 by chance, as `true` is.
    const WORD_BYTES_MAX: usize = 20;

    if pairs.iter().any(ListedPair::has_wrangler_field) {
        return Some(FileFormat::Wrangler);
    }

    let is_base64 = pairs.iter().all(|pair| decode_wrapped(&pair.value).is_ok());
    if pairs.iter().any(ListedPair::has_consul_field) {
        return is_base64.then_some(FileFormat::Consul);
    }

    let looks_encoded = |ListedPair { value, .. }: &ListedPair| {
        let is_text = decode_wrapped(value).is_ok_and(|bytes| !bytes.is_empty() && str::from_utf8(&bytes).is_ok());
        is_text || value.trim_end().ends_with('=') || value.len() > WORD_BYTES_MAX
    };
    if is_base64 && pairs.iter().any(looks_encoded) { None } else { Some(FileFormat::Wrangler) }
}

fn parse_list(
    file: &str,
    text: &[u8],
    format: Option<FileFormat>,
    note: &mut dyn FnMut(usize, &str),
    doubts: &mut Vec<String>,
    warnings: &mut Vec<String>,
) -> Result<Vec<Set<'static>>, Failure> {
    let pairs: Vec<ListedPair> = serde_json::from_slice(text).map_err(|error| bad(file, error))?;
    let flagged = pairs.iter().filter(|pair| pair.flags.is_some_and(|flags| flags != 0)).count();
    note(flagged, "keys imported without their flags");
    note(pairs.iter().filter(|pair| pair.metadata.is_some()).count(), "keys imported without their metadata");

    let format = format.or_else(|| format_of_list(&pairs));
    let is_consul = format == Some(FileFormat::Consul) || pairs.iter().any(ListedPair::has_consul_field);
    if !is_consul && pairs.iter().any(|pair| pair.value.is_empty()) {
        // Only Consul writes an empty value as null. In other lists, null more likely stands for a missing value.
        serde_json::from_slice::<Vec<TextValue>>(text).map_err(|error| bad(file, error))?;
    }

    if format.is_none() && pairs.iter().any(|pair| pair.flags.is_none()) {
        // Text with line breaks is too often plain text to justify a question.
        let is_wrapped = pairs.iter().any(|pair| pair.value.contains(LINE_BREAKS));
        let messages = if is_wrapped && !pairs.iter().any(ListedPair::has_consul_field) { warnings } else { doubts };
        messages.push(format!(
            "{file}: values without `flags` are read as text, although they may be base64; add --format consul to decode them, \
             or --format wrangler to keep them"
        ));
    }

    let of_pair = |pair: ListedPair| {
        let is_base64 = format == Some(FileFormat::Consul) || pair.base64 == Some(true) || pair.flags.is_some();
        let value = if is_base64 { decode(file, &pair.value)? } else { pair.value.into_bytes() };
        let ttl = match (pair.expiration, pair.expiration_ttl) {
            (_, Some(s)) => Ttl::Ms(s.saturating_mul(1000)),
            (Some(at_s), None) => Ttl::At(at_s.saturating_mul(1000)),
            (None, None) => Ttl::None,
        };
        set(file, pair.key.into_bytes(), value, ttl)
    };
    pairs.into_iter().map(of_pair).collect()
}

/// Decodes base64 that may have line breaks, which the `base64` program inserts after 76 characters.
fn decode_wrapped(text: &str) -> Result<Vec<u8>, DecodeError> {
    STANDARD.decode(text).or_else(|_| STANDARD.decode(text.replace(LINE_BREAKS, "")))
}

fn decode(file: &str, text: &str) -> Result<Vec<u8>, Failure> {
    decode_wrapped(text).map_err(|error| bad(file, format!("`{text}` is not valid base64: {error}")))
}

fn set(file: &str, name: Vec<u8>, value: Vec<u8>, ttl: Ttl) -> Result<Set<'static>, Failure> {
    Ok(Set { ttl, ..Set::new(key(name).map_err(|failure| failure.at(file))?, value) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_dumps_are_rejected() {
        for (text, expected) in [
            (r#"[{"key":"a"}]"#, "missing field `value`"),
            (r#"[{"key":"a","value":null}]"#, "invalid type: null"),
            (r#"[{"key":"a","value":"1","ttl":"30s"}]"#, "unknown field `ttl`"),
            (r#"[{"key":"a","value":"%","flags":0}]"#, "`%` is not valid base64"),
            (r#"{"header":{},"kvs":[{"value":"YQ=="}]}"#, "missing field `key`"),
            (r#"{"header":{},"members":[]}"#, "unknown field `members`"),
            (r#"{"header":{},"count":"3"}"#, "only 0 of the 3 keys"),
            (r#"{"header":{},"kvs":[{"key":"YQ=="}],"count":1}"#, "overwrites existing keys with empty values"),
            (r#"[{"Key":"a","Value":"text"}]"#, "unknown field `Key`"),
            (r#"[{"Key":"a","Flags":0}]"#, "missing field `Value`"),
            (r#"["a","b"]"#, "list of strings"),
        ] {
            let dump = Dump::of(text.as_bytes()).unwrap();
            let Err(failure) = dump.items("f", text.as_bytes(), &Partial::default(), &mut Files::default()) else {
                panic!("{text}")
            };
            let message = failure.error.unwrap().to_string();
            assert!(message.starts_with("f: ") && message.contains(expected), "{message}");
        }
    }
}
