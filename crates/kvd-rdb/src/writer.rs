//! Writes DUMP payloads. A server rejects a version that is newer than its own, so each payload has the oldest version that
//! can express the value.
//!
//! | Value | RDB version | Restored by |
//! |---|---|---|
//! | A string, list, set, sorted set or hash | 9 | Redis 5 and later, Valkey |
//! | A stream | 11 | Redis 7.2 and later, Valkey |
//! | A hash with expiring fields | 12 | Redis 7.4 and later |

use kvd_types::collections::stream::{self, Fields, Id};
use kvd_types::collections::{Contents, Damaged, Direction, Kind, Section};

use crate::output::{Listpack, Placeholder, put_number, put_text};
use crate::payload::seal_payload;
use crate::stream::{HAS_NODE_FIELDS, WITH_ACTIVE_TIMES};
use crate::{FIELD_EXPIRY_MS_MAX, STRING_TYPE};

// The RDB types that are written.
const LIST: u8 = 1;
const SET: u8 = 2;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const EXPIRING_HASH: u8 = 24;

const PLAIN_VERSION: u16 = 9;
const STREAM_VERSION: u16 = 11;
const EXPIRING_HASH_VERSION: u16 = 12;

/// The size of a type, a length, a version and a checksum.
const FRAME_BYTES: usize = 20;

/// The limits on a block of a stream's entries. They are the defaults of Redis, which keeps the blocks that it restores.
const NODE_ENTRIES_MAX: u8 = 100;
const NODE_BYTES_MAX: usize = 4_096;

pub fn dump_string(string: &[u8]) -> Vec<u8> {
    let mut output = Vec::with_capacity(string.len() + FRAME_BYTES);
    output.push(STRING_TYPE);
    put_text(&mut output, string);
    seal_payload(output, PLAIN_VERSION)
}

/// Returns the memory that [`dump_collection`] allocates at first. It is enough for all but unusual streams.
pub fn estimate_payload_bytes(contents: &Contents) -> usize {
    let overhead_bytes = match contents.kind() {
        Kind::PagedString => 0,
        Kind::Stream => 32 * (contents.len() + contents.len_of(Section::Metadata)) + contents.member_bytes() / 4,
        _ => 10 * contents.len(),
    };
    contents.member_bytes() + overhead_bytes + 2 * FRAME_BYTES
}

/// Returns the payload of a collection or a paged string. It omits the fields that have expired by `now_ms`.
pub fn dump_collection(contents: &Contents, now_ms: u64) -> Result<Vec<u8>, Damaged> {
    let mut data = Vec::with_capacity(estimate_payload_bytes(contents));
    let output = &mut data;
    let ranks = 0..contents.len();
    let mut version = PLAIN_VERSION;

    match contents.kind() {
        Kind::PagedString => {
            put_head(output, STRING_TYPE, ranks.len());
            for slice in contents.slices(ranks) {
                output.extend_from_slice(slice);
            }
        }
        Kind::List => {
            put_head(output, LIST, ranks.len());
            for element in contents.elements(ranks, Direction::Forward) {
                put_text(output, element);
            }
        }
        Kind::Set => {
            put_head(output, SET, ranks.len());
            let mut members = contents.members(ranks);
            while let Some((name, _)) = members.next_pair() {
                put_text(output, name);
            }
        }
        Kind::SortedSet => {
            put_head(output, SORTED_SET, ranks.len());
            let mut members = contents.by_score(ranks, Direction::Forward);
            while let Some((name, score)) = members.next_pair() {
                put_text(output, name);
                output.extend(score.to_le_bytes());
            }
        }
        Kind::Hash => version = put_hash(output, contents, now_ms),
        Kind::Stream => {
            output.push(WITH_ACTIVE_TIMES);
            put_entries(output, contents)?;
            put_records(output, contents)?;
            version = STREAM_VERSION;
        }
    }
    Ok(seal_payload(data, version))
}

fn put_head(output: &mut Vec<u8>, rdb_type: u8, len: usize) {
    output.push(rdb_type);
    put_number(output, len as u64);
}

/// Writes a hash, and returns the RDB version that it needs.
fn put_hash(output: &mut Vec<u8>, hash: &Contents, now_ms: u64) -> u16 {
    let expired = hash.fields_expired_by(now_ms);
    let earliest_ms =
        hash.fields_by_expiry(expired..expired + 1).next_pair().map(|(_, at_ms)| at_ms.min(FIELD_EXPIRY_MS_MAX));
    output.push(if earliest_ms.is_some() { EXPIRING_HASH } else { HASH });
    if let Some(earliest_ms) = earliest_ms {
        output.extend(earliest_ms.to_le_bytes());
    }
    put_number(output, (hash.len() - expired) as u64);

    let mut fields = hash.members(0..hash.len());
    while let Some((name, value)) = fields.next_pair() {
        let expiry_ms = hash.field_expiry(name);
        if expiry_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            continue;
        }
        if let Some(earliest_ms) = earliest_ms {
            put_number(output, expiry_ms.map_or(0, |at_ms| at_ms.min(FIELD_EXPIRY_MS_MAX) - earliest_ms + 1));
        }
        put_text(output, name);
        put_text(output, value);
    }
    if earliest_ms.is_some() { EXPIRING_HASH_VERSION } else { PLAIN_VERSION }
}

fn raw_id(id: Id) -> [u8; 16] {
    (u128::from(id.ms) << 64 | u128::from(id.sequence)).to_be_bytes()
}

fn put_id(output: &mut Vec<u8>, id: Id) {
    put_number(output, id.ms);
    put_number(output, id.sequence);
}

/// Writes the entries of a stream in blocks. The header of a block has the ID and the fields of its first entry.
fn put_entries(output: &mut Vec<u8>, contents: &Contents) -> Result<(), Damaged> {
    let node_count = Placeholder::put(output);
    let mut nodes = 0;
    let mut entries = stream::entries(contents, 0..contents.len(), Direction::Forward);

    while let Some((base, first)) = entries.next().transpose()? {
        put_text(output, &raw_id(base));
        let mut node = Listpack::with_count(output);
        // The node has no deleted entries.
        node.integer(0);
        node.integer((first.len() / 2) as i64);
        for field in first.clone().step_by(2) {
            node.string(field);
        }
        node.integer(0);

        put_entry(&mut node, (base, &first), base, &first);
        let mut count = 1;
        while count < NODE_ENTRIES_MAX
            && node.bytes() < NODE_BYTES_MAX
            && let Some((id, fields)) = entries.next().transpose()?
        {
            put_entry(&mut node, (base, &first), id, &fields);
            count += 1;
        }
        node.finish(count);
        nodes += 1;
    }
    node_count.fill(output, nodes);
    Ok(())
}

fn put_entry(node: &mut Listpack<'_>, (base, first): (Id, &Fields<'_>), id: Id, fields: &Fields<'_>) {
    let shares_fields = fields.clone().step_by(2).eq(first.clone().step_by(2));
    let elements_before = node.elements();
    node.integer(if shares_fields { HAS_NODE_FIELDS.into() } else { 0 });
    node.integer(id.ms.wrapping_sub(base.ms).cast_signed());
    node.integer(id.sequence.wrapping_sub(base.sequence).cast_signed());

    if !shares_fields {
        node.integer((fields.len() / 2) as i64);
    }
    for (index, string) in fields.clone().enumerate() {
        if !shares_fields || index % 2 == 1 {
            node.string(string);
        }
    }
    node.integer((node.elements() - elements_before) as i64);
}

/// Writes everything that follows a stream's entries. An unknown counter or time is written as -1.
fn put_records(output: &mut Vec<u8>, contents: &Contents) -> Result<(), Damaged> {
    let header = stream::header(contents)?;
    put_number(output, contents.len() as u64);
    put_id(output, header.last_id);
    put_id(output, stream::id_at(contents, 0)?.unwrap_or(Id::MIN));
    put_id(output, header.max_deleted_id);
    put_number(output, header.entries_added);

    let groups = stream::groups(contents);
    put_number(output, groups.len() as u64);
    for group in groups {
        let (group, state) = group?;
        put_text(output, &group);
        put_id(output, state.last_delivered_id);
        put_number(output, state.entries_read.unwrap_or(u64::MAX));
        put_pending(output, contents, &group, None)?;

        let consumers = stream::consumers(contents, &group);
        put_number(output, consumers.len() as u64);
        for consumer in consumers {
            let (consumer, state) = consumer?;
            put_text(output, &consumer);
            output.extend(state.seen_at_ms.to_le_bytes());
            output.extend(state.active_at_ms.unwrap_or(u64::MAX).to_le_bytes());
            put_pending(output, contents, &group, Some(&consumer))?;
        }
    }
    Ok(())
}

/// Writes the pending entries of a group, or the IDs of those that one of its consumers owns.
fn put_pending(output: &mut Vec<u8>, contents: &Contents, group: &[u8], owner: Option<&[u8]>) -> Result<(), Damaged> {
    let entries = stream::pending_entries(contents, group, owner, Id::MIN, Id::MAX);
    put_number(output, entries.len() as u64);
    for pending in entries {
        let pending = pending?;
        output.extend(raw_id(pending.id));
        if owner.is_none() {
            output.extend(pending.delivered_at_ms.to_le_bytes());
            put_number(output, pending.delivery_count);
        }
    }
    Ok(())
}
