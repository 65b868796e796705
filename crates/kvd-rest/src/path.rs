//! Encodes and decodes keys in URLs. A key is percent-encoded after `/v1/keys/`, or base64url-encoded after `/v1/k64/`.
//! Other routes have the same two forms, such as `/v1/ttl/` and `/v1/ttl64/`. If a base64url path has no key, the key
//! is in the `Kvd-Key` header.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvd_types::{Key, KeyTooLong};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};

use super::headers::{Header, Headers};

pub(crate) const PATH_PREFIX: &str = "/v1/keys/";

pub(crate) const BASE64_PREFIX: &str = "/v1/k64/";

/// The representation of the empty key. It is unambiguous, because no base64 string has length 1.
const BASE64_EMPTY: &str = "-";

/// The header that carries a base64url key that is too long for a URL.
pub const KVD_KEY: &str = "kvd-key";

/// The longest key that is percent-encoded, in bytes. For longer keys, base64url is shorter unless few bytes need
/// escaping.
const PATH_KEY_BYTES_MAX: usize = 1024;

/// The longest key that is sent in a URL. It takes 64,171 bytes in base64url, which leaves the rest of
/// [`kvd_types::URL_BYTES_MAX`] for the scheme and host that a proxy needs.
pub(crate) const URL_KEY_BYTES_MAX: usize = 47 << 10;

/// The characters to percent-encode: all except the unreserved characters of RFC 3986.
pub(crate) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The characters to escape in a path, where `/` is left as it is.
const RESERVED_IN_PATH: &AsciiSet = &RESERVED.remove(b'/');

/// The way in which a client sends a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyForm {
    /// A path with a percent-encoded key, such as `/v1/keys/a%20b`.
    Path(String),
    /// A path with a base64url key, such as `/v1/k64/YWI`.
    Base64(String),
    /// The key is too long for a URL, so the command is sent as a batch with one item.
    Body,
}

/// Chooses a form for `key` that URL libraries and proxies do not alter.
pub fn form_for(key: &Key<'_>) -> KeyForm {
    form_after(PATH_PREFIX, BASE64_PREFIX, key)
}

/// Like [`form_for`], but for the route `verb`, such as `ttl` or `members`.
pub fn form_below(verb: &str, key: &Key<'_>) -> KeyForm {
    form_after(&format!("/v1/{verb}/"), &format!("/v1/{verb}64/"), key)
}

/// Returns the path and the [`KVD_KEY`] header value for a key of any length. `verb` is the route name, or `k` for the
/// value itself.
pub fn form_in_header(verb: &str, key: &Key<'_>) -> (String, String) {
    (format!("/v1/{verb}64/"), base64url(key))
}

fn base64url(key: &Key<'_>) -> String {
    if key.is_empty() { BASE64_EMPTY.to_owned() } else { URL_SAFE_NO_PAD.encode(key.as_bytes()) }
}

fn form_after(path_prefix: &str, base64_prefix: &str, key: &Key<'_>) -> KeyForm {
    if let Some(text) = key.as_text().filter(|text| survives_in_path(text)) {
        return KeyForm::Path(format!("{path_prefix}{}", utf8_percent_encode(text, RESERVED_IN_PATH)));
    }
    if key.len() > URL_KEY_BYTES_MAX {
        return KeyForm::Body;
    }
    KeyForm::Base64(base64_prefix.to_owned() + &base64url(key))
}

/// Returns whether a key is safe in a path. URL libraries remove `.` segments, merge slashes, and reject or truncate at
/// control characters.
fn survives_in_path(text: &str) -> bool {
    text.len() <= PATH_KEY_BYTES_MAX
        && !text.bytes().any(|byte| byte.is_ascii_control())
        && text.split('/').all(|segment| !matches!(segment, "" | "." | ".."))
}

/// An error for an invalid key in a URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadKey {
    /// A percent sign is not followed by two hexadecimal digits.
    #[error("the % at byte {position} is not followed by two hexadecimal digits; write a literal percent sign as %25")]
    Escape {
        /// The byte offset in the encoded text.
        position: usize,
    },
    /// The text is not canonical base64url.
    #[error("expected base64url without padding: {0}")]
    Base64(base64::DecodeError),
    /// The base64url key is missing.
    #[error(
        "missing key; write the empty key as {BASE64_EMPTY}, and send a key that is too long for a URL in the \
         Kvd-Key header"
    )]
    NoBase64,
    #[error("duplicate Kvd-Key header")]
    Twice,
    #[error(transparent)]
    TooLong(#[from] KeyTooLong),
}

/// Percent-decodes the key after `/v1/keys/` exactly once. The key is borrowed if it has no escapes.
pub fn decode(raw: &str) -> Result<Key<'_>, BadKey> {
    Ok(Key::new(unescape(raw.as_bytes())?)?)
}

/// Decodes the base64url key after `/v1/k64/`.
pub fn decode_base64url(raw: &str) -> Result<Key<'static>, BadKey> {
    match raw {
        "" => Err(BadKey::NoBase64),
        BASE64_EMPTY => Ok(Key::empty()),
        _ => Ok(Key::new(URL_SAFE_NO_PAD.decode(raw).map_err(BadKey::Base64)?)?),
    }
}

/// Decodes the key in the [`KVD_KEY`] header, if the header is present.
pub(crate) fn key_in_header(headers: &Headers<'_>) -> Option<Result<Key<'static>, BadKey>> {
    let mut values = headers.get_all(Header::KvdKey);
    let value = values.next()?;
    if values.next().is_some() {
        return Some(Err(BadKey::Twice));
    }
    // The lossy conversion is harmless, because invalid UTF-8 is also invalid base64.
    Some(decode_base64url(&String::from_utf8_lossy(value.as_bytes())))
}

/// Percent-decodes once, rejecting the malformed escapes that `percent_decode` would pass through.
pub(crate) fn unescape(raw: &[u8]) -> Result<Cow<'_, [u8]>, BadKey> {
    // A vector search takes too long to start for the names and values of a query.
    let has_escape = if raw.len() < 8 { raw.contains(&b'%') } else { memchr::memchr(b'%', raw).is_some() };
    if !has_escape {
        return Ok(Cow::Borrowed(raw));
    }

    let begins_no_escape = |position: &usize| match raw.get(position + 1..position + 3) {
        Some(digits) => !digits.iter().all(u8::is_ascii_hexdigit),
        None => true,
    };
    let mut signs = raw.iter().enumerate().filter(|&(_, &byte)| byte == b'%').map(|(position, _)| position);
    match signs.find(begins_no_escape) {
        Some(position) => Err(BadKey::Escape { position }),
        None => Ok(percent_decode(raw).into()),
    }
}
