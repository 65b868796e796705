//! Decodes the entries, consumer groups and pending entries of a stream in an RDB file.

use std::collections::BTreeMap;
use std::io;

use kvd_client::{Bytes, Member};
use kvd_rest::collections::StreamState;
use kvd_types::collections::stream::{Consumer, Group, Header, Id};

use super::input::{Input, damaged};
use super::packed::{MALFORMED, number};

// The flags of an entry.
const DELETED: u8 = 1;
const HAS_NODE_FIELDS: u8 = 2;

// The RDB types that added parts to a stream.
const WITH_COUNTERS: u8 = 19;
const WITH_ACTIVE_TIMES: u8 = 21;
const WITH_PRODUCERS: u8 = 26;
const WITH_RELEASED_ENTRIES: u8 = 27;

fn raw_id(bytes: [u8; 16]) -> Id {
    let id = u128::from_be_bytes(bytes);
    Id { ms: (id >> 64) as u64, sequence: id as u64 }
}

fn id(input: &mut Input) -> io::Result<Id> {
    Ok(Id { ms: input.number()?, sequence: input.number()? })
}

/// Reads a Unix time in milliseconds. A negative time means that there is none.
fn time(input: &mut Input) -> io::Result<Option<u64>> {
    Ok(i64::from_le_bytes(input.array()?).try_into().ok())
}

/// Decodes one node. The IDs of its entries are relative to `base`, and an entry may share the fields in the node's header.
pub(super) fn entries(base: &[u8], elements: Vec<Bytes>) -> io::Result<Vec<Member>> {
    let base = raw_id(base.try_into().map_err(|_| damaged(MALFORMED))?);
    let mut elements = elements.into_iter();
    let mut next = || elements.next().ok_or_else(|| damaged(MALFORMED));

    let count = number::<u64>(&next()?)?.saturating_add(number(&next()?)?);
    let node_fields = (0..number::<u64>(&next()?)?).map(|_| next()).collect::<io::Result<Vec<_>>>()?;
    // The header and each entry end with a number that serves only to read backwards.
    next()?;

    let mut entries = Vec::new();
    for _ in 0..count {
        let flags: u8 = number(&next()?)?;
        let ms = base.ms.wrapping_add_signed(number(&next()?)?);
        let sequence = base.sequence.wrapping_add_signed(number(&next()?)?);
        let fields: Vec<_> = match flags & HAS_NODE_FIELDS {
            0 => (0..number::<u64>(&next()?)?).map(|_| Ok((next()?, next()?))).collect::<io::Result<_>>()?,
            _ => node_fields.iter().map(|field| Ok((field.clone(), next()?))).collect::<io::Result<_>>()?,
        };
        next()?;
        entries.extend((flags & DELETED == 0).then_some(Member::Entry { id: Some(Id { ms, sequence }), fields }));
    }
    Ok(entries)
}

/// Reads everything that follows a stream's entries.
pub(super) fn state(input: &mut Input, rdb_type: u8) -> io::Result<Vec<StreamState>> {
    let length = input.number()?;
    let last_id = id(input)?;
    let mut header = Header { last_id, entries_added: length, max_deleted_id: Id::MIN };
    if rdb_type >= WITH_COUNTERS {
        let _first_id = id(input)?;
        header.max_deleted_id = id(input)?;
        header.entries_added = input.number()?;
    }

    let mut records = vec![StreamState::Header(header)];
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

fn group(input: &mut Input, rdb_type: u8, records: &mut Vec<StreamState>) -> io::Result<()> {
    let group = Bytes::from(input.text()?);
    let last_delivered_id = id(input)?;
    let entries_read =
        if rdb_type >= WITH_COUNTERS { Some(input.number()?).filter(|read| *read != u64::MAX) } else { None };
    records.push(StreamState::Group { group: group.clone(), state: Group { last_delivered_id, entries_read } });

    // The group lists its pending entries first, and each consumer then names the entries that it owns.
    let mut deliveries = BTreeMap::new();
    for _ in 0..input.number()? {
        deliveries.insert(raw_id(input.array()?), (time(input)?.unwrap_or(0), input.number()?));
    }

    let mut read_owned = |input: &mut Input, consumer: Bytes, state: Consumer, count: u64| {
        records.push(StreamState::Consumer { group: group.clone(), consumer: consumer.clone(), state });
        for _ in 0..count {
            let id = raw_id(input.array()?);
            let (delivered_at_ms, delivery_count) =
                deliveries.remove(&id).ok_or_else(|| damaged("a consumer has a pending entry that its group lacks"))?;
            let group = group.clone();
            let consumer = consumer.clone();
            records.push(StreamState::Pending { group, consumer, id, delivered_at_ms, delivery_count });
        }
        io::Result::Ok(())
    };

    for _ in 0..input.number()? {
        let consumer = input.text()?.into();
        let seen_at_ms = time(input)?.unwrap_or(0);
        let active_at_ms = if rdb_type >= WITH_ACTIVE_TIMES { time(input)? } else { Some(seen_at_ms) };
        let count = input.number()?;
        read_owned(input, consumer, Consumer { seen_at_ms, active_at_ms }, count)?;
    }

    // An entry that XNACK released has no owner. kvd requires one, so a consumer with an empty name holds the entry.
    let released = if rdb_type >= WITH_RELEASED_ENTRIES { input.number()? } else { 0 };
    match released {
        0 => Ok(()),
        count => read_owned(input, Bytes::new(), Consumer { seen_at_ms: 0, active_at_ms: None }, count),
    }
}
