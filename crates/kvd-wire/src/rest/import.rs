//! `POST /v1/import`: what a request wants done with a file, and the file's records as they come in, whatever the pieces.
//! Does not know who sets the keys. The limits on keys and values of requests don't apply to a file: what a store had is taken
//! back.
//!
//! ```text
//!  begin --{"kvd_export":1}--> items --{"end":true,"items":N}--> ended: nothing may follow, and without it the file is refused
//! ```

use http::HeaderMap;
use kvd_types::{Condition, Database, Set, Ttl};
use memchr::memchr;

use super::body::{Format, Record, decode_begin_record, decode_record, encode_set, item_end, items_of_end};
use super::code::{BAD_QUERY, INCOMPLETE_FILE, INVALID_ITEM, MALFORMED_BODY};
use super::negotiate;
use super::problem::Problem;
use super::query::{Query, digits};

/// Which keys an import sets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ImportMode {
    /// All.
    #[default]
    Upsert,
    /// Those that have no value yet.
    Insert,
    /// Those that have one.
    Replace,
}

const MODES: [(ImportMode, &str); 3] =
    [(ImportMode::Upsert, "upsert"), (ImportMode::Insert, "insert"), (ImportMode::Replace, "replace")];

/// What is to be done with a file, which is still to come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Import {
    /// Which keys are set.
    pub mode: ImportMode,
    /// So many items at the beginning are passed over: they were imported before.
    pub skip: u64,
    /// What the file is in.
    pub format: Format,
}

impl Import {
    /// The path and query that ask for this, for clients; the format stands in `Content-Type`.
    ///
    /// # Panics
    /// Never: every mode has a name.
    pub fn url(&self) -> String {
        let (_, mode) = MODES.iter().find(|(mode, _)| *mode == self.mode).expect("the table has all modes");
        format!("/v1/import?mode={mode}&skip={}", self.skip)
    }

    pub(super) fn read(query: &mut Query<'_>, headers: &HeaderMap) -> Result<Import, Problem> {
        let format = negotiate::sequence_body_format(headers)?;
        let mode = match query.take("mode") {
            None => ImportMode::default(),
            Some(name) => match MODES.iter().find(|(_, known)| known.as_bytes() == &*name) {
                Some((mode, _)) => *mode,
                None => return Err(Problem::new(BAD_QUERY, "`mode` is upsert, insert or replace")),
            },
        };
        let skip = query.take("skip").map_or(Some(0), |text| digits(&text));
        let skip = skip.ok_or_else(|| Problem::new(BAD_QUERY, "`skip` is a number of items, in decimal"))?;
        Ok(Import { mode, skip, format })
    }
}

/// So many bytes from a file's end tell whether it is whole.
pub const END_BYTES: usize = 4 << 10;

/// Which format a file is in that begins with this byte: a line of JSON, or a CBOR map, perhaps behind the tag that says so.
pub fn format_of(first: u8) -> Format {
    if first & 0xe0 == 0xa0 || first == 0xd9 { Format::Cbor } else { Format::Json }
}

/// How many items a file has that ends with these bytes; none if that is not its end: to be asked before much is sent for
/// nothing.
pub fn items_at_end(format: Format, last: &[u8]) -> Option<u64> {
    match format {
        Format::Json => {
            let line = last.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?;
            items_of_end(format, line)
        }
        Format::Cbor => (0..last.len()).rev().find_map(|from| items_of_end(format, &last[from..])),
    }
}

/// An item of a file on its way to the node that sets it.
pub fn pack(set: &Set<'_>) -> Vec<u8> {
    encode_set(set)
}

/// Reads what [`pack`] has written.
///
/// # Errors
/// It is something else.
pub fn unpack(packed: &[u8]) -> Result<Set<'_>, Problem> {
    match decode_record(Format::Cbor, packed, 0, Ttl::Default)? {
        Record::Item(set) => Ok(set),
        Record::End(_) => Err(Problem::internal()),
    }
}

/// Reads a file record by record.
#[derive(Clone, Debug)]
pub struct ImportReader {
    import: Import,
    /// Lines or records that are behind us.
    records: u64,
    /// Items among them.
    items: u64,
    /// What items get that have no expiry.
    ttl: Ttl,
    /// The database that takes all items; none where each goes to its own.
    target: Option<Database>,
    /// With a target: the database that the first item names.
    source: Option<Database>,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Begin,
    Items,
    Ended,
    /// With fewer items than it has, or more.
    Miscounted,
}

/// What was read at once.
#[derive(Debug, Default)]
pub struct Read<'b> {
    /// Bytes that are behind us; the others are to be shown again, with more.
    pub bytes: usize,
    /// What is to be set. A key may come twice.
    pub sets: Vec<Set<'b>>,
    /// Why nothing more can be read; `sets` are those before it.
    pub refusal: Option<Problem>,
}

impl ImportReader {
    /// At the beginning of the file.
    pub fn new(import: Import) -> ImportReader {
        ImportReader { import, records: 0, items: 0, ttl: Ttl::None, target: None, source: None, state: State::Begin }
    }

    /// The same reader, which puts all items into `target` if there is one.
    #[must_use]
    pub fn with_target(self, target: Option<Database>) -> ImportReader {
        ImportReader { target, ..self }
    }

    /// Items that were read, those among them that were to be skipped.
    pub fn items(&self) -> u64 {
        self.items
    }

    /// Whether the same file can go on behind the items that were read: not where some are missing, nobody knows which.
    pub fn can_go_on(&self) -> bool {
        self.state != State::Miscounted
    }

    /// Reads whole records from the begin of `bytes`, up to so many to be set. `is_end` says that no bytes follow these.
    pub fn read<'b>(&mut self, bytes: &'b [u8], is_end: bool, sets_max: usize) -> Read<'b> {
        let mut read = Read::default();
        while read.sets.len() < sets_max {
            let rest = &bytes[read.bytes..];
            let next = match self.next_record(rest, is_end) {
                Ok(Some(next)) => next,
                Ok(None) => {
                    read.refusal = if is_end { self.check_end(rest) } else { None };
                    break;
                }
                Err(problem) => {
                    read.refusal = Some(problem);
                    break;
                }
            };
            match self.take(&rest[..next.record]) {
                Ok(set) => read.sets.extend(set),
                // Whatever is wrong with a last line that was cut, that is why.
                Err(_) if next.is_cut && matches!(self.state, State::Begin | State::Items) => {
                    read.refusal = self.check_end(rest);
                    break;
                }
                Err(problem) => {
                    read.refusal = Some(self.at_record(problem));
                    break;
                }
            }
            self.records += 1;
            read.bytes += next.whole;
        }
        read
    }

    /// How long the next record is; none when it has not come whole.
    fn next_record(&self, bytes: &[u8], is_end: bool) -> Result<Option<Next>, Problem> {
        match self.import.format {
            _ if bytes.is_empty() => Ok(None),
            Format::Json => Ok(match memchr(b'\n', bytes) {
                Some(end) => Some(Next { record: end, whole: end + 1, is_cut: false }),
                None => is_end.then_some(Next { record: bytes.len(), whole: bytes.len(), is_cut: true }),
            }),
            Format::Cbor => match item_end(bytes) {
                Ok(end) => Ok(end.map(|end| Next { record: end, whole: end, is_cut: false })),
                Err(why) => {
                    let detail = format!("not {}: {why}", self.import.format.sequence_type());
                    Err(self.at_record(Problem::new(MALFORMED_BODY, detail)))
                }
            },
        }
    }

    fn take<'b>(&mut self, record: &'b [u8]) -> Result<Option<Set<'b>>, Problem> {
        // Editors leave empty lines.
        if self.import.format == Format::Json && record.trim_ascii().is_empty() {
            return Ok(None);
        }
        match self.state {
            State::Begin => {
                let (ttl, all_databases) = decode_begin_record(self.import.format, record)?;
                if let Some(target) = self.target.filter(|_| all_databases) {
                    return Err(refuse_merge("the file is an export of all databases", target));
                }
                self.ttl = ttl;
                self.state = State::Items;
                Ok(None)
            }
            State::Items => match decode_record(self.import.format, record, self.items, self.ttl)? {
                Record::Item(set) => {
                    let set = self.under_mode(set)?;
                    let set = self.in_target(set)?;
                    self.items += 1;
                    Ok((self.items > self.import.skip).then_some(set))
                }
                Record::End(items) if items == self.items => {
                    self.state = State::Ended;
                    Ok(None)
                }
                Record::End(items) => {
                    self.state = State::Miscounted;
                    let detail = format!(
                        "the last record says that the file has {items} items, and {} came: import all of a whole one",
                        self.items
                    );
                    Err(Problem::new(INCOMPLETE_FILE, detail))
                }
            },
            State::Ended | State::Miscounted => {
                Err(Problem::new(INVALID_ITEM, "something follows the last record, which says that it is that"))
            }
        }
    }

    fn in_target<'b>(&mut self, set: Set<'b>) -> Result<Set<'b>, Problem> {
        let Some(target) = self.target else { return Ok(set) };
        let named = set.key.database();
        let source = *self.source.get_or_insert(named);
        if named != source {
            return Err(refuse_merge(&format!("the file has items of databases {source} and {named}"), target));
        }
        Ok(Set { key: set.key.in_database(target), ..set })
    }

    fn under_mode<'b>(&self, set: Set<'b>) -> Result<Set<'b>, Problem> {
        let condition = match self.import.mode {
            ImportMode::Upsert => return Ok(set),
            ImportMode::Insert => Condition::Absent,
            ImportMode::Replace => Condition::Exists,
        };
        if set.condition != Condition::Always {
            let pointer = format!("#/items/{}/if", self.items);
            return Err(Problem::invalid_item(pointer, "an item has an `if` with mode=upsert alone"));
        }
        Ok(Set { condition, ..set })
    }

    fn check_end(&self, rest: &[u8]) -> Option<Problem> {
        let detail = match self.state {
            State::Ended if rest.is_empty() => return None,
            State::Begin if rest.is_empty() => "the file is empty",
            _ => "the file ends without its last record, {\"end\":true,..}: it is not whole",
        };
        Some(Problem::new(INCOMPLETE_FILE, detail))
    }

    /// The same refusal, of the record that comes next.
    fn at_record(&self, problem: Problem) -> Problem {
        let unit = if self.import.format == Format::Json { "line" } else { "record" };
        let detail = format!("{unit} {}: {}", self.records + 1, problem.detail());
        problem.with_detail(detail)
    }
}

/// Keys of the same name would overwrite each other.
fn refuse_merge(why: &str, target: Database) -> Problem {
    let advice = "choose `all` as the database, and each item goes to its own";
    Problem::new(INVALID_ITEM, format!("{why}, which can't be merged into database {target}: {advice}"))
}

/// The next record's length, without and with what ends it.
struct Next {
    record: usize,
    whole: usize,
    /// The file ends without what ends it.
    is_cut: bool,
}
