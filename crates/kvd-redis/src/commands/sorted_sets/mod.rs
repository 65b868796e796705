//! The commands on sorted sets.

mod algebra;
mod interval;
mod members;
mod pops;
mod ranges;
mod samples;
mod table;

use crate::members::reserve_collection;
use kvd_types::{Answer, Call, Error, Item, Kind};

pub(super) use self::members::zadd;
pub(super) use self::table::COMMANDS;

/// Starts a reply of `count` members.
fn start_members(answer: &mut Answer, count: usize, with_scores: bool) {
    answer.push(if with_scores { Item::Pairs(count) } else { Item::Array(count) });
}

fn member(answer: &mut Answer, name: &[u8], score: f64, with_score: bool) {
    answer.bytes(name);
    if with_score {
        answer.push(Item::Double(score));
    }
}

/// Replaces the key at position `destination` with these members, or deletes it if there are none. Replies with their number.
pub(super) fn store<'m>(
    call: &mut Call,
    destination: usize,
    members: impl ExactSizeIterator<Item = (&'m [u8], f64)> + Clone,
    event: &str,
) -> Result<(), Error> {
    reserve_collection(Kind::SortedSet, members.len(), members.clone().map(|(name, _)| name.len()).sum())?;
    let draft = call.keys.replace(destination, Kind::SortedSet);
    draft.fill_sorted_set(members);

    call.reply.count(draft.len());
    if !draft.is_empty() {
        draft.notify(event);
    }
    Ok(())
}
