//! Parses `POST /v1/import` requests and decodes the file incrementally, from chunks of any size. The configured key
//! and value size limits do not apply, so any export can be restored.
//!
//! ```text
//!  begin --{"kvd_export":1}--> items --{"end":true,"items":N}--> ended (the trailer is required, and nothing may follow it)
//! ```

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kvd_types::{Command, Condition, Database, Key, Kind, OnFailure, Set, Ttl};
use memchr::memchr;

use super::body::{
    Format, Record, decode_begin_record, decode_record, encode_set, item_end, items_of_end, pack_change,
};
use super::code::{BAD_QUERY, INCOMPLETE_FILE, INVALID_ITEM, MALFORMED_BODY};
use super::collections::{Line, Member, ValueType};
use super::functions::Libraries;
use super::headers::Headers;
pub use super::member_writes::restore::collection_bytes;
use super::negotiate;
use super::problem::Problem;
use super::query::{Query, digits};

/// Selects the keys that an import writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ImportMode {
    /// Write all keys.
    #[default]
    Upsert,
    /// Write only keys that do not exist.
    Insert,
    /// Write only keys that already exist.
    Replace,
}

const MODES: [(ImportMode, &str); 3] =
    [(ImportMode::Upsert, "upsert"), (ImportMode::Insert, "insert"), (ImportMode::Replace, "replace")];

/// The parameters of an import request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Import {
    /// Whether to write all keys, only new keys, or only existing keys.
    pub mode: ImportMode,
    /// The number of leading items to skip, used to resume an import.
    pub skip: u64,
    /// The format of the file.
    pub format: Format,
}

impl Import {
    /// Returns the path and query of the request. The client sends the format in `Content-Type`.
    pub fn url(&self) -> String {
        let (_, mode) = MODES.iter().find(|(mode, _)| *mode == self.mode).expect("MODES covers every mode");
        format!("/v1/import?mode={mode}&skip={}", self.skip)
    }

    pub(super) fn read(query: &mut Query<'_>, headers: &Headers<'_>) -> Result<Import, Problem> {
        let format = negotiate::sequence_body_format(headers)?;
        let mode = match query.take("mode") {
            None => ImportMode::default(),
            Some(name) => match MODES.iter().find(|(_, mode_name)| mode_name.as_bytes() == &*name) {
                Some((mode, _)) => *mode,
                None => return Err(Problem::new(BAD_QUERY, "`mode` must be upsert, insert or replace")),
            },
        };

        let skip = query.take("skip").map_or(Some(0), |text| digits(&text));
        let skip = skip.ok_or_else(|| Problem::new(BAD_QUERY, "`skip` must be a decimal number of items"))?;
        Ok(Import { mode, skip, format })
    }
}

/// The number of bytes at the end of a file that suffice to find its trailer.
pub const END_BYTES: usize = 4 << 10;

/// Detects a file's format from its first byte. A CBOR file starts with a map or the self-described CBOR tag.
pub fn format_of(first: u8) -> Format {
    if first & 0xe0 == 0xa0 || first == 0xd9 { Format::Cbor } else { Format::Json }
}

/// Returns the item count from the trailer in the last bytes of a file, or `None` if there is no trailer. This lets a
/// client detect a truncated file before uploading it.
pub fn items_at_end(format: Format, last: &[u8]) -> Option<u64> {
    match format {
        Format::Json => {
            let line = last.trim_ascii_end().rsplit(|byte| *byte == b'\n').next()?;
            items_of_end(format, line)
        }
        Format::Cbor => (0..last.len()).rev().find_map(|from| items_of_end(format, &last[from..])),
    }
}

/// Encodes a command of an import for forwarding to the node that executes it.
pub fn pack(command: &Command<'_>) -> Vec<u8> {
    match command {
        Command::Set(set) => encode_set(set),
        Command::Transaction(change) if is_change(command) => pack_change(&change.commands[0]),
        Command::Transaction(line) => pack(&line.commands[0]),
        Command::Operation(restore) => restore.arguments[0].to_vec(),
        _ => unreachable!("an import has only sets and the lines of collections"),
    }
}

/// Returns whether a command of an import comes from a change record. Such a command applies even if it has expired.
pub fn is_change(command: &Command<'_>) -> bool {
    matches!(command, Command::Transaction(transaction) if transaction.on_failure == OnFailure::Continue)
}

/// Decodes the output of [`pack`].
pub fn unpack(packed: &[u8]) -> Result<Command<'_>, Problem> {
    match decode_record(Format::Cbor, packed, 0, Ttl::Default)? {
        Record::Item(set) => Ok(Command::Set(set)),
        Record::Line(line) => Ok(line.command()),
        Record::Change(command) => Ok(command),
        Record::End(_) => Err(Problem::internal()),
    }
}

/// An incremental decoder for an export file.
#[derive(Clone, Debug)]
pub struct ImportReader {
    import: Import,
    /// The number of lines or records consumed so far.
    records: u64,
    /// The number of items consumed so far.
    items: u64,
    /// The TTL for items without an expiry.
    ttl: Ttl,
    /// The database that receives all items, or `None` if each item keeps its own database.
    target: Option<Database>,
    /// The database of the file's first item. It is tracked only when importing into a single target database.
    source: Option<Database>,
    state: State,
    /// The collection whose next line must follow, if any.
    open: Option<OpenKey>,
}

#[derive(Clone, Debug)]
struct OpenKey {
    key: Key<'static>,
    kind: Kind,
    next_part: u64,
    /// Whether an earlier line had a member that cannot expire, so that the key must exist.
    must_exist: bool,
}

/// One of several lines of a collection. If the first line is skipped, the caller must also skip the others.
#[derive(Debug)]
pub struct ImportPart {
    pub command: Command<'static>,
    pub key: Key<'static>,
    pub value_type: ValueType,
    /// The number of members in this line.
    pub members: u64,
    pub is_first: bool,
    pub is_last: bool,
}

impl ImportPart {
    /// Returns the request for a page of the stored key, which has the key's type and length.
    pub fn page_request(&self) -> http::Request<()> {
        http::Request::get(format!("/v1/members64/?limit=1&db={}", self.key.database()))
            .header("kvd-key", URL_SAFE_NO_PAD.encode(self.key.as_bytes()))
            .body(())
            .expect("a number and base64url are valid in a request")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Begin,
    Items,
    Ended,
    /// The trailer's item count differs from the number of items read.
    Miscounted,
}

/// The result of one call to `ImportReader::read`.
#[derive(Debug, Default)]
pub struct ImportChunk<'b> {
    /// The number of bytes consumed. The caller must pass the remainder again, followed by more input.
    pub bytes: usize,
    /// The function libraries to load before `commands`, if the chunk has the header record.
    pub libraries: Libraries,
    /// The writes to apply: a set for each string, and a transaction for each collection. A key may appear more than once.
    pub commands: Vec<Command<'b>>,
    /// The line to apply after `commands`, if the chunk ends with a line of a large collection.
    pub part: Option<ImportPart>,
    /// The error that stopped decoding. `commands` holds the items before the error.
    pub decode_error: Option<Problem>,
}

impl ImportReader {
    pub fn new(import: Import) -> ImportReader {
        ImportReader {
            import,
            records: 0,
            items: 0,
            ttl: Ttl::None,
            target: None,
            source: None,
            state: State::Begin,
            open: None,
        }
    }

    /// Makes the import write all items to the database `target`, if it is given.
    #[must_use]
    pub fn with_target(self, target: Option<Database>) -> ImportReader {
        ImportReader { target, ..self }
    }

    /// Returns the database that receives all items, or `None` if each item keeps its own database.
    pub fn target(&self) -> Option<Database> {
        self.target
    }

    pub fn mode(&self) -> ImportMode {
        self.import.mode
    }

    /// Returns the number of items read, including skipped items. A collection is one item, and counts at its last line.
    pub fn items(&self) -> u64 {
        self.items
    }

    /// Returns whether the import can be resumed after the items read so far. It cannot after a count mismatch, because
    /// it is unknown which items are missing.
    pub fn can_resume(&self) -> bool {
        self.state != State::Miscounted
    }

    /// Decodes complete records from the start of `bytes`, producing at most `commands_max` writes. `is_end` marks the end
    /// of the file.
    pub fn read<'b>(&mut self, bytes: &'b [u8], is_end: bool, commands_max: usize) -> ImportChunk<'b> {
        let mut chunk = ImportChunk::default();
        while chunk.commands.len() < commands_max && chunk.part.is_none() {
            let rest = &bytes[chunk.bytes..];
            let next = match self.next_record(rest, is_end) {
                Ok(Some(next)) => next,
                Ok(None) => {
                    chunk.decode_error = if is_end { self.check_end(rest) } else { None };
                    break;
                }
                Err(problem) => {
                    chunk.decode_error = Some(problem);
                    break;
                }
            };

            match self.take(&rest[..next.record], &mut chunk) {
                Ok(()) => {}
                // Report any error in an unterminated last line as a truncated file.
                Err(_) if next.is_cut && matches!(self.state, State::Begin | State::Items) => {
                    chunk.decode_error = self.check_end(rest);
                    break;
                }
                Err(problem) => {
                    chunk.decode_error = Some(self.at_record(problem));
                    break;
                }
            }

            self.records += 1;
            chunk.bytes += next.whole;
        }
        chunk
    }

    /// Returns the length of the next record, or `None` if the record is incomplete.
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

    fn take<'b>(&mut self, record: &'b [u8], chunk: &mut ImportChunk<'b>) -> Result<(), Problem> {
        // Skip blank lines, which text editors may add.
        if self.import.format == Format::Json && record.trim_ascii().is_empty() {
            return Ok(());
        }

        match self.state {
            State::Begin => {
                let (ttl, all_databases, libraries) = decode_begin_record(self.import.format, record)?;
                if all_databases && let Some(target) = self.target {
                    return Err(merge_error("the file contains items from all databases", target));
                }
                chunk.libraries = libraries;
                self.ttl = ttl;
                self.state = State::Items;
                Ok(())
            }
            State::Items => match decode_record(self.import.format, record, self.items, self.ttl)? {
                Record::Line(line) => self.take_line(line, chunk),
                _ if self.open.is_some() => Err(self.missing_line()),
                Record::Item(set) => {
                    let condition = self.under_mode(set.condition)?;
                    let key = self.in_target(set.key)?;
                    self.items += 1;
                    let command = Command::Set(Set { key, condition, ..set });
                    chunk.commands.extend((self.items > self.import.skip).then_some(command));
                    Ok(())
                }
                Record::Change(_) if self.target.is_some() || self.import.mode != ImportMode::Upsert => {
                    let detail = "a record with `change` needs mode=upsert, and an import into all databases";
                    Err(Problem::invalid_item(format!("#/items/{}/change", self.items), detail))
                }
                Record::Change(command) => {
                    self.items += 1;
                    chunk.commands.extend((self.items > self.import.skip).then_some(command));
                    Ok(())
                }
                Record::End(items) if items == self.items => {
                    self.state = State::Ended;
                    Ok(())
                }
                Record::End(items) => {
                    self.state = State::Miscounted;
                    let detail = format!(
                        "the last record declares {items} items, but the file contains {}: import a complete file \
                         from the beginning",
                        self.items
                    );
                    Err(Problem::new(INCOMPLETE_FILE, detail))
                }
            },
            State::Ended | State::Miscounted => Err(Problem::new(INVALID_ITEM, "unexpected data after the end record")),
        }
    }

    fn take_line(&mut self, mut line: Line, chunk: &mut ImportChunk<'_>) -> Result<(), Problem> {
        line.key = self.in_target(line.key)?;
        let must_exist = match &self.open {
            None if line.part == 0 => false,
            Some(open) if (&open.key, open.kind, open.next_part) == (&line.key, line.kind, line.part) => {
                open.must_exist
            }
            _ => return Err(self.missing_line()),
        };
        let is_first = line.part == 0;
        let is_last = !line.has_more;
        let is_skipped = self.items < self.import.skip;

        // Resuming an import would skip the rest of a collection whose first line has made its condition false.
        if line.has_more && is_first && line.condition != Condition::Always {
            let detail =
                "a collection with several lines cannot have `if`: remove it, or use `mode=insert` or `mode=replace`";
            return Err(Problem::invalid_item(format!("#/items/{}/if", self.items), detail));
        }
        line.condition = if is_first {
            self.under_mode(line.condition)?
        } else if must_exist {
            Condition::Exists
        } else {
            Condition::Always
        };

        let is_permanent = |member: &Member| !matches!(member, Member::Field { expires_at_ms: Some(_), .. });
        self.open = line.has_more.then(|| OpenKey {
            key: line.key.clone(),
            kind: line.kind,
            next_part: line.part + 1,
            must_exist: must_exist || line.members.iter().any(is_permanent),
        });
        self.items += u64::from(is_last);
        if is_skipped {
            return Ok(());
        }

        // A stream's line can fail when it is stored. It is stored alone, so that the error can name the line.
        if is_first && is_last && line.kind != Kind::Stream {
            chunk.commands.push(line.command());
        } else {
            chunk.part = Some(ImportPart {
                key: line.key.clone(),
                value_type: ValueType::of(line.kind),
                members: line.members.len() as u64,
                command: line.command(),
                is_first,
                is_last,
            });
        }
        Ok(())
    }

    fn missing_line(&self) -> Problem {
        let detail = "a line of a collection is missing: the lines of a key must be consecutive, `part` must count them from 0, \
             and every line except the last must have `more`";
        Problem::invalid_item(format!("#/items/{}/part", self.items), detail)
    }

    fn in_target<'b>(&mut self, key: Key<'b>) -> Result<Key<'b>, Problem> {
        let Some(target) = self.target else { return Ok(key) };
        let database = key.database();
        let source = *self.source.get_or_insert(database);
        if database != source {
            return Err(merge_error(
                &format!("the file contains items from databases {source} and {database}"),
                target,
            ));
        }
        Ok(key.in_database(target))
    }

    /// Returns the condition of an item whose own condition is `supplied`.
    fn under_mode(&self, supplied: Condition) -> Result<Condition, Problem> {
        let condition = match self.import.mode {
            ImportMode::Upsert => return Ok(supplied),
            ImportMode::Insert => Condition::Absent,
            ImportMode::Replace => Condition::Exists,
        };
        if supplied != Condition::Always {
            let pointer = format!("#/items/{}/if", self.items);
            return Err(Problem::invalid_item(pointer, "an item can have an `if` condition only with mode=upsert"));
        }
        Ok(condition)
    }

    fn check_end(&self, rest: &[u8]) -> Option<Problem> {
        let detail = match self.state {
            State::Ended if rest.is_empty() => return None,
            State::Begin if rest.is_empty() => "the file is empty",
            _ => "the file is truncated: its last record, {\"end\":true,..}, is missing",
        };
        Some(Problem::new(INCOMPLETE_FILE, detail))
    }

    /// Prefixes an error with the number of the line or record being read.
    fn at_record(&self, problem: Problem) -> Problem {
        let detail = format!("{} {}: {}", self.unit(), self.records + 1, problem.detail());
        problem.with_detail(detail)
    }

    /// Returns the error for the last record that was read, if the store has rejected its contents with `problem`.
    pub fn at_stored_record(&self, problem: Problem) -> Problem {
        if problem.code() != "invalid-operation" {
            return problem;
        }
        Problem::new(INVALID_ITEM, format!("{} {}: {}", self.unit(), self.records, problem.detail()))
    }

    fn unit(&self) -> &'static str {
        if self.import.format == Format::Json { "line" } else { "record" }
    }
}

/// Returns the error for importing several databases into one, where keys with the same name would overwrite each
/// other.
fn merge_error(why: &str, target: Database) -> Problem {
    let advice =
        "use `db=all` (`--db all` in kvcli) to import each item into its original database, or export only one";
    Problem::new(INVALID_ITEM, format!("{why}, which cannot be merged into database {target}: {advice}"))
}

/// The length of the next record, without and with its terminator.
struct Next {
    record: usize,
    whole: usize,
    /// Whether the file ends before the record's terminator.
    is_cut: bool,
}
