//! Translates the records of an export into Redis commands.
//!
//! The commands of a key first replace the key, so an export can be loaded twice. They set the key's expiry last, because a
//! later command would otherwise recreate a key that has expired during the load.
//!
//! # Streams
//!
//! An entry stays pending after its message is deleted or trimmed, but XCLAIM creates a pending entry only for a message that
//! exists. A stream is therefore restored in three steps:
//!
//! 1. Create an empty stream with its groups and consumers.
//! 2. Add a placeholder message for each pending entry, and claim it. Trim the placeholders, which keeps the pending entries,
//!    and reset the stream's last ID.
//! 3. Add the real messages, and set the stream's IDs and counters.
//!
//! An export lists the messages first. If a stream has several records, the commands of step 3 wait in a temporary file until
//! the download is complete. Writing them any earlier would pause the download, and the server aborts an idle export.

use std::env;
use std::io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write};

use kvd_client::Member;
use kvd_rest::collections::{Line, StreamState};
use kvd_types::Kind;
use kvd_types::collections::stream::{Group, Header, Id};
use tempfile::SpooledTempFile;

use super::encode::CommandWriter;
use crate::exit::{Exit, Failure};
use crate::input::Record;

/// The size above which the deferred commands move from memory to a temporary file.
const DEFERRED_MEMORY_BYTES_MAX: usize = 1 << 20;

/// The size of the buffers through which commands are written and read.
const BUFFER_BYTES: usize = 64 << 10;

/// The consumer group that exists only while it creates an empty stream.
const TEMPORARY_GROUP: &[u8] = b"kvcli-export";

type Commands<W> = CommandWriter<BufWriter<W>>;

/// Writes the commands that restore the records of one export. Dropping it flushes the commands that are not deferred.
pub(super) struct Translator<W: Write> {
    commands: Commands<W>,
    /// The commands that add the messages of streams with several records.
    deferred: Commands<SpooledTempFile>,
    /// The header of the current stream, once a record has contained it.
    header: Option<Header>,
    content_types: u64,
}

impl<W: Write> Translator<W> {
    pub(super) fn new(destination: W) -> Self {
        let spool = SpooledTempFile::new(DEFERRED_MEMORY_BYTES_MAX);
        Translator {
            commands: CommandWriter::new(BufWriter::with_capacity(BUFFER_BYTES, destination)),
            deferred: CommandWriter::new(BufWriter::with_capacity(BUFFER_BYTES, spool)),
            header: None,
            content_types: 0,
        }
    }

    /// Returns the number of strings whose content type was dropped.
    pub(super) fn content_types(&self) -> u64 {
        self.content_types
    }

    pub(super) fn write(&mut self, record: &Record) -> Result<(), Failure> {
        let key = record.key().as_bytes();
        let commands = &mut self.commands;

        commands.select(record.key().database().number())?;
        if let Record::Line(Line { part: 0, .. }) = record {
            commands.write(&[b"DEL", key])?;
        }

        match record {
            Record::String(set) => {
                self.content_types += u64::from(set.content_type.is_some());
                commands.write(&[b"SET", key, &set.value])?;
            }
            Record::Line(line) => match line.kind {
                Kind::Hash => write_fields(commands, key, &line.members)?,
                Kind::Set => write_members(commands, b"SADD", key, &line.members)?,
                Kind::List => write_members(commands, b"RPUSH", key, &line.members)?,
                Kind::SortedSet => write_members(commands, b"ZADD", key, &line.members)?,
                Kind::Stream => return self.write_stream(record, line),
                Kind::PagedString => unreachable!("a string has no lines"),
            },
        }
        Ok(write_expiry(commands, record)?)
    }

    fn write_stream(&mut self, record: &Record, line: &Line) -> Result<(), Failure> {
        let key = line.key.as_bytes();
        if line.part == 0 {
            self.commands.write(&[b"XGROUP", b"CREATE", key, TEMPORARY_GROUP, b"0", b"MKSTREAM"])?;
            self.commands.write(&[b"XGROUP", b"DESTROY", key, TEMPORARY_GROUP])?;
        }

        for batch in line.state.chunk_by(is_next_pending_entry) {
            for item in batch {
                self.write_state(key, item)?;
            }
            if let [StreamState::Pending { .. }, ..] = batch {
                self.commands.write(&[b"XTRIM", key, b"MAXLEN", b"0"])?;
                self.commands.write(&[b"XSETID", key, b"0-0"])?;
            }
        }

        let header = if record.is_last() { self.header.take() } else { None };
        if line.part == 0 && record.is_last() {
            Ok(write_messages(&mut self.commands, record, &line.members, header)?)
        } else {
            write_messages(&mut self.deferred, record, &line.members, header).map_err(spool_failed)
        }
    }

    fn write_state(&mut self, key: &[u8], state: &StreamState) -> io::Result<()> {
        let commands = &mut self.commands;
        match state {
            StreamState::Header(header) => {
                // Redis limits a new group's ENTRIESREAD to the number of entries that were added to the stream.
                self.header = Some(*header);
                write_header(commands, key, Header { last_id: Id::MIN, max_deleted_id: Id::MIN, ..*header })
            }
            StreamState::Group { group, state: Group { last_delivered_id, entries_read } } => {
                let id = last_delivered_id.to_string();
                // -1 means that the number is unknown.
                let entries_read = entries_read.map_or_else(|| "-1".to_owned(), |count| count.to_string());
                commands.write(&[
                    b"XGROUP",
                    b"CREATE",
                    key,
                    group,
                    id.as_bytes(),
                    b"ENTRIESREAD",
                    entries_read.as_bytes(),
                ])
            }
            StreamState::Consumer { group, consumer, .. } => {
                commands.write(&[b"XGROUP", b"CREATECONSUMER", key, group, consumer])
            }
            StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count } => {
                let id = id.to_string();
                let time = delivered_at_ms.to_string();
                let count = delivery_count.to_string();
                let claim: [&[u8]; 6] = [b"XCLAIM", key, group, consumer, b"0", id.as_bytes()];
                let options: [&[u8]; 6] =
                    [b"TIME", time.as_bytes(), b"RETRYCOUNT", count.as_bytes(), b"FORCE", b"JUSTID"];

                commands.write(&[b"XADD", key, id.as_bytes(), b"placeholder", b""])?;
                commands.write(&[claim, options].concat())
            }
        }
    }

    /// Writes the deferred commands, and flushes the destination.
    pub(super) fn finish(self) -> Result<(), Failure> {
        let mut destination = self.commands.into_inner();
        let mut spool = self.deferred.into_inner().into_inner().map_err(|error| spool_failed(error.into_error()))?;
        spool.rewind().map_err(spool_failed)?;

        // `io::copy` would not show which side has failed.
        let mut spool = BufReader::with_capacity(BUFFER_BYTES, spool);
        loop {
            let buffer = spool.fill_buf().map_err(spool_failed)?;
            let length = buffer.len();
            if length == 0 {
                return Ok(destination.flush()?);
            }
            destination.write_all(buffer)?;
            spool.consume(length);
        }
    }
}

/// Returns whether both items are pending entries whose placeholders can be added to a stream in this order.
fn is_next_pending_entry(previous: &StreamState, next: &StreamState) -> bool {
    match (previous, next) {
        (StreamState::Pending { id: previous_id, .. }, StreamState::Pending { id: next_id, .. }) => {
            previous_id < next_id
        }
        _ => false,
    }
}

/// Writes one command that adds all of `members`.
fn write_members(commands: &mut Commands<impl Write>, name: &[u8], key: &[u8], members: &[Member]) -> io::Result<()> {
    let numbers: Vec<Option<String>> = members.iter().map(score_or_id).collect();

    let mut arguments = vec![name, key];
    for (member, number) in members.iter().zip(&numbers) {
        if let Some(number) = number {
            arguments.push(number.as_bytes());
        }
        match member {
            Member::Value(value) | Member::Scored { value, .. } => arguments.push(value),
            Member::Field { field, value, .. } => arguments.extend([&field[..], value]),
            Member::Entry { fields, .. } => {
                arguments.extend(fields.iter().flat_map(|(field, value)| [&field[..], value]))
            }
            _ => unreachable!("a record has no other members"),
        }
    }
    commands.write(&arguments)
}

/// Returns the argument that precedes a member in ZADD or XADD. A score is spelled as in an NDJSON export.
fn score_or_id(member: &Member) -> Option<String> {
    match member {
        Member::Scored { score, .. } => match serde_json::Number::from_f64(*score) {
            Some(finite) => Some(finite.to_string()),
            None => Some(score.to_string()),
        },
        Member::Entry { id, .. } => Some(id.map_or_else(|| "*".to_owned(), |id| id.to_string())),
        _ => None,
    }
}

fn write_fields(commands: &mut Commands<impl Write>, key: &[u8], members: &[Member]) -> io::Result<()> {
    write_members(commands, b"HSET", key, members)?;

    for member in members {
        if let Member::Field { field, expires_at_ms: Some(time_ms), .. } = member {
            commands.write(&[b"HPEXPIREAT", key, time_ms.to_string().as_bytes(), b"FIELDS", b"1", field])?;
        }
    }
    Ok(())
}

/// Adds the messages of a stream's record. `header` is given with the last record.
fn write_messages(
    commands: &mut Commands<impl Write>,
    record: &Record,
    entries: &[Member],
    header: Option<Header>,
) -> io::Result<()> {
    let key = record.key().as_bytes();
    commands.select(record.key().database().number())?;

    for entry in entries {
        write_members(commands, b"XADD", key, std::slice::from_ref(entry))?;
    }

    if let Some(header) = header {
        write_header(commands, key, header)?;
    }
    write_expiry(commands, record)
}

fn write_header(commands: &mut Commands<impl Write>, key: &[u8], header: Header) -> io::Result<()> {
    commands.write(&[
        b"XSETID",
        key,
        header.last_id.to_string().as_bytes(),
        b"ENTRIESADDED",
        header.entries_added.to_string().as_bytes(),
        b"MAXDELETEDID",
        header.max_deleted_id.to_string().as_bytes(),
    ])
}

/// Sets the key's expiry, if the record is the key's last.
fn write_expiry(commands: &mut Commands<impl Write>, record: &Record) -> io::Result<()> {
    match record.expires_at_ms() {
        Some(time_ms) if record.is_last() => {
            commands.write(&[b"PEXPIREAT", record.key().as_bytes(), time_ms.to_string().as_bytes()])
        }
        _ => Ok(()),
    }
}

fn spool_failed(error: io::Error) -> Failure {
    let context = format!("cannot keep the messages of large streams in {}", env::temp_dir().display());
    Failure::new(Exit::BadFile, anyhow::Error::new(error).context(context))
        .hint("set TMPDIR to a writable directory with enough free space, and run the export again")
}
