//! Writes REST responses as one JSON document or as NDJSON.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::{self, Write};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_client::{Bytes, Found, GetItem, ItemMeta, Key, Revision};
use kvd_rest::body::{Format, Message};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

/// The unparsed items of a response, or the results of a transaction.
#[derive(Deserialize)]
struct Items<'a> {
    #[serde(borrow, alias = "results")]
    items: Option<Vec<&'a RawValue>>,
}

/// Encodes bytes as the REST API does: as text if they are UTF-8, and otherwise in base64 under a name that ends in `_b64`.
pub(crate) fn json_field((name, bytes): (&str, &[u8])) -> (String, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), Value::from(text)),
        Err(_) => (format!("{name}_b64"), Value::from(STANDARD.encode(bytes))),
    }
}

/// Encodes an mget item without its value.
pub(crate) fn item_without_value(key: &Key<'static>, meta: Option<&ItemMeta>) -> io::Result<Vec<u8>> {
    Ok(serde_json::to_vec(&stripped(key, meta)?)?)
}

/// Encodes an mget response without its values and its top-level revision.
pub(crate) fn items_without_values(entries: &[(Key<'static>, Option<ItemMeta>)]) -> io::Result<Vec<u8>> {
    let items: Vec<_> = entries.iter().map(|(key, meta)| stripped(key, meta.as_ref())).collect::<Result<_, _>>()?;
    Ok(serde_json::to_vec(&serde_json::json!({ "items": items }))?)
}

fn stripped(key: &Key<'_>, meta: Option<&ItemMeta>) -> io::Result<Map<String, Value>> {
    let item = GetItem { key: key.borrow(), found: meta.map(|meta| Found { meta: meta.clone(), value: Bytes::new() }) };
    let mut item: Map<String, Value> = serde_json::from_slice(&item.encode(Format::Json, false))?;
    item.shift_remove("value");
    Ok(item)
}

/// Encodes an object with a key and one additional field.
pub(crate) fn key_with(key: &Key<'_>, field: &str, value: Value) -> io::Result<Vec<u8>> {
    let mut fields = stripped(key, None)?;
    fields.shift_remove("found");
    fields.insert(field.to_owned(), value);
    Ok(serde_json::to_vec(&fields)?)
}

/// Adds the per-partition `revisions` field to a JSON object, as the server does for a response from several
/// partitions. Also sets `revision` to the highest of those revisions, because the object may merge several pages of
/// results.
pub(super) fn with_revisions<'t>(text: &'t [u8], revisions: &BTreeMap<u16, Revision>) -> io::Result<Cow<'t, [u8]>> {
    let Some(highest) = revisions.values().max() else { return Ok(text.into()) };
    let mut fields: Map<String, Value> = serde_json::from_slice(text)?;
    let revisions = revisions.iter().map(|(partition, revision)| (partition.to_string(), Value::from(revision.0)));
    fields.insert("revision".to_owned(), highest.0.into());
    fields.insert("revisions".to_owned(), Value::Object(revisions.collect()));
    Ok(serde_json::to_vec(&fields)?.into())
}

/// Writes a JSON document followed by a newline.
pub(crate) fn document(out: &mut impl Write, text: &[u8]) -> io::Result<()> {
    out.write_all(text)?;
    out.write_all(b"\n")
}

/// Writes a value as one line of JSON.
pub(crate) fn serialized(out: &mut impl Write, value: &impl serde::Serialize) -> io::Result<()> {
    document(out, &serde_json::to_vec(value)?)
}

/// Writes one line per item, or the whole document if it has no list of items.
pub(crate) fn lines(out: &mut impl Write, text: &[u8]) -> io::Result<()> {
    let Items { items: Some(items) } = serde_json::from_slice(text)? else {
        return document(out, text);
    };
    items.into_iter().try_for_each(|item| document(out, item.get().as_bytes()))
}

#[cfg(test)]
mod tests {
    use kvd_client::{Epoch, Etag, Revision};

    use super::*;

    #[test]
    fn ndjson_has_one_line_per_item() {
        let lines = |text: &str| {
            let mut out = Vec::new();
            lines(&mut out, text.as_bytes()).unwrap();
            String::from_utf8(out).unwrap()
        };
        assert_eq!(
            lines(r#"{"revision":3,"items":[{"key":"b","size":1},{"key":"a"}]}"#),
            "{\"key\":\"b\",\"size\":1}\n{\"key\":\"a\"}\n"
        );
        assert_eq!(lines(r#"{"revision":3,"items":[]}"#), "");
        assert_eq!(lines(r#"{"deleted":2,"missing":1}"#), "{\"deleted\":2,\"missing\":1}\n");
    }

    #[test]
    fn metadata_is_an_mget_item_without_its_value() {
        let etag = Etag { epoch: Epoch(0xe1b2_c3d4), revision: Revision(57) };
        let meta = ItemMeta { etag: Some(etag), size: 3, ttl_ms: None, content_type: None };
        let key = |bytes: &'static [u8]| Key::new(bytes).unwrap();
        let entries = [(key(b"a\n"), Some(meta)), (key(b"\xff\0"), None)];
        let text = String::from_utf8(items_without_values(&entries).unwrap()).unwrap();
        let expected = concat!(
            r#"{"items":[{"key":"a\n","found":true,"revision":57,"etag":"e1b2c3d4-57","size":3,"#,
            r#""content_type":"application/octet-stream"},{"key_b64":"/wA=","found":false}]}"#
        );
        assert_eq!(text, expected);
    }
}
