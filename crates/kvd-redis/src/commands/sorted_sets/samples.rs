//! Commands that return members in no particular order.

use kvd_types::{Answer, Error, Item, Kind, Call};

use kvd_resp::double;
use crate::random::random_members;
use crate::scan::scan;

fn decode(score: &[u8]) -> f64 {
    f64::from_le_bytes(score.try_into().expect("a stored score has 8 bytes"))
}

pub(super) fn zrandmember(
    call: &mut Call,
) -> Result<(), Error> {
    let write_score = |call.reply: &mut Answer, score: &[u8]| call.reply.push(Item::Double(decode(score)));
    random_members(call, Kind::SortedSet, Some(("withscores", write_score)))
}

pub(super) fn zscan(
    call: &mut Call,
) -> Result<(), Error> {
    // ZSCAN returns scores as strings, even in RESP3.
    let write_score = |call.reply: &mut Answer, score: &[u8]| double::format(decode(score), |text| call.reply.bytes(text));
    scan(call, Kind::SortedSet, Some(write_score))
}
