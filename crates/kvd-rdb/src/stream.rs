//! Decodes the entries, consumer groups and pending entries of a stream.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvd_types::collections::stream::{Consumer, Group, Header, Id};

use crate::packed::{Block, malformed};
use crate::{Input, Part, Result, damaged};

// The flags of an entry.
const DELETED: u8 = 1;
pub(crate) const HAS_NODE_FIELDS: u8 = 2;

// The RDB types that added parts to a stream.
const WITH_COUNTERS: u8 = 19;
pub(crate) const WITH_ACTIVE_TIMES: u8 = 21;
const WITH_PRODUCERS: u8 = 26;
const WITH_RELEASED_ENTRIES: u8 = 27;

/// An upper estimate of the memory of a decoded entry or record, apart from its strings.
const PART_BYTES: usize = 256;

/// The memory of a decoded string that is a number, or that shares the bytes of its block.
const STRING_BYTES: usize = 64;

fn raw_id(bytes: [u8; 16]) -> Id {
    let id = u128::from_be_bytes(bytes);
    Id { ms: (id >> 64) as u64, sequence: id as u64 }
}

fn id(input: &mut impl Input) -> Result<Id> {
    Ok(Id { ms: input.number()?, sequence: input.number()? })
}

/// Reads a Unix time in milliseconds. A negative time means that there is none.
fn time(input: &mut impl Input) -> Result<Option<u64>> {
    Ok(i64::from_le_bytes(input.array()?).try_into().ok())
}

/// The header of a block of entries.
#[derive(Default)]
pub(crate) struct Node {
    /// The ID that the IDs of the entries are relative to.
    base: Id,
    /// The fields that the entries may share.
    fields: Vec<Bytes>,
    /// The number of unread entries, including deleted ones.
    remaining: u64,
}

impl Node {
    pub(crate) fn read(input: &mut impl Input, base: &[u8], block: &mut Block) -> Result<Node> {
        let base = raw_id(base.try_into().map_err(|_| malformed())?);
        let remaining = block.number::<u64>()?.saturating_add(block.number()?);

        let count = block.number()?;
        let mut fields = reserve_strings(input, block, count)?;
        for _ in 0..count {
            fields.push(block.element()?);
        }

        let node = Node { base, fields, remaining };
        node.read_trailer(block)?;
        Ok(node)
    }

    /// Reads the next entry. Returns `None` if that entry is deleted.
    pub(crate) fn entry(&mut self, input: &mut impl Input, block: &mut Block) -> Result<Option<Part>> {
        let flags: u8 = block.number()?;
        let ms = self.base.ms.wrapping_add_signed(block.number()?);
        let sequence = self.base.sequence.wrapping_add_signed(block.number()?);

        let shares_fields = flags & HAS_NODE_FIELDS != 0;
        let count = if shares_fields { self.fields.len() } else { block.number()? };
        let mut strings = reserve_strings(input, block, count.saturating_mul(2))?;
        for index in 0..count {
            let shared_field = self.fields.get(index).filter(|_| shares_fields);
            let field = match shared_field {
                Some(field) => field.clone(),
                None => block.element()?,
            };
            strings.push(field);
            strings.push(block.element()?);
        }

        self.remaining -= 1;
        self.read_trailer(block)?;
        Ok((flags & DELETED == 0).then_some(Part::Entry { id: Id { ms, sequence }, strings }))
    }

    /// Skips the number that ends the header and each entry, and checks that the block ends with the last entry.
    fn read_trailer(&self, block: &mut Block) -> Result<()> {
        block.element()?;
        if (self.remaining == 0) == (block.unread_bytes() == 0) { Ok(()) } else { Err(malformed()) }
    }
}

/// Allocates space for `count` strings, unless the block is too short to have that many.
fn reserve_strings(input: &mut impl Input, block: &Block, count: usize) -> Result<Vec<Bytes>> {
    if count > block.unread_bytes() {
        return Err(malformed());
    }
    input.reserve(PART_BYTES + count * STRING_BYTES)?;
    Ok(Vec::with_capacity(count))
}

/// Reads everything that follows a stream's entries.
pub(crate) fn records(input: &mut impl Input, rdb_type: u8) -> Result<Vec<Part>> {
    let length = input.number()?;
    let last_id = id(input)?;
    let mut header = Header { last_id, entries_added: length, max_deleted_id: Id::MIN };
    if rdb_type >= WITH_COUNTERS {
        let _first_id = id(input)?;
        header.max_deleted_id = id(input)?;
        header.entries_added = input.number()?;
    }

    let mut records = vec![Part::Header { header, len: length }];
    for _ in 0..input.number()? {
        group(input, rdb_type, &mut records)?;
    }

    if rdb_type >= WITH_PRODUCERS {
        // kvd has no idempotent producers. Skip two settings, each producer with its message IDs, and two counters.
        id(input)?;
        for _producer in 0..input.number()? {
            input.text()?;
            (0..input.number()?).try_for_each(|_| input.text().and_then(|_| id(input)).map(drop))?;
        }
        id(input)?;
    }
    Ok(records)
}

fn group<I: Input>(input: &mut I, rdb_type: u8, records: &mut Vec<Part>) -> Result<()> {
    let group = Bytes::from(input.text()?);
    let last_delivered_id = id(input)?;
    let entries_read =
        if rdb_type >= WITH_COUNTERS { Some(input.number()?).filter(|read| *read != u64::MAX) } else { None };
    push(input, records, Part::Group { group: group.clone(), state: Group { last_delivered_id, entries_read } })?;

    // The group lists its pending entries first, and each consumer then names the entries that it owns.
    let mut deliveries = BTreeMap::new();
    for _ in 0..input.number()? {
        input.reserve(PART_BYTES)?;
        if deliveries.insert(raw_id(input.array()?), (time(input)?.unwrap_or(0), input.number()?)).is_some() {
            return Err(damaged("a group lists a pending entry twice"));
        }
    }

    let mut read_owned = |input: &mut I, consumer: Bytes, state: Option<Consumer>, count: u64| {
        if let Some(state) = state {
            push(input, records, Part::Consumer { group: group.clone(), consumer: consumer.clone(), state })?;
        }
        for _ in 0..count {
            let id = raw_id(input.array()?);
            let (delivered_at_ms, delivery_count) =
                deliveries.remove(&id).ok_or_else(|| damaged("a consumer has a pending entry that its group lacks"))?;
            let group = group.clone();
            let consumer = consumer.clone();
            push(input, records, Part::Pending { group, consumer, id, delivered_at_ms, delivery_count })?;
        }
        Result::<()>::Ok(())
    };

    let mut has_unnamed_consumer = false;
    for _ in 0..input.number()? {
        let consumer = Bytes::from(input.text()?);
        has_unnamed_consumer |= consumer.is_empty();
        let seen_at_ms = time(input)?.unwrap_or(0);
        let active_at_ms = if rdb_type >= WITH_ACTIVE_TIMES { time(input)? } else { Some(seen_at_ms) };
        let count = input.number()?;
        read_owned(input, consumer, Some(Consumer { seen_at_ms, active_at_ms }), count)?;
    }

    // An entry that XNACK released has no owner. kvd requires one, so a consumer with an empty name holds the entry.
    let released = if rdb_type >= WITH_RELEASED_ENTRIES { input.number()? } else { 0 };
    let state = (released > 0 && !has_unnamed_consumer).then_some(Consumer { seen_at_ms: 0, active_at_ms: None });
    read_owned(input, Bytes::new(), state, released)?;

    if deliveries.is_empty() { Ok(()) } else { Err(damaged("a group has a pending entry without a consumer")) }
}

/// Adds a record, after reserving the memory that this allocates.
fn push(input: &mut impl Input, records: &mut Vec<Part>, record: Part) -> Result<()> {
    let is_full = records.len() == records.capacity();
    input.reserve(if is_full { 2 * records.len() * size_of::<Part>() } else { PART_BYTES })?;
    records.push(record);
    Ok(())
}
