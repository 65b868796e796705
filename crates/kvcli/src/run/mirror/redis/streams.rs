//! Decodes the replies that describe a stream. Each function returns `None` for a malformed reply.

use bytes::Bytes;
use kvd_client::{Member, RedisReply};
use kvd_rest::collections::StreamState;
use kvd_types::collections::stream::{Consumer, Group, Header, Id};

use super::store::{array, string, strings};

/// A reply that alternates between names and values.
struct Fields(Vec<RedisReply>);

impl Fields {
    fn new(reply: RedisReply) -> Option<Fields> {
        array(reply).map(Fields)
    }

    fn take(&mut self, name: &str) -> Option<RedisReply> {
        let (pairs, _) = self.0.as_chunks_mut();
        let [_, value] = pairs.iter_mut().find(|[key, _]| matches!(key, RedisReply::Bytes(found) if found == name))?;
        Some(std::mem::replace(value, RedisReply::Null))
    }
}

fn id(reply: RedisReply) -> Option<Id> {
    Id::parse(str::from_utf8(&string(reply)?).ok()?)
}

/// Returns `None` also for a negative number, which stands for an unknown one.
fn count(reply: RedisReply) -> Option<u64> {
    if let RedisReply::Integer(number) = reply { number.try_into().ok() } else { None }
}

/// Decodes the reply to XRANGE.
pub(super) fn entries(reply: RedisReply) -> Option<Vec<Member>> {
    let entry = |entry| {
        let [entry_id, fields] = <[_; 2]>::try_from(array(entry)?).ok()?;
        let fields = strings(fields)?.as_chunks().0.iter().map(|[name, value]| (name.clone(), value.clone())).collect();
        Some(Member::Entry { id: Some(id(entry_id)?), fields })
    };
    array(reply)?.into_iter().map(entry).collect()
}

/// Decodes the reply to XINFO STREAM FULL. Also returns the largest number of pending entries in a group, which the reply's COUNT
/// must cover. The header is made to fit the entries that were read before, because the stream may have been replaced since.
pub(super) fn state(reply: RedisReply, last_entry: Option<Id>, entries: u64) -> Option<(Vec<StreamState>, u64)> {
    let mut stream = Fields::new(reply)?;

    // Redis 6 lacks both counters.
    let header = Header {
        last_id: id(stream.take("last-generated-id")?)?.max(last_entry.unwrap_or(Id::MIN)),
        entries_added: stream.take("entries-added").and_then(count).unwrap_or(0).max(entries),
        max_deleted_id: stream.take("max-deleted-entry-id").and_then(id).unwrap_or(Id::MIN),
    };

    let mut records = vec![StreamState::Header(header)];
    let mut pending_max = 0;
    for group in array(stream.take("groups")?)? {
        let mut group = Fields::new(group)?;
        pending_max = count(group.take("pel-count")?)?.max(pending_max);
        add_group(group, &mut records)?;
    }
    Some((records, pending_max))
}

fn add_group(mut fields: Fields, records: &mut Vec<StreamState>) -> Option<()> {
    let group = string(fields.take("name")?)?;
    let last_delivered_id = id(fields.take("last-delivered-id")?)?;
    let entries_read = fields.take("entries-read").and_then(count);
    records.push(StreamState::Group { group: group.clone(), state: Group { last_delivered_id, entries_read } });

    let mut has_unnamed_consumer = false;
    for consumer in array(fields.take("consumers")?)? {
        let mut consumer = Fields::new(consumer)?;
        let name = string(consumer.take("name")?)?;
        let seen_at_ms = count(consumer.take("seen-time")?).unwrap_or(0);
        let active_at_ms = consumer.take("active-time").map_or(Some(seen_at_ms), count);

        has_unnamed_consumer |= name.is_empty();
        let state = Consumer { seen_at_ms, active_at_ms };
        records.push(StreamState::Consumer { group: group.clone(), consumer: name, state });
    }

    for pending in array(fields.take("pending")?)? {
        let [entry_id, consumer, delivered_at, deliveries] = <[_; 4]>::try_from(array(pending)?).ok()?;
        let consumer = string(consumer).unwrap_or_default();

        // An entry that XNACK released has no owner. kvd requires one, so a consumer with an empty name holds the entry.
        if consumer.is_empty() && !std::mem::replace(&mut has_unnamed_consumer, true) {
            let state = Consumer { seen_at_ms: 0, active_at_ms: None };
            records.push(StreamState::Consumer { group: group.clone(), consumer: Bytes::new(), state });
        }
        records.push(StreamState::Pending {
            group: group.clone(),
            consumer,
            id: id(entry_id)?,
            delivered_at_ms: count(delivered_at).unwrap_or(0),
            delivery_count: count(deliveries)?,
        });
    }
    Some(())
}
