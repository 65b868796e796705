//! Parses `GET /v1/export` requests and encodes the response one record at a time.

use std::sync::Arc;

use http::header::{CACHE_CONTROL, CONTENT_TYPE, VARY, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, Response};
use kvd_types::{Database, Databases, Epoch, Error, Key, Now, PageItem, Revision, Ttl};

use super::body::{Format, encode_begin_record, encode_end_record, encode_item, sized_bytes};
use super::caching::NO_STORE;
use super::code::BAD_QUERY;
use super::collections::{Lines, NextWork, PAGE_BYTES};
use super::database::Selection;
use super::functions::Libraries;
use super::headers::Headers;
use super::negotiate;
use super::problem::Problem;
use super::query::{Query, push_key};
use super::store::{KVD_REVISION, KVD_STORE};

/// The header that lists the non-empty databases that an export does not include.
pub const KVD_OTHER_DATABASES: HeaderName = HeaderName::from_static("kvd-other-databases");

/// The parameters of an export request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export<'a> {
    /// Only keys with this prefix are exported.
    pub prefix: Key<'a>,
    /// Whether to export every database instead of only the prefix's database.
    pub all_databases: bool,
    /// Whether to sort by key and omit the revision from the header record, so that the same data always produces the
    /// same file.
    pub sorted: bool,
    pub format: Format,
    /// The function libraries for the header record, or `None` to export only keys. A request has an empty set, which the server
    /// replaces with the store's libraries.
    pub libraries: Option<Arc<Libraries>>,
}

impl<'a> Export<'a> {
    /// Returns the path and query of the request. The client sends the format in `Accept`, and `Selection::ask` adds
    /// the database. The query has a prefix even if it is empty, so that the default is database 0.
    pub fn url(&self) -> String {
        let mut url = String::from("/v1/export?");
        push_key(&mut url, "prefix", self.prefix.as_bytes());
        if self.sorted {
            url.push_str("&sort=key");
        }
        if self.libraries.is_some() {
            url.push_str("&libraries=true");
        }
        url
    }

    pub(super) fn read(
        selection: Option<Selection>,
        query: &mut Query<'a>,
        headers: &Headers<'_>,
    ) -> Result<Export<'a>, Problem> {
        let format = negotiate::sequence_format(headers)?;
        let prefix = query.take_key("prefix", "prefix_b64")?;
        let sorted = query.take_sort()?;

        // A request that selects nothing exports the whole store, so that a plain export is a complete copy.
        let default = if prefix.is_some() { Selection::One(Database::ZERO) } else { Selection::All };
        let selection = selection.unwrap_or(default);
        let all_databases = selection == Selection::All;
        let with_libraries = query.take_flag("libraries")? || all_databases && prefix.is_none();
        if with_libraries && !all_databases {
            return Err(Problem::new(BAD_QUERY, "libraries belong to the whole store, so `libraries` needs `db=all`"));
        }

        let prefix = prefix.unwrap_or(Key::empty()).in_database(selection.one().unwrap_or_default());
        Ok(Export { prefix, all_databases, sorted, format, libraries: with_libraries.then(Arc::default) })
    }

    pub fn databases(&self) -> Databases {
        if self.all_databases { Databases::ALL } else { self.prefix.database().into() }
    }

    pub fn into_owned(self) -> Export<'static> {
        Export { prefix: self.prefix.into_owned(), ..self }
    }

    /// Builds the response headers for an export at `revision`. `used` is the set of non-empty databases.
    pub fn head(&self, epoch: Epoch, revision: Revision, used: Databases) -> Response<()> {
        let mut response = Response::new(());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(self.format.sequence_type()));
        headers.insert(CACHE_CONTROL, NO_STORE);
        headers.insert(VARY, HeaderValue::from_static("accept"));
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers.insert(KVD_STORE, epoch.to_string().parse().expect("hexadecimal digits are a valid header value"));
        headers.insert(KVD_REVISION, HeaderValue::from(revision.0));

        let is_left_out = |database: &Database| !self.databases().contains(*database);
        let others: Vec<String> = used.iter().filter(is_left_out).map(|database| database.to_string()).collect();
        if !others.is_empty() {
            let value = others.join(",").parse().expect("digits and commas are a valid header value");
            headers.insert(KVD_OTHER_DATABASES, value);
        }
        response
    }
}

/// An iterator over the encoded records of one key. A string has one record, and a collection can have many.
#[derive(Debug)]
pub struct KeyRecords {
    format: Format,
    now: Now,
    /// The string, until its record has been encoded.
    string: Option<PageItem>,
    lines: Option<Box<Lines>>,
}

impl KeyRecords {
    /// `now` is used to convert the key's expiry to wall-clock time, and to omit expired fields.
    pub fn new(format: Format, mut item: PageItem, now: Now) -> KeyRecords {
        let is_string = item.entry.string_len().is_some();
        let Some(collection) = item.entry.collection.take_if(|_| !is_string) else {
            return KeyRecords { format, now, string: Some(item), lines: None };
        };

        let ttl = item.entry.expiry.map_or(Ttl::Default, |expiry| Ttl::At(now.wall_ms_at(expiry)));
        let lines = Lines::new(item.key, collection, ttl, now.wall_ms());
        KeyRecords { format, now, string: None, lines: Some(Box::new(lines)) }
    }

    /// Copies the members of the next record, as far as `bytes_max` allows. Returns an estimate of the further memory that the
    /// record needs, or `None` if there is no record. If the estimate exceeds `bytes_max`, reserve it and call this again.
    ///
    /// The first [`PAGE_BYTES`] of a collection's record do not count, because an export always has the memory for those.
    pub fn prepare(&mut self, bytes_max: usize) -> Result<Option<usize>, Error> {
        let Some(lines) = &mut self.lines else {
            // A paged string is copied before it is encoded.
            let string_bytes = self.string.as_ref().map(|item| item.key.len() + item.entry.string_len().unwrap_or(0));
            return Ok(string_bytes.map(|bytes| bytes + sized_bytes(bytes)));
        };

        loop {
            let copied_bytes = match lines.next_work()? {
                NextWork::Read { bytes } => bytes.saturating_sub(PAGE_BYTES),
                NextWork::Line { bytes } => return Ok(Some(sized_bytes(bytes.saturating_sub(PAGE_BYTES)))),
                NextWork::End => return Ok(None),
            };

            // The estimate includes the encoding, so that an export does not wait for memory while it holds the copy.
            let needed_bytes = copied_bytes + sized_bytes(copied_bytes);
            if needed_bytes > bytes_max {
                return Ok(Some(needed_bytes));
            }
            lines.read()?;
        }
    }

    /// Returns the size of the members that have been copied for later records.
    pub fn held_bytes(&self) -> usize {
        self.lines.as_ref().map_or(0, |lines| lines.held_bytes())
    }
}

impl Iterator for KeyRecords {
    type Item = Result<Vec<u8>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(lines) = &mut self.lines {
            return Some(lines.next()?.map(|line| line.encode(self.format)));
        }

        let PageItem { key, mut entry } = self.string.take()?;
        entry.join_pages();
        Some(Ok(encode_item(self.format, key, entry, self.now)))
    }
}

/// An incremental encoder for an export.
#[derive(Clone, Copy, Debug)]
pub struct ExportEncoder {
    format: Format,
    /// The number of items written so far.
    items: u64,
}

impl ExportEncoder {
    /// Writes the header record.
    pub fn begin(export: &Export<'_>, revision: Revision, has_collections: bool, to: &mut Vec<u8>) -> ExportEncoder {
        let encoder = ExportEncoder { format: export.format, items: 0 };
        let revision = (!export.sorted).then_some(revision);
        let libraries = export.libraries.as_deref().cloned().unwrap_or_default();
        encoder
            .push(encode_begin_record(export.format, revision, export.all_databases, has_collections, libraries), to);
        encoder
    }

    /// Writes an encoded record. The records of one key count as one item, so only the first has `starts_key`.
    pub fn add(&mut self, record: Vec<u8>, starts_key: bool, to: &mut Vec<u8>) {
        self.push(record, to);
        self.items += u64::from(starts_key);
    }

    /// Writes the trailer record. An import reports a file without a trailer as incomplete.
    pub fn end(self, to: &mut Vec<u8>) {
        self.push(encode_end_record(self.format, self.items), to);
    }

    fn push(&self, record: Vec<u8>, to: &mut Vec<u8>) {
        if to.is_empty() {
            *to = record;
        } else {
            to.extend_from_slice(&record);
        }
        if self.format == Format::Json {
            to.push(b'\n');
        }
    }
}
