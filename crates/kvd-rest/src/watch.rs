//! Parses `/v1/watch` requests and encodes commits as server-sent events (HTML standard, section 9.2). Values are
//! encoded in chunks, so the size and time of each step are bounded.
//!
//! An `id` line without data advances the client's position without dispatching an event.

use std::fmt::{self, Display};
use std::io::Write;

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderMap, HeaderName, HeaderValue, Response};
use kvd_types::{Database, Effect, Epoch, Etag, Key, Kind, Revision, collections};

use super::body::{EventWire, Format, Message, WatchEvent, WatchLagged, encode, encode_change_head};
use super::caching::NO_STORE;
use super::code::{BAD_HEADER, BAD_QUERY};
use super::collections::{MemberEdit, Patch, ValueType};
use super::headers::{Header, Headers};
use super::negotiate;
use super::problem::Problem;
use super::query::{Query, digits, push_key};
use super::store::{KVD_REVISION, KVD_STORE};

pub(crate) const EVENT_STREAM: &str = "text/event-stream";

/// The number of value bytes encoded per step. It is a multiple of three, so that base64 chunks can be concatenated.
const PIECE_BYTES: usize = 3 << 10;

/// The number of value bytes checked for valid UTF-8 per step.
const CHECKED_BYTES: usize = 256 << 10;

/// The header that disables response buffering in reverse proxies.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The parameters of a watch request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watch<'a> {
    /// The keys to watch.
    pub filter: Filter<'a>,
    /// The first revision to deliver, or `None` for future commits only.
    pub from: Option<Revision>,
    /// Whether values are always sent as `value_b64`.
    pub base64: bool,
    /// Whether the watch covers all databases, and sends each change as a record for an import.
    pub as_import: bool,
    /// The timeline of the revision before `from`, if the client has named it.
    pub resumed_timeline: Option<u32>,
    /// Whether a start that is no longer retained produces a `lagged` event instead of an error.
    pub reports_gaps: bool,
}

/// A position in the commits of one store or partition. Its text is `REVISION` or `REVISION.TIMELINE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    pub revision: Revision,
    /// Distinguishes this revision from the one with the same number that a restored copy of the store assigns.
    pub timeline: Option<u32>,
}

impl WatchPosition {
    pub fn parse(text: &str) -> Option<WatchPosition> {
        let (revision, timeline) = match text.split_once('.') {
            Some((revision, timeline)) => (revision, Some(u32::from_str_radix(timeline, 16).ok()?)),
            None => (text, None),
        };
        Some(WatchPosition { revision: Revision(digits(revision.as_bytes())?), timeline })
    }
}

impl From<Revision> for WatchPosition {
    fn from(revision: Revision) -> WatchPosition {
        WatchPosition { revision, timeline: None }
    }
}

impl Display for WatchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.timeline {
            Some(timeline) => write!(f, "{}.{timeline:x}", self.revision),
            None => write!(f, "{}", self.revision),
        }
    }
}

/// The set of keys that a watch covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Filter<'a> {
    /// All keys with this prefix.
    Prefix(Key<'a>),
    /// A single key.
    Key(Key<'a>),
}

impl Filter<'_> {
    /// Returns the watched database.
    pub fn database(&self) -> Database {
        let (Filter::Prefix(key) | Filter::Key(key)) = self;
        key.database()
    }

    /// Returns whether an effect applies to the watched database.
    pub fn has_database_of(&self, effect: &Effect<'_>) -> bool {
        database_of(effect) == self.database()
    }

    /// Returns whether a key in the watched database passes the filter.
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Filter::Prefix(prefix) => key.starts_with(prefix.as_bytes()),
            Filter::Key(watched) => key == watched.as_bytes(),
        }
    }

    pub fn into_owned(self) -> Filter<'static> {
        match self {
            Filter::Prefix(prefix) => Filter::Prefix(prefix.into_owned()),
            Filter::Key(key) => Filter::Key(key.into_owned()),
        }
    }
}

impl<'a> Watch<'a> {
    /// Returns a watch of the future commits.
    pub fn new(filter: Filter<'a>) -> Watch<'a> {
        Watch { filter, from: None, base64: false, as_import: false, resumed_timeline: None, reports_gaps: false }
    }

    /// Returns the path and query of the request. `Selection::ask` adds the database.
    pub fn url(&self) -> String {
        let mut url = String::from("/v1/watch?");
        match &self.filter {
            Filter::Prefix(prefix) => push_key(&mut url, "prefix", prefix.as_bytes()),
            Filter::Key(key) => push_key(&mut url, "key", key.as_bytes()),
        }

        if let Some(from) = self.from {
            url.push_str(&format!("&from={from}"));
        }
        if self.base64 {
            url.push_str("&enc=base64");
        }
        if self.as_import {
            url.push_str("&format=import");
        }
        if self.reports_gaps {
            url.push_str("&gaps=report");
        }

        // Without these parameters, a server of version 0.6 misreports collections and omits the timelines. Delete them in 0.8.
        url.push_str("&types=all&ids=timeline");
        url
    }

    pub(super) fn read(database: Database, query: &mut Query<'a>, headers: &Headers<'_>) -> Result<Watch<'a>, Problem> {
        negotiate::check_accepts(headers, EVENT_STREAM)?;
        let key = query.take_key("key", "key_b64")?;
        let prefix = query.take_key("prefix", "prefix_b64")?;
        let filter = match (key, prefix) {
            (Some(key), None) => Filter::Key(key.in_database(database)),
            (None, prefix) => Filter::Prefix(prefix.unwrap_or(Key::empty()).in_database(database)),
            (Some(_), Some(_)) => return Err(Problem::new(BAD_QUERY, "`key` and `prefix` cannot be used together")),
        };

        let base64 = query.take_base64()?;
        for (name, only_value) in [("types", "all"), ("ids", "timeline")] {
            if query.take(name).is_some_and(|value| *value != *only_value.as_bytes()) {
                return Err(Problem::new(BAD_QUERY, format!("`{name}` must be `{only_value}`, or be omitted")));
            }
        }
        let as_import = match query.take("format").as_deref() {
            None => false,
            Some(b"import") if database == Database::ZERO => true,
            Some(b"import") => return Err(Problem::new(BAD_QUERY, "`format=import` covers all databases: omit `db`")),
            Some(_) => return Err(Problem::new(BAD_QUERY, "`format` must be `import`")),
        };
        let reports_gaps = match query.take("gaps").as_deref() {
            None => false,
            Some(b"report") => true,
            Some(_) => return Err(Problem::new(BAD_QUERY, "`gaps` must be `report`")),
        };
        let from = query.take_revision("from")?;

        Ok(Watch { from, base64, as_import, reports_gaps, ..Watch::new(filter) })
    }

    /// Applies `Last-Event-ID`, which overrides `from` because a reconnecting client repeats its original URL.
    pub(super) fn resumed(self, headers: &Headers<'_>) -> Result<Watch<'a>, Problem> {
        let Some(position) = last_event_id(headers)? else { return Ok(self) };
        let from = Revision(position.revision.0.saturating_add(1));
        Ok(Watch { from: Some(from), resumed_timeline: position.timeline, ..self })
    }
}

fn database_of(effect: &Effect<'_>) -> Database {
    match effect {
        Effect::Put { key, .. }
        | Effect::Patch { key, .. }
        | Effect::Delta { key, .. }
        | Effect::Delete { key, .. } => key.database(),
        Effect::Clear(database) => *database,
    }
}

fn last_event_id(headers: &Headers<'_>) -> Result<Option<WatchPosition>, Problem> {
    let mut values = headers.get_all(Header::LastEventId);
    let Some(value) = values.next() else { return Ok(None) };
    let is_repeated = values.next().is_some();
    match value.to_str().and_then(WatchPosition::parse) {
        Some(position) if !is_repeated => Ok(Some(position)),
        _ => Err(Problem::new(
            BAD_HEADER,
            "Last-Event-ID must be the `id` of an event from this stream, such as 57.9f3a01c2",
        )),
    }
}

/// Builds the response headers for a stream of the commits after `revision`.
pub fn head(epoch: Epoch, revision: Revision) -> Response<()> {
    let mut response = event_stream();
    let headers = response.headers_mut();
    headers.insert(KVD_STORE, epoch.to_string().parse().expect("hexadecimal digits are a valid header value"));
    headers.insert(KVD_REVISION, HeaderValue::from(revision.0));
    response
}

/// Returns the response head for any stream of server-sent events.
pub fn event_stream() -> Response<()> {
    let mut response = Response::new(());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM));
    headers.insert(CACHE_CONTROL, NO_STORE);
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Adds `charset=utf-8` to the response headers of a watch. Event streams are always UTF-8, but some libraries assume
/// ISO-8859-1 for text without a charset.
pub fn declare_charset(response: &mut HeaderMap) {
    if response.get(CONTENT_TYPE).is_some_and(|media_type| media_type == EVENT_STREAM) {
        response.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream; charset=utf-8"));
    }
}

/// Writes a comment and an event ID. A client that reconnects with this ID resumes after `position`.
pub fn write_position(comment: &str, position: impl Display, to: &mut Vec<u8>) {
    write(to, format_args!(": {comment}\nid: {position}\n\n"));
}

/// Writes the final event of a watch that fell too far behind.
pub fn write_lagged(lagged: WatchLagged, to: &mut Vec<u8>) {
    to.extend_from_slice(b"event: lagged\ndata: ");
    to.extend_from_slice(&lagged.encode(Format::Json, false));
    to.extend_from_slice(b"\n\n");
}

/// Writes the final event of a watch that fell behind in one partition. A client that reconnects with the event's `id`
/// resumes after the gap.
pub fn write_lagged_in(
    partition: u16,
    WatchLagged { revision, oldest }: WatchLagged,
    id: impl Display,
    to: &mut Vec<u8>,
) {
    let data = format_args!("{{\"partition\":{partition},\"revision\":{revision},\"oldest\":{oldest}}}");
    write(to, format_args!("id: {id}\nevent: lagged\ndata: {data}\n\n"));
}

/// Writes `id` followed by an event that was encoded with [`CommitEncoder::in_partition`].
pub fn write_event(id: impl Display, event: &[u8], to: &mut Vec<u8>) {
    write(to, format_args!("id: {id}\n"));
    to.extend_from_slice(event);
}

/// An incremental encoder for the event of one commit.
#[derive(Clone, Debug)]
pub struct CommitEncoder {
    /// The entity tag of the commit.
    etag: Etag,
    base64: bool,
    /// The commit's partition, if the store has partitions.
    partition: Option<u16>,
    /// The timeline that the event's ID names.
    timeline: Option<u32>,
    /// Whether the event has been started and must be terminated.
    has_begun: bool,
    /// The progress of the value that is being encoded.
    value: Option<Value>,
    as_import: bool,
    /// The progress of the patch that is being encoded.
    edits: Option<Edits>,
}

/// A partly encoded patch.
#[derive(Clone, Copy, Debug, Default)]
struct Edits {
    /// The length of the stored edits that were encoded so far.
    read: usize,
    needs_comma: bool,
}

/// A partly encoded value.
#[derive(Clone, Copy, Debug)]
struct Value {
    encoding: ValueEncoding,
    /// The number of value bytes encoded so far.
    written: usize,
}

/// The encoding of a value in an event.
#[derive(Clone, Copy, Debug)]
enum ValueEncoding {
    /// The encoding has not been chosen yet. The first `checked` bytes of the value are known to be valid UTF-8.
    Unknown {
        checked: usize,
    },
    Text,
    Base64,
}

impl CommitEncoder {
    /// Creates an encoder. If `base64` is set, all values are encoded in base64.
    pub fn new(etag: Etag, base64: bool) -> CommitEncoder {
        CommitEncoder {
            etag,
            base64,
            partition: None,
            timeline: None,
            has_begun: false,
            value: None,
            as_import: false,
            edits: None,
        }
    }

    /// Chooses whether changes are written as records for an import.
    #[must_use]
    pub fn with_import_format(self, as_import: bool) -> CommitEncoder {
        CommitEncoder { as_import, ..self }
    }

    /// Chooses the timeline that the event's ID names.
    #[must_use]
    pub fn with_timeline(self, timeline: Option<u32>) -> CommitEncoder {
        CommitEncoder { timeline, ..self }
    }

    /// Adds the partition number to the event. The `id` is omitted, because it also depends on the other partitions.
    #[must_use]
    pub fn in_partition(self, partition: u16) -> CommitEncoder {
        CommitEncoder { partition: Some(partition), ..self }
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Encodes the next chunk of an effect. Returns `true` when the effect is complete; otherwise, call it again with
    /// the same effect.
    pub fn write(&mut self, effect: &Effect<'_>, to: &mut Vec<u8>) -> bool {
        if !self.as_import
            && let Effect::Patch { key, kind, base, edits, expires_at_ms } = effect
        {
            let mut progress = self.edits.take().unwrap_or_else(|| {
                self.separate(to);
                let key = key.clone().into_owned();
                let value_type = ValueType::of(*kind);
                let etag = self.etag;
                let patch =
                    Patch { key, value_type, etag, base: *base, expires_at_ms: *expires_at_ms, edits: Vec::new() };
                to.extend(patch.begin_json(database_of(effect)));
                Edits::default()
            });
            self.edits = (!progress.write(*kind, edits, self.base64, to)).then_some(progress);
            return self.edits.is_none();
        }

        let in_progress = self.value.take();
        if in_progress.is_none() {
            self.begin(effect, to);
        }

        let Some(value) = self.value_of(effect) else { return true };
        let base64 = self.base64 || matches!(effect, Effect::Patch { .. });
        let encoding = if base64 { ValueEncoding::Base64 } else { ValueEncoding::Unknown { checked: 0 } };
        let mut unfinished = in_progress.unwrap_or(Value { encoding, written: 0 });
        let is_written = unfinished.write(value, to);
        self.value = (!is_written).then_some(unfinished);
        is_written
    }

    /// Terminates the event. Writes nothing if no effect was written.
    pub fn end(self, to: &mut Vec<u8>) {
        if self.has_begun {
            to.extend_from_slice(b"]}\n\n");
        }
    }

    /// Writes the start of the event before its first change, or a comma before a later change.
    fn separate(&mut self, to: &mut Vec<u8>) {
        let revision = self.etag.revision;
        if self.has_begun {
            to.push(b',');
        } else {
            self.has_begun = true;
            let id = WatchPosition { revision, timeline: self.timeline };
            match self.partition {
                None => write(to, format_args!("id: {id}\nevent: commit\ndata: {{")),
                Some(partition) => write(to, format_args!("event: commit\ndata: {{\"partition\":{partition},")),
            }
            write(to, format_args!("\"revision\":{revision},\"events\":["));
        }
    }

    /// Writes everything in an effect except its value.
    fn begin(&mut self, effect: &Effect<'_>, to: &mut Vec<u8>) {
        self.separate(to);
        if self.as_import {
            to.extend(encode_change_head(effect));
        } else {
            let event = WatchEvent::new(effect, self.etag);
            to.extend(encode(Format::Json, &EventWire::without_value(&event, database_of(effect))));
        }
        if self.value_of(effect).is_some() {
            // Remove the closing brace, which is written after the value.
            to.pop();
        }
    }

    /// Returns the bytes that are streamed after the other fields of an effect.
    fn value_of<'e>(&self, effect: &'e Effect<'_>) -> Option<&'e [u8]> {
        match effect {
            Effect::Put { value, .. } => Some(value),
            Effect::Patch { edits, .. } if self.as_import => Some(edits),
            _ => None,
        }
    }
}

impl Edits {
    /// Writes the next edits, each of them whole. Returns whether the patch is complete.
    fn write(&mut self, kind: Kind, edits: &[u8], base64: bool, to: &mut Vec<u8>) -> bool {
        let end = self.read + PIECE_BYTES;
        let mut stored = Vec::new();

        // The engine has already applied these edits, so they decode without errors.
        for edit in collections::decode(&edits[self.read..]).flatten() {
            if self.read >= end {
                return false;
            }
            stored.clear();
            edit.encode(&mut stored);
            self.read += stored.len();
            if let Some(edit) = MemberEdit::of(kind, edit) {
                to.extend(std::mem::replace(&mut self.needs_comma, true).then_some(b','));
                to.extend(edit.to_json(base64));
            }
        }

        to.extend_from_slice(b"]}");
        true
    }
}

impl Value {
    fn write(&mut self, value: &[u8], to: &mut Vec<u8>) -> bool {
        if self.written == 0 {
            self.choose(value);
            match self.encoding {
                ValueEncoding::Unknown { .. } => return false,
                ValueEncoding::Text => to.extend_from_slice(b",\"value\":\""),
                ValueEncoding::Base64 => to.extend_from_slice(b",\"value_b64\":\""),
            }
        }

        let mut end = value.len().min(self.written + PIECE_BYTES);
        if let ValueEncoding::Text = self.encoding {
            // Do not split a UTF-8 character.
            while value.get(end).is_some_and(|byte| byte & 0xc0 == 0x80) {
                end -= 1;
            }
            let text = std::str::from_utf8(&value[self.written..end]).expect("the value was validated as UTF-8");
            let quoted = serde_json::to_vec(text).expect("a string is always serializable");
            to.extend_from_slice(&quoted[1..quoted.len() - 1]);
        } else {
            write(to, format_args!("{}", Base64Display::new(&value[self.written..end], &STANDARD)));
        }

        self.written = end;
        let is_written = end == value.len();
        if is_written {
            to.extend_from_slice(b"\"}");
        }
        is_written
    }

    /// Validates the next chunk of the value as UTF-8, to choose between text and base64.
    fn choose(&mut self, value: &[u8]) {
        let ValueEncoding::Unknown { checked } = self.encoding else { return };
        let end = value.len().min(checked + CHECKED_BYTES);
        let checked = match std::str::from_utf8(&value[checked..end]) {
            Ok(_) => end,
            // The chunk ends in the middle of a character.
            Err(error) if error.error_len().is_none() && end < value.len() => checked + error.valid_up_to(),
            Err(_) => {
                self.encoding = ValueEncoding::Base64;
                return;
            }
        };
        self.encoding = if checked == value.len() { ValueEncoding::Text } else { ValueEncoding::Unknown { checked } };
    }
}

fn write(to: &mut Vec<u8>, text: std::fmt::Arguments<'_>) {
    to.write_fmt(text).expect("writing to a Vec cannot fail");
}
