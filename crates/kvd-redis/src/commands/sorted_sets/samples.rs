//! Commands that return members in no particular order.

use kvd_types::{Answer, Error, Item, Kind, Operands};

use crate::arguments::Arguments;
use kvd_resp::double;
use crate::random::random_members;
use crate::scan::scan;

fn decode(score: &[u8]) -> f64 {
    f64::from_le_bytes(score.try_into().expect("a stored score has 8 bytes"))
}

pub(super) fn zrandmember(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    let write_score = |answer: &mut Answer, score: &[u8]| answer.push(Item::Double(decode(score)));
    random_members(operands, arguments, answer, Kind::SortedSet, Some(("withscores", write_score)))
}

pub(super) fn zscan(
    operands: &mut Operands<'_>,
    arguments: Arguments<'_, '_>,
    answer: &mut Answer,
) -> Result<(), Error> {
    // ZSCAN returns scores as strings, even in RESP3.
    let write_score = |answer: &mut Answer, score: &[u8]| double::format(decode(score), |text| answer.bytes(text));
    scan(operands, arguments, answer, Kind::SortedSet, Some(write_score))
}
