//! Parses and builds URL queries. Parameters are percent-decoded once, after `query_encoding` has rewritten each `+` that a
//! client sent to `%20`. Unknown and duplicate parameters are rejected. `single_key` handles the parameters of single-key routes.

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use kvd_types::{
    Command, Cursor, Epoch, Key, KeyTooLong, LIST_ITEMS_DEFAULT, List, ListSorted, ListValues, Revision, URL_BYTES_MAX,
};
use percent_encoding::{percent_encode, utf8_percent_encode};

use super::code::{BAD_CURSOR, BAD_HEADER, BAD_QUERY};
use super::headers::{Header, Headers};
use super::path::{RESERVED, decode_base64url, unescape};
use super::problem::Problem;

/// The maximum number of parameters. It exceeds what any route accepts, and bounds the search for duplicates.
const FIELDS_MAX: usize = 16;

/// The first character of a sorted list's cursor. It never appears in unsorted cursors.
const SORTED_CURSOR: u8 = b'~';

/// The separator before the ID of the cached key list in a sorted cursor. It is not in the base64url alphabet and needs
/// no escaping.
const REST: u8 = b'.';

/// The header that carries a query that is too long for a URL. The URL's query is then [`IN_HEADER`].
const KVD_QUERY: HeaderName = HeaderName::from_static("kvd-query");

/// The placeholder query of a request that sends its real query in the `Kvd-Query` header. A server that does not
/// support the header rejects this placeholder.
const IN_HEADER: &str = "query=header";

/// The longest percent-encoded key in a query, in bytes. Longer keys are sent in base64url.
const PLAIN_BYTES_MAX: usize = 1024;

/// Returns the request target for `url`, moving the query to a header if the URL is too long.
pub fn into_target(url: String) -> (String, Option<(HeaderName, HeaderValue)>) {
    match url.split_once('?') {
        Some((path, query)) if url.len() > URL_BYTES_MAX => {
            let query = HeaderValue::from_str(query).expect("a query is visible ASCII");
            (format!("{path}?{IN_HEADER}"), Some((KVD_QUERY, query)))
        }
        _ => (url, None),
    }
}

/// Adds a parameter to the query of a client's request, whether the query is in the URL or in the header.
pub(super) fn add_field<B>(request: &mut Request<B>, name: &str, value: impl Display) {
    let is_in_header = request.uri().query() == Some(IN_HEADER);
    if is_in_header && let Some(header) = request.headers_mut().get_mut(KVD_QUERY) {
        let query = [header.as_bytes(), format!("&{name}={value}").as_bytes()].concat();
        *header = HeaderValue::try_from(query).expect("the extended query is a valid header value");
        return;
    }

    let uri = request.uri();
    let separator = if uri.query().is_some() { '&' } else { '?' };
    let (url, header) = into_target(format!("{uri}{separator}{name}={value}"));
    *request.uri_mut() = url.parse().expect("the extended URL is valid");
    request.headers_mut().extend(header);
}

/// Replaces the query of a request, whether the query is in the URL or in the header. The URL must have a query. Fails if the
/// path leaves no space for a query.
pub(super) fn replace<B>(request: &mut Request<B>, query: &str) -> Result<(), Problem> {
    let url = request.uri().to_string();
    let (path, previous) = url.split_once('?').expect("the URL has a query");
    let mut url = format!("{path}?{query}");

    if previous == IN_HEADER || url.len() > URL_BYTES_MAX {
        url = format!("{path}?{IN_HEADER}");
        request
            .headers_mut()
            .insert(KVD_QUERY, HeaderValue::from_str(query).expect("a query has no control characters"));
    }

    let too_long =
        |_| Problem::new(BAD_QUERY, "the URL is too long with each + written as %20; send the key in Kvd-Key");
    *request.uri_mut() = url.parse().map_err(too_long)?;
    Ok(())
}

/// Replaces the value of a parameter in a request's query, whether the query is in the URL or in the header.
pub(super) fn replace_field(uri: &mut Uri, headers: &mut HeaderMap, name: &str, value: impl Display) {
    let Ok(Some(query)) = of_request(uri.query(), &Headers::of_map(headers)) else { return };
    let replacement = format!("{name}={value}");
    let has_name = |field: &str| {
        let encoded_name = field.split_once('=').map_or(field, |(name, _)| name);
        unescape(encoded_name.as_bytes()).is_ok_and(|decoded| *decoded == *name.as_bytes())
    };
    let fields: Vec<&str> = query.split('&').map(|field| if has_name(field) { &replacement } else { field }).collect();
    let query = fields.join("&");

    let url = format!("{}?{query}", uri.path());
    if uri.query() != Some(IN_HEADER)
        && let Ok(replaced) = url.parse()
    {
        *uri = replaced;
    } else if let Ok(header) = HeaderValue::try_from(query)
        && let Ok(placeholder) = format!("{}?{IN_HEADER}", uri.path()).parse()
    {
        *uri = placeholder;
        headers.insert(KVD_QUERY, header);
    }
}

/// Returns the query of a request, from the URL or from the header.
#[inline]
pub(super) fn of_request<'a>(in_url: Option<&'a str>, headers: &Headers<'a>) -> Result<Option<&'a str>, Problem> {
    if in_url != Some(IN_HEADER) {
        return Ok(in_url);
    }

    let mut values = headers.get_all(Header::KvdQuery);
    let query = match (values.next(), values.next()) {
        (Some(value), None) => value.to_str(),
        _ => None,
    };
    let detail = "`query=header` requires exactly one Kvd-Query header that contains the URL-encoded query";
    query.map(Some).ok_or_else(|| Problem::new(BAD_HEADER, detail))
}

/// Appends a key or prefix to a query, as `name` or as `name_b64`.
pub fn push_key(url: &mut String, name: &str, key: &[u8]) {
    let plain = std::str::from_utf8(key).ok().map(|text| utf8_percent_encode(text, RESERVED).to_string());
    match plain.filter(|plain| plain.len() <= PLAIN_BYTES_MAX) {
        Some(plain) => url.extend([name, "=", &plain]),
        None => url.extend([name, "_b64=", &URL_SAFE_NO_PAD.encode(key)]),
    }
}

/// Returns the path and query for a page of a listing. `cursor` comes from the previous page.
pub fn for_list(prefix: &[u8], limit: Option<usize>, cursor: Option<&str>, values: ListValues) -> String {
    let mut url = format!("/v1/keys?values={}", values_name(values));
    push_page(&mut url, prefix, limit, cursor);
    url
}

/// Like [`for_list`], but sorted. Keys that contain `delimiter` after the prefix are grouped into common prefixes.
pub fn for_sorted_list(
    prefix: &[u8],
    delimiter: Option<&[u8]>,
    limit: Option<usize>,
    cursor: Option<&str>,
    values: ListValues,
) -> String {
    let mut url = format!("/v1/keys?sort=key&values={}", values_name(values));
    if let Some(delimiter) = delimiter {
        url.extend(["&delimiter=", &percent_encode(delimiter, RESERVED).to_string()]);
    }
    push_page(&mut url, prefix, limit, cursor);
    url
}

/// Returns the path and query that delete all keys with `prefix`. An empty prefix deletes every key.
pub fn for_deletion(prefix: &[u8]) -> String {
    let mut url = String::from("/v1/keys?");
    match prefix {
        [] => url.push_str("all=true"),
        _ => push_key(&mut url, "prefix", prefix),
    }
    url
}

fn push_page(url: &mut String, prefix: &[u8], limit: Option<usize>, cursor: Option<&str>) {
    if !prefix.is_empty() {
        url.push('&');
        push_key(url, "prefix", prefix);
    }
    if let Some(limit) = limit {
        url.extend(["&limit=", &limit.to_string()]);
    }
    if let Some(cursor) = cursor {
        url.extend(["&cursor=", &utf8_percent_encode(cursor, RESERVED).to_string()]);
    }
}

/// The decoded parameters of a query. Each `take` method removes the parameters that it parses, and
/// [`finish`](Query::finish) rejects any that remain.
#[derive(Debug, Default)]
pub(crate) struct Query<'a> {
    fields: Vec<(Text<'a>, Text<'a>)>,
}

pub(super) type Text<'a> = Cow<'a, [u8]>;

impl<'a> Query<'a> {
    #[inline]
    pub(crate) fn parse(query: Option<&'a str>) -> Result<Self, Problem> {
        query.map_or_else(|| Ok(Query::default()), Query::parse_text)
    }

    fn parse_text(query: &'a str) -> Result<Self, Problem> {
        let mut parsed = Query { fields: Vec::with_capacity(4) };
        for field in query.as_bytes().split(|byte| *byte == b'&').filter(|field| !field.is_empty()) {
            let mut halves = field.splitn(2, |byte| *byte == b'=');
            let name = halves.next().unwrap_or_default();
            let value = halves.next().unwrap_or_default();
            let decode = |text: &'a [u8]| {
                unescape(text)
                    .map_err(|why| Problem::new(BAD_QUERY, format!("query parameter `{}`: {why}", lossy(name))))
            };
            let decoded_name = decode(name)?;
            let value = decode(value)?;

            if parsed.fields.iter().any(|(other, _)| *other == decoded_name) {
                return Err(Problem::new(BAD_QUERY, format!("duplicate query parameter `{}`", lossy(&decoded_name))));
            }
            if parsed.fields.len() == FIELDS_MAX {
                return Err(Problem::new(BAD_QUERY, format!("a query can have at most {FIELDS_MAX} parameters")));
            }
            parsed.fields.push((decoded_name, value));
        }
        Ok(parsed)
    }

    #[inline]
    pub(super) fn take(&mut self, name: &str) -> Option<Text<'a>> {
        let position = self.fields.iter().position(|(field, _)| **field == *name.as_bytes())?;
        Some(self.fields.swap_remove(position).1)
    }

    /// Returns whether the query has `enc=base64`.
    pub(crate) fn take_base64(&mut self) -> Result<bool, Problem> {
        match self.take("enc").as_deref() {
            None => Ok(false),
            Some(b"base64") => Ok(true),
            Some(_) => Err(Problem::new(BAD_QUERY, "`enc` must be `base64`")),
        }
    }

    /// Builds a list command. The list is sorted if the query has `sort=key`, a delimiter or a key to start after.
    pub(crate) fn take_list(&mut self) -> Result<Command<'a>, Problem> {
        let prefix = self.take_key("prefix", "prefix_b64")?.unwrap_or(Key::empty());
        let limit = self.take("limit").as_deref().map_or(Ok(LIST_ITEMS_DEFAULT), parse_limit)?;
        let values = self.take("values").as_deref().map_or(Ok(ListValues::default()), parse_values)?;
        let cursor = self.take("cursor");
        let after = self.take_key("after", "after_b64")?;
        let is_sorted = self.take_sort()?;
        let delimiter = self.take("delimiter").map(|text| key_of(text, "delimiter")).transpose()?;
        if delimiter.as_ref().is_some_and(Key::is_empty) {
            return Err(Problem::new(BAD_QUERY, "`delimiter` must not be empty"));
        }

        // The server may answer an unsorted list with a prefix in key order, and then returns the cursor of a sorted list.
        let continues_sorted =
            !prefix.is_empty() && cursor.as_ref().is_some_and(|text| text.starts_with(&[SORTED_CURSOR]));
        if !is_sorted && delimiter.is_none() && after.is_none() && !continues_sorted {
            let cursor = cursor.as_deref().map(parse_cursor).transpose()?;
            return Ok(Command::List(List { prefix, limit, cursor, values }));
        }

        // A client may repeat `after` with each cursor, so the page starts after both positions.
        let (last_listed, rest) = cursor.as_deref().map(parse_sorted_cursor).transpose()?.unzip();
        let after = after.max(last_listed);
        Ok(Command::ListSorted(ListSorted { prefix, delimiter, limit, after, rest: rest.flatten(), values }))
    }

    /// Parses the required member ID.
    pub(crate) fn take_member(&mut self) -> Result<u64, Problem> {
        let number = self.take("member");
        let number = number.as_deref().and_then(|number| str::from_utf8(number).ok()?.parse().ok());
        number.ok_or_else(|| Problem::new(BAD_QUERY, "`member` must be a member ID, as listed by /v1/cluster"))
    }

    /// Parses the required token name.
    pub(crate) fn take_name(&mut self) -> Result<String, Problem> {
        let name = self.take("name").and_then(|name| String::from_utf8(name.into_owned()).ok());
        name.ok_or_else(|| Problem::new(BAD_QUERY, "`name` must be a token name, as listed by GET /v1/admin/tokens"))
    }

    /// Returns whether the query has `NAME=true`.
    pub(crate) fn take_flag(&mut self, name: &str) -> Result<bool, Problem> {
        match self.take(name).as_deref() {
            None => Ok(false),
            Some(b"true") => Ok(true),
            Some(_) => Err(Problem::new(BAD_QUERY, format!("`{name}` must be `true`"))),
        }
    }

    /// Returns whether the query has `sort=key`.
    pub(crate) fn take_sort(&mut self) -> Result<bool, Problem> {
        match self.take("sort").as_deref() {
            None => Ok(false),
            Some(b"key") => Ok(true),
            Some(_) => Err(Problem::new(BAD_QUERY, "`sort` must be `key`")),
        }
    }

    /// Returns the prefix to delete, or `None` for all keys. The query must have a non-empty prefix or `all=true`, so
    /// that an unset variable in a script cannot wipe the store.
    pub(crate) fn take_deletion(&mut self) -> Result<Option<Key<'a>>, Problem> {
        let all = match self.take("all").as_deref() {
            None => false,
            Some(b"true") => true,
            Some(_) => return Err(Problem::new(BAD_QUERY, "`all` must be `true`")),
        };

        match (self.take_key("prefix", "prefix_b64")?, all) {
            (Some(prefix), false) if !prefix.is_empty() => Ok(Some(prefix)),
            (None, true) => Ok(None),
            _ => Err(Problem::new(
                BAD_QUERY,
                "specify the keys to delete: a non-empty `prefix`, or `all=true` for \
                 every key",
            )),
        }
    }

    /// Parses a key or prefix that is given either percent-encoded or in base64url.
    pub(crate) fn take_key(&mut self, plain: &str, base64: &str) -> Result<Option<Key<'a>>, Problem> {
        match (self.take(plain), self.take(base64)) {
            (None, None) => Ok(None),
            (Some(key), None) => {
                let refuse = |why: KeyTooLong| Problem::new(BAD_QUERY, format!("`{plain}`: {why}"));
                Key::new(key).map(Some).map_err(refuse)
            }
            (None, Some(text)) => {
                let text = String::from_utf8_lossy(&text);
                let refuse = |why| Problem::new(BAD_QUERY, format!("`{base64}`: {why}"));
                decode_base64url(&text).map(Some).map_err(refuse)
            }
            (Some(_), Some(_)) => Err(Problem::new(
                BAD_QUERY,
                format!(
                    "`{plain}` and `{base64}` cannot be used \
                 together"
                ),
            )),
        }
    }

    pub(crate) fn take_revision(&mut self, name: &str) -> Result<Option<Revision>, Problem> {
        let Some(text) = self.take(name) else { return Ok(None) };
        match digits(&text) {
            Some(revision) => Ok(Some(Revision(revision))),
            None => Err(Problem::new(BAD_QUERY, format!("`{name}` must be a decimal revision number"))),
        }
    }

    /// Fails if any parameter was not consumed.
    #[inline]
    pub(crate) fn finish(&self) -> Result<(), Problem> {
        let Some((name, _)) = self.fields.first() else { return Ok(()) };
        let name = lossy(name);
        Err(Problem::new(BAD_QUERY, format!("unknown query parameter `{name}` for this route")))
    }
}

fn key_of<'a>(text: Text<'a>, field: &str) -> Result<Key<'a>, Problem> {
    Key::new(text).map_err(|why: KeyTooLong| Problem::new(BAD_QUERY, format!("`{field}`: {why}")))
}

fn parse_limit(text: &[u8]) -> Result<usize, Problem> {
    match digits(text) {
        Some(limit) if limit > 0 => Ok(limit),
        _ => Err(Problem::new(BAD_QUERY, "`limit` must be a decimal number of at least 1")),
    }
}

/// Parses a number that consists only of digits, without a sign.
pub(super) fn digits<T: FromStr>(text: &[u8]) -> Option<T> {
    let digits = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok()
}

const VALUES: [(ListValues, &str); 3] =
    [(ListValues::None, "none"), (ListValues::Meta, "meta"), (ListValues::Full, "full")];

fn parse_values(text: &[u8]) -> Result<ListValues, Problem> {
    match VALUES.iter().find(|(_, name)| name.as_bytes() == text) {
        Some((values, _)) => Ok(*values),
        None => Err(Problem::new(BAD_QUERY, "`values` must be none, meta or full")),
    }
}

fn values_name(wanted: ListValues) -> &'static str {
    VALUES.iter().find(|(values, _)| *values == wanted).map(|(_, name)| *name).expect("VALUES covers every variant")
}

/// Encodes a cursor's epoch, hash order and position as 13 bytes in base64url.
pub(crate) fn cursor_text(cursor: &Cursor) -> String {
    let mut bytes = [0; 13];
    bytes[..4].copy_from_slice(&cursor.epoch.0.to_be_bytes());
    bytes[4] = u8::from(cursor.is_keyed);
    bytes[5..].copy_from_slice(&cursor.next_hash.to_be_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

fn parse_cursor(text: &[u8]) -> Result<Cursor, Problem> {
    let bytes: Option<[u8; 13]> = URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
    let Some([e0, e1, e2, e3, is_keyed @ 0..=1, hash @ ..]) = bytes else {
        return Err(bad_cursor());
    };
    let epoch = Epoch(u32::from_be_bytes([e0, e1, e2, e3]));
    Ok(Cursor { epoch, next_hash: u64::from_be_bytes(hash), is_keyed: is_keyed == 1 })
}

/// Encodes a sorted list's cursor: `~`, the last key in base64url, and optionally `.` with the ID of the cached list of
/// remaining keys. The ID only avoids a rescan; the cursor is valid without it.
pub(crate) fn sorted_cursor_text(after: &Key<'_>, rest: Option<u64>) -> String {
    let mut text = String::from(char::from(SORTED_CURSOR));
    URL_SAFE_NO_PAD.encode_string(after.as_bytes(), &mut text);
    if let Some(rest) = rest {
        text.push(char::from(REST));
        text.push_str(&rest.to_string());
    }
    text
}

fn parse_sorted_cursor(text: &[u8]) -> Result<(Key<'static>, Option<u64>), Problem> {
    let text = text.strip_prefix(&[SORTED_CURSOR]).ok_or_else(bad_cursor)?;
    let (encoded_key, rest) = match text.iter().position(|byte| *byte == REST) {
        Some(at) => (&text[..at], Some(digits(&text[at + 1..]).ok_or_else(bad_cursor)?)),
        None => (text, None),
    };
    let after = URL_SAFE_NO_PAD.decode(encoded_key).ok().and_then(|bytes| Key::new(bytes).ok());
    Ok((after.ok_or_else(bad_cursor)?, rest))
}

pub(super) fn bad_cursor() -> Problem {
    Problem::new(
        BAD_CURSOR,
        "invalid `cursor` for this kind of list; send the cursor from the previous page \
         unchanged",
    )
}

/// Formats a name from a request for an error message.
pub(super) fn lossy(name: &[u8]) -> String {
    brief(&String::from_utf8_lossy(name))
}

/// Truncates untrusted text for quoting in an error.
fn brief(text: &str) -> String {
    text.chars().take(64).collect()
}
