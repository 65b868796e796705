//! Commands that return members in no particular order.

use kvd_types::collections::Contents;
use kvd_types::{Answer, Call, Error, Item, Kind};

use crate::random::random_members;
use crate::scan::scan;
use kvd_resp::double;

pub(super) fn zrandmember(call: &mut Call) -> Result<(), Error> {
    let write_score = |reply: &mut Answer, score: &[u8]| reply.push(Item::Double(Contents::decode_score(score)));
    random_members(call, Kind::SortedSet, Some(("withscores", write_score)))
}

pub(super) fn zscan(call: &mut Call) -> Result<(), Error> {
    // ZSCAN returns scores as strings, even in RESP3.
    let write_score =
        |reply: &mut Answer, score: &[u8]| double::format(Contents::decode_score(score), |text| reply.bytes(text));
    scan(call, Kind::SortedSet, Some(write_score))
}
