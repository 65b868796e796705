//! Reads whole values. Without DUMP, it uses the read commands of each type, and reads a collection in pages.
//!
//! A value that changes between its pages can be read wrongly. The change is later than the start of the read, so the key is
//! copied or compared again.

use std::iter;

use anyhow::anyhow;
use bytes::Bytes;
use kvd_client::{Key, Member, RedisReply, Set};
use kvd_rest::collections::{LineBuilder, LinePart};
use kvd_types::collections::stream::Id;
use kvd_types::{Kind, Ttl};

use super::changes::stored_key;
use super::connection::unexpected;
use super::primaries::Request;
use super::reader::number;
use super::store::{Group, Store, Value, array, scan_reply, string, strings};
use super::streams;
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::input::Record;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;

/// The members in the first page of a small and of a large collection. Later pages aim at `PAGE_BYTES`.
const SMALL_PAGE_MEMBERS: usize = 1_000;
const LARGE_PAGE_MEMBERS: usize = 4;
const PAGE_MEMBERS_MAX: usize = 5_000;
const PAGE_BYTES: usize = 1 << 20;

/// Returns the value of each key, or `None` for a missing key.
pub(super) async fn read(store: Store<'_>, group: &Group) -> Result<Vec<Option<Value>>, Stopped> {
    if store.features().has_dump {
        return store.dump(&group.names).await;
    }

    let mut values: Vec<Vec<Record>> = group.names.iter().map(|_| Vec::new()).collect();
    visit(store, group, &mut |index, record| values[index].push(record)).await?;
    Ok(values.into_iter().map(|records| (!records.is_empty()).then(|| value_of(records))).collect())
}

fn value_of(records: Vec<Record>) -> Value {
    let bytes_of = |record: &Record| match record {
        Record::String(set) => set.value.len(),
        Record::Line(line) => line.members.iter().map(Member::bytes).sum(),
    };
    let bytes = records.iter().map(bytes_of).sum::<usize>() as u64;
    Value { records: Box::new(records.into_iter().map(Ok)), bytes }
}

/// Passes each record to `visitor`, with the index of its key. The records of one key arrive in order.
pub(super) async fn visit(
    store: Store<'_>,
    group: &Group,
    visitor: &mut dyn FnMut(usize, Record),
) -> Result<(), Stopped> {
    if store.features().has_dump {
        for (index, value) in store.dump(&group.names).await?.into_iter().enumerate() {
            for record in value.into_iter().flat_map(|value| value.records) {
                visitor(index, record.map_err(Stopped::Permanently)?);
            }
        }
        return Ok(());
    }

    let mut readers = Vec::new();
    for (index, found) in store.read_with_expiry("TYPE", &group.names).await?.into_iter().enumerate() {
        let Some((kind, ttl)) = found.filter(|(kind, _)| kind != "none") else { continue };
        readers.push((index, ValueReader::new(store, &group.names[index], &kind, ttl, group.is_large())?));
    }

    while !readers.is_empty() {
        let requests: Vec<_> = readers.iter().map(|(_, reader)| reader.request()).collect();
        let replies = store.try_run(group.names[0].db, &requests).await?;

        for ((index, reader), (request, reply)) in readers.iter_mut().zip(iter::zip(&requests, replies)) {
            let mut emit = |record| visitor(*index, record);
            if is_replaced(&reply) {
                reader.step = Step::Done;
            } else {
                let reply = store.accepted(request, reply)?;
                reader.advance(reply, &mut emit).ok_or_else(|| unexpected(&escape(&request.arguments[0])))?;
            }
            reader.finish_if_done(&mut emit);
        }
        readers.retain(|(_, reader)| !matches!(reader.step, Step::Done));
    }
    Ok(())
}

/// Returns whether the reply shows that the key has lost its type since TYPE.
fn is_replaced(reply: &RedisReply) -> bool {
    match reply {
        RedisReply::Error(message) => message.starts_with("WRONGTYPE") || message.starts_with("ERR no such key"),
        reply => *reply == RedisReply::Null,
    }
}

/// The next command for a key.
enum Step {
    String,
    /// kvd needs several times the size of a response in memory, so its large strings are read in ranges.
    StringRange {
        read: Vec<u8>,
    },
    Set {
        cursor: Bytes,
    },
    Hash {
        cursor: Bytes,
    },
    FieldExpiries {
        fields: Vec<Bytes>,
        cursor: Bytes,
    },
    List,
    SortedSet,
    StreamEntries,
    StreamState {
        pending_max: u64,
    },
    Done,
}

struct ValueReader {
    key: Key<'static>,
    ttl: Ttl,
    step: Step,
    /// `None` for a string.
    builder: Option<LineBuilder>,
    page_members: usize,
    read_members: usize,
    last_entry: Option<Id>,
    has_field_expiry: bool,
}

impl ValueReader {
    fn new(store: Store<'_>, name: &Name, type_name: &[u8], ttl: Ttl, is_large: bool) -> Result<ValueReader, Stopped> {
        let (kind, step) = match type_name {
            b"string" if is_large && matches!(store, Store::Kvd(_)) => (None, Step::StringRange { read: Vec::new() }),
            b"string" => (None, Step::String),
            b"set" => (Some(Kind::Set), Step::Set { cursor: "0".into() }),
            b"hash" => (Some(Kind::Hash), Step::Hash { cursor: "0".into() }),
            b"list" => (Some(Kind::List), Step::List),
            b"zset" => (Some(Kind::SortedSet), Step::SortedSet),
            b"stream" => (Some(Kind::Stream), Step::StreamEntries),
            _ => return Err(unsupported_type(store, name, type_name)),
        };

        let key = stored_key(name)?;
        Ok(ValueReader {
            builder: kind.map(|kind| LineBuilder::new(key.clone(), kind, ttl)),
            key,
            ttl,
            step,
            page_members: if is_large { LARGE_PAGE_MEMBERS } else { SMALL_PAGE_MEMBERS },
            read_members: 0,
            last_entry: None,
            has_field_expiry: store.features().has_field_expiry,
        })
    }

    fn request(&self) -> Request {
        let key = self.key.as_bytes();
        let text = |number: usize| number.to_string().into_bytes();
        let count = text(self.page_members);
        let ranks = || [text(self.read_members), text(self.read_members + self.page_members - 1)];

        match &self.step {
            Step::String => Request::new("GET", key, &[]),
            Step::StringRange { read } => {
                Request::new("GETRANGE", key, &[&text(read.len()), &text(read.len() + PAGE_BYTES - 1)])
            }
            Step::Set { cursor } => Request::new("SSCAN", key, &[cursor, b"COUNT", &count]),
            Step::Hash { cursor } => Request::new("HSCAN", key, &[cursor, b"COUNT", &count]),
            Step::FieldExpiries { fields, .. } => {
                let mut request = Request::new("HPEXPIRETIME", key, &[b"FIELDS", &text(fields.len() / 2)]);
                request.arguments.extend(fields.iter().step_by(2).cloned());
                request
            }
            Step::List => Request::new("LRANGE", key, &[&ranks()[0], &ranks()[1]]),
            Step::SortedSet => Request::new("ZRANGE", key, &[&ranks()[0], &ranks()[1], b"WITHSCORES"]),
            Step::StreamEntries => {
                let start = self.last_entry.map_or_else(|| "-".to_owned(), |id| format!("({id}"));
                Request::new("XRANGE", key, &[start.as_bytes(), b"+", b"COUNT", &count])
            }
            Step::StreamState { pending_max } => {
                Request::new("XINFO STREAM", key, &[b"FULL", b"COUNT", pending_max.to_string().as_bytes()])
            }
            Step::Done => unreachable!("a finished reader is removed"),
        }
    }

    /// Takes the reply to the last request. Returns `None` if the reply is malformed.
    fn advance(&mut self, reply: RedisReply, emit: &mut dyn FnMut(Record)) -> Option<()> {
        self.step = match std::mem::replace(&mut self.step, Step::Done) {
            Step::String => self.emit_string(string(reply)?, emit),
            Step::StringRange { mut read } => {
                let range = string(reply)?;
                read.extend_from_slice(&range);
                if range.len() < PAGE_BYTES { self.emit_string(read.into(), emit) } else { Step::StringRange { read } }
            }
            Step::Set { .. } => {
                let (cursor, members) = scan_reply(reply)?;
                self.add_page(members.into_iter().map(Member::Value).collect(), emit);
                if cursor == "0" { Step::Done } else { Step::Set { cursor } }
            }
            Step::Hash { .. } => match scan_reply(reply)? {
                (cursor, fields) if self.has_field_expiry && !fields.is_empty() => {
                    Step::FieldExpiries { fields, cursor }
                }
                (cursor, fields) => self.add_fields(&fields, &[], cursor, emit),
            },
            Step::FieldExpiries { fields, cursor } => self.add_fields(&fields, &array(reply)?, cursor, emit),
            Step::List => {
                let is_full = self.add_page(strings(reply)?.into_iter().map(Member::Value).collect(), emit);
                if is_full { Step::List } else { Step::Done }
            }
            Step::SortedSet => {
                let scored =
                    |[value, score]: &[Bytes; 2]| Some(Member::Scored { value: value.clone(), score: number(score)? });
                let members = strings(reply)?.as_chunks().0.iter().map(scored).collect::<Option<_>>()?;
                let is_full = self.add_page(members, emit);
                if is_full { Step::SortedSet } else { Step::Done }
            }
            Step::StreamEntries => {
                let entries = streams::entries(reply)?;
                if let Some(Member::Entry { id, .. }) = entries.last() {
                    self.last_entry = *id;
                }
                let is_full = self.add_page(entries, emit) && self.last_entry != Some(Id::MAX);
                if is_full { Step::StreamEntries } else { Step::StreamState { pending_max: 1 } }
            }
            Step::StreamState { pending_max } => {
                let (state, pending) = streams::state(reply, self.last_entry, self.read_members as u64)?;
                if pending > pending_max {
                    Step::StreamState { pending_max: pending + pending / 8 }
                } else {
                    for record in state {
                        self.add(LinePart::State(record), emit);
                    }
                    Step::Done
                }
            }
            Step::Done => Step::Done,
        };
        Some(())
    }

    fn emit_string(&self, value: Bytes, emit: &mut dyn FnMut(Record)) -> Step {
        emit(Record::String(Set { ttl: self.ttl, ..Set::new(self.key.clone(), value) }));
        Step::Done
    }

    /// Adds alternating fields and values, with the replies of HPEXPIRETIME if the store has that command.
    fn add_fields(
        &mut self,
        fields: &[Bytes],
        expiries: &[RedisReply],
        cursor: Bytes,
        emit: &mut dyn FnMut(Record),
    ) -> Step {
        let mut members = Vec::new();
        for (at, [field, value]) in fields.as_chunks().0.iter().enumerate() {
            let expires_at_ms = match expiries.get(at) {
                // The field has expired or was deleted meanwhile.
                Some(RedisReply::Integer(-2)) => continue,
                Some(RedisReply::Integer(at_ms)) => u64::try_from(*at_ms).ok(),
                _ => None,
            };
            members.push(Member::Field { field: field.clone(), value: value.clone(), expires_at_ms });
        }

        self.add_page(members, emit);
        if cursor == "0" { Step::Done } else { Step::Hash { cursor } }
    }

    /// Adds the members of a page, and chooses the size of the next one. Returns whether the page was full.
    fn add_page(&mut self, members: Vec<Member>, emit: &mut dyn FnMut(Record)) -> bool {
        let is_full = members.len() >= self.page_members;
        let bytes: usize = members.iter().map(Member::bytes).sum();
        let fitting = (members.len() + 1) * PAGE_BYTES / (bytes + 1);

        // The size grows gradually, because a few small members say little about the next ones.
        self.page_members = fitting.clamp(1, PAGE_MEMBERS_MAX.min(4 * self.page_members));
        self.read_members += members.len();
        for member in members {
            self.add(LinePart::Member(member), emit);
        }
        is_full
    }

    fn add(&mut self, part: LinePart, emit: &mut dyn FnMut(Record)) {
        if let Some(line) = self.builder.as_mut().and_then(|builder| builder.push(part)) {
            emit(Record::Line(line));
        }
    }

    fn finish_if_done(&mut self, emit: &mut dyn FnMut(Record)) {
        if let Some(line) = self.builder.take_if(|_| matches!(self.step, Step::Done)).and_then(LineBuilder::finish) {
            emit(Record::Line(line));
        }
    }
}

fn unsupported_type(store: Store<'_>, name: &Name, type_name: &[u8]) -> Stopped {
    let error = anyhow!(
        "the key `{}` in database {} has the type {}, which kvd cannot store",
        escape(&name.key),
        name.db,
        escape(type_name)
    );
    let advice = format!("delete the keys of this type from {}, and repeat the command", store.role());
    Stopped::Permanently(Failure::new(Exit::BadFile, error).hint(advice))
}
