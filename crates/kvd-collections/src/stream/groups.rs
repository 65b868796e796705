//! Reads and changes the consumer groups of a stream, their consumers and their pending entries.
//!
//! These functions do not check references. A consumer's group must exist, and so must a pending entry's consumer.

use std::ops::Range;

use super::encoding::{Numbers, Reader, put_string};
use super::{CONSUMER, GROUP, Id, PENDING, PENDING_BY_CONSUMER, UNKNOWN_METADATA, decoded};
use crate::{Contents, Damaged, Direction, Draft, Section};

/// The maximum length of a group's or consumer's name. Every pending entry repeats both names, so whoever creates a group or
/// a consumer must enforce the limit.
pub const NAME_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    pub last_delivered_id: Id,
    /// The number of entries that were added up to `last_delivered_id`, if it is known.
    pub entries_read: Option<u64>,
}

/// The Unix times of a consumer's activity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// When the consumer last tried to read or claim entries.
    pub seen_at_ms: u64,
    /// When the consumer last read or claimed an entry.
    pub active_at_ms: Option<u64>,
}

/// An entry that was delivered to a consumer and is not acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pending<'c> {
    pub id: Id,
    pub consumer: &'c [u8],
    pub delivered_at_ms: u64,
    pub delivery_count: u64,
}

impl Group {
    fn decode(mut value: Reader<'_>) -> Result<Group, Damaged> {
        Ok(Group { last_delivered_id: value.id()?, entries_read: value.last_number()? })
    }
}

impl Consumer {
    fn decode(mut value: Reader<'_>) -> Result<Consumer, Damaged> {
        Ok(Consumer { seen_at_ms: value.number()?, active_at_ms: value.last_number()? })
    }
}

impl<'c> Pending<'c> {
    fn decode(id: Id, mut value: Reader<'c>) -> Result<Pending<'c>, Damaged> {
        Ok(Pending { id, delivered_at_ms: value.number()?, delivery_count: value.number()?, consumer: value.0 })
    }
}

/// Fails unless a pair can be decoded. `name` is the part after the tag.
pub(super) fn check_pair(tag: u8, mut name: Reader<'_>, value: Reader<'_>) -> Result<(), Damaged> {
    match tag {
        GROUP => Group::decode(value).map(drop),
        CONSUMER => name.string().and(Consumer::decode(value)).map(drop),
        PENDING => Pending::decode(name.string().and(name.id())?, value).map(drop),
        PENDING_BY_CONSUMER => name.string().and(name.string()).and(name.id()).map(drop),
        _ => Err(UNKNOWN_METADATA),
    }
}

/// Builds the name of a pair from its tag, the strings that it belongs to, and its last part.
fn name(tag: u8, owners: &[&[u8]], last: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(owners.iter().map(|owner| owner.len() + 3).sum::<usize>() + last.len() + 1);
    name.push(tag);
    for owner in owners {
        put_string(&mut name, owner);
    }
    name.extend_from_slice(last);
    name
}

/// Returns the name of a pending entry in its group's list, or in the list of one consumer.
fn pending_name(group: &[u8], consumer: Option<&[u8]>, id: Id) -> Vec<u8> {
    match consumer {
        None => name(PENDING, &[group], Numbers::of_id(id).bytes()),
        Some(consumer) => name(PENDING_BY_CONSUMER, &[group, consumer], Numbers::of_id(id).bytes()),
    }
}

/// Returns the ranks of the names that start with `prefix`.
fn ranks_with_prefix(stream: &Contents, mut prefix: Vec<u8>) -> Range<usize> {
    let start = stream.rank_in(Section::Metadata, &prefix);
    while prefix.pop_if(|byte| *byte == u8::MAX).is_some() {}
    *prefix.last_mut().expect("the tag is less than 255") += 1;
    start..stream.rank_in(Section::Metadata, &prefix)
}

/// Returns the groups in the order of their names.
pub fn groups(stream: &Contents) -> impl ExactSizeIterator<Item = Result<(Vec<u8>, Group), Damaged>> {
    metadata(stream, ranks_with_prefix(stream, vec![GROUP]), |name, value| Ok((name.0.to_vec(), Group::decode(value)?)))
}

pub fn group(stream: &Contents, group: &[u8]) -> Result<Option<Group>, Damaged> {
    stream.get_in(Section::Metadata, &name(GROUP, &[], group)).map(Reader).map(Group::decode).transpose()
}

pub fn put_group(draft: &mut Draft<'_>, group: &[u8], Group { last_delivered_id: id, entries_read }: Group) {
    let numbers = [id.ms, id.sequence, entries_read.unwrap_or(0)];
    let value = Numbers::new(&numbers[..2 + usize::from(entries_read.is_some())]);
    draft.put_in(Section::Metadata, &name(GROUP, &[], group), value.bytes());
}

/// Removes a group that has no consumers.
pub fn remove_group(draft: &mut Draft<'_>, group: &[u8]) {
    draft.remove_in(Section::Metadata, &name(GROUP, &[], group));
}

/// Returns a group's consumers in the order of their names.
pub fn consumers<'c>(
    stream: &'c Contents,
    group: &[u8],
) -> impl ExactSizeIterator<Item = Result<(Vec<u8>, Consumer), Damaged>> + use<'c> {
    metadata(stream, ranks_with_prefix(stream, name(CONSUMER, &[group], &[])), |mut name, value| {
        name.string()?;
        Ok((name.0.to_vec(), Consumer::decode(value)?))
    })
}

pub fn consumer(stream: &Contents, group: &[u8], consumer: &[u8]) -> Result<Option<Consumer>, Damaged> {
    stream.get_in(Section::Metadata, &name(CONSUMER, &[group], consumer)).map(Reader).map(Consumer::decode).transpose()
}

pub fn put_consumer(
    draft: &mut Draft<'_>,
    group: &[u8],
    consumer: &[u8],
    Consumer { seen_at_ms, active_at_ms }: Consumer,
) {
    let numbers = [seen_at_ms, active_at_ms.unwrap_or(0)];
    let value = Numbers::new(&numbers[..1 + usize::from(active_at_ms.is_some())]);
    draft.put_in(Section::Metadata, &name(CONSUMER, &[group], consumer), value.bytes());
}

/// Removes a consumer that has no pending entries.
pub fn remove_consumer(draft: &mut Draft<'_>, group: &[u8], consumer: &[u8]) {
    draft.remove_in(Section::Metadata, &name(CONSUMER, &[group], consumer));
}

/// Returns the pending entries of a group or of one consumer, whose IDs are between `first` and `last`, inclusive.
pub fn pending_entries<'c, 'g>(
    stream: &'c Contents,
    group: &'g [u8],
    consumer: Option<&[u8]>,
    first: Id,
    last: Id,
) -> impl ExactSizeIterator<Item = Result<Pending<'c>, Damaged>> + use<'c, 'g> {
    let is_by_consumer = consumer.is_some();
    metadata(stream, pending_ranks(stream, group, consumer, first, last), move |mut name, value| {
        name.string()?;
        if is_by_consumer {
            name.string()?;
            pending(stream, group, name.id()?)?.ok_or(Damaged("a consumer's pending entry is missing from its group"))
        } else {
            Pending::decode(name.id()?, value)
        }
    })
}

fn pending_ranks(stream: &Contents, group: &[u8], consumer: Option<&[u8]>, first: Id, last: Id) -> Range<usize> {
    let start = stream.rank_in(Section::Metadata, &pending_name(group, consumer, first));
    let mut after_last = pending_name(group, consumer, last);
    after_last.push(0);
    start..stream.rank_in(Section::Metadata, &after_last).max(start)
}

/// Returns the number of pending entries of a group or of one consumer, in logarithmic time.
pub fn pending_count(stream: &Contents, group: &[u8], consumer: Option<&[u8]>) -> usize {
    pending_ranks(stream, group, consumer, Id::MIN, Id::MAX).len()
}

/// Returns the smallest and the greatest ID among a group's pending entries.
pub fn pending_bounds(stream: &Contents, group: &[u8]) -> Result<Option<(Id, Id)>, Damaged> {
    let ranks = pending_ranks(stream, group, None, Id::MIN, Id::MAX);
    let id_at = |rank: Option<usize>| {
        let mut ids = metadata(stream, rank.map_or(0..0, |rank| rank..rank + 1), |mut name, _| {
            name.string().and_then(|_| name.id())
        });
        ids.next().transpose()
    };
    Ok(id_at(ranks.clone().next())?.zip(id_at(ranks.last())?))
}

pub fn pending<'c>(stream: &'c Contents, group: &[u8], id: Id) -> Result<Option<Pending<'c>>, Damaged> {
    pending_by_name(stream, &pending_name(group, None, id), id)
}

fn pending_by_name<'c>(stream: &'c Contents, name: &[u8], id: Id) -> Result<Option<Pending<'c>>, Damaged> {
    let value = stream.get_in(Section::Metadata, name);
    value.map(|value| Pending::decode(id, Reader(value))).transpose()
}

/// Adds or replaces a pending entry. If another consumer had the entry, that consumer loses it.
pub fn put_pending(draft: &mut Draft<'_>, group: &[u8], new: Pending<'_>) -> Result<(), Damaged> {
    let by_group = pending_name(group, None, new.id);
    let old_owner = pending_by_name(draft, &by_group, new.id)?.map(|old| old.consumer);
    if old_owner != Some(new.consumer) {
        if let Some(old_name) = old_owner.map(|owner| pending_name(group, Some(owner), new.id)) {
            draft.remove_in(Section::Metadata, &old_name);
        }
        draft.put_in(Section::Metadata, &pending_name(group, Some(new.consumer), new.id), &[]);
    }

    let value = [Numbers::new(&[new.delivered_at_ms, new.delivery_count]).bytes(), new.consumer].concat();
    draft.put_in(Section::Metadata, &by_group, &value);
    Ok(())
}

/// Removes a pending entry, and returns whether it existed.
pub fn remove_pending(draft: &mut Draft<'_>, group: &[u8], id: Id) -> Result<bool, Damaged> {
    let by_group = pending_name(group, None, id);
    let Some(old) = pending_by_name(draft, &by_group, id)? else { return Ok(false) };
    let by_consumer = pending_name(group, Some(old.consumer), id);
    draft.remove_in(Section::Metadata, &by_consumer);
    Ok(draft.remove_in(Section::Metadata, &by_group))
}

/// Decodes the pairs with these ranks. `decode` gets each name without its tag.
fn metadata<'c, T>(
    stream: &'c Contents,
    ranks: Range<usize>,
    decode: impl Fn(Reader<'_>, Reader<'c>) -> Result<T, Damaged>,
) -> impl ExactSizeIterator<Item = Result<T, Damaged>> {
    decoded(stream, Section::Metadata, ranks, Direction::Forward, move |mut name, value| {
        name.number()?;
        decode(name, value)
    })
}
