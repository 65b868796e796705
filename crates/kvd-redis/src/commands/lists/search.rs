//! The commands that search a list for an element.

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Call, Error, Item, Kind, Operands};

use crate::arguments::{SYNTAX, at_least, invalid, is, signed_count};
use crate::members::BYTES_PER_MEMBER;

/// The number of comparisons that take as long as visiting one member, apart from their bytes.
const COMPARISONS_PER_MEMBER: usize = 16;
/// The number of elements that a search compares before it counts as a search of the whole list.
const FREE_COMPARISONS: usize = 4096;

struct Search {
    direction: Direction,
    /// The number of elements to compare at most.
    compared_max: usize,
    /// The number of matches to pass over.
    skipped: usize,
    /// The number of matches to return at most.
    found_max: usize,
}

impl Search {
    const FIRST: Search = Search { direction: Direction::Forward, compared_max: usize::MAX, skipped: 0, found_max: 1 };

    /// Returns the ranks of the elements that equal `wanted`, in the order of the search.
    fn run(&self, operands: &Operands, list: &Contents, wanted: &[u8]) -> Result<Vec<usize>, Error> {
        let mut found = Vec::new();
        let mut skipped = 0;
        let mut compared_bytes = 0;
        for (step, element) in list.elements(0..list.len(), self.direction).take(self.compared_max).enumerate() {
            if step == FREE_COMPARISONS {
                // Charge the rest at once, so that a search that is too long for a worker does not run twice.
                operands.charge(list.len().min(self.compared_max) / COMPARISONS_PER_MEMBER)?;
            }
            if element.len() != wanted.len() {
                continue;
            }

            compared_bytes += wanted.len();
            if compared_bytes >= BYTES_PER_MEMBER {
                operands.charge(std::mem::take(&mut compared_bytes) / BYTES_PER_MEMBER)?;
            }
            if element != wanted {
                continue;
            }
            if skipped < self.skipped {
                skipped += 1;
                continue;
            }

            operands.charge(1)?;
            found.push(if self.direction == Direction::Forward { step } else { list.len() - 1 - step });
            if found.len() == self.found_max {
                break;
            }
        }
        Ok(found)
    }
}

fn direction_of(signed: i64) -> Direction {
    if signed < 0 { Direction::Backward } else { Direction::Forward }
}

/// Converts a limit for which 0 means no limit.
fn limit(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

pub(super) fn linsert(call: &mut Call) -> Result<(), Error> {
    let is_after = is(&call.arguments[2], "after");
    if !is_after && !is(&call.arguments[2], "before") {
        return Err(SYNTAX);
    }

    let Some(list) = call.keys.get(0, Kind::List)? else {
        call.reply.count(0);
        return Ok(());
    };
    let Some(pivot) = Search::FIRST.run(call.keys, list, &call.arguments[3])?.pop() else {
        call.reply.push(Item::Integer(-1));
        return Ok(());
    };

    let list = call.keys.edit(0, Kind::List)?;
    list.insert(pivot + usize::from(is_after), &call.arguments[4]);
    list.notify("linsert");
    call.reply.count(list.len());
    Ok(())
}

pub(super) fn lrem(call: &mut Call) -> Result<(), Error> {
    let count = signed_count(&call.arguments[2])?;
    let search =
        Search { direction: direction_of(count), found_max: limit(count.unsigned_abs() as usize), ..Search::FIRST };

    let list = call.keys.get(0, Kind::List)?;
    let mut found = list.map_or(Ok(Vec::new()), |list| search.run(call.keys, list, &call.arguments[3]))?;
    call.reply.count(found.len());
    if found.is_empty() {
        return Ok(());
    }

    if search.direction == Direction::Forward {
        found.reverse();
    }
    // Cutting from the end keeps the remaining ranks valid.
    let list = call.keys.edit(0, Kind::List)?;
    for run in found.chunk_by(|higher, lower| *higher == lower + 1) {
        list.cut(run[0] + 1 - run.len()..run[0] + 1);
    }
    list.notify("lrem");
    Ok(())
}

pub(super) fn lpos(call: &mut Call) -> Result<(), Error> {
    let mut search = Search::FIRST;
    let mut has_count = false;
    for option in call.arguments[3..].chunks(2) {
        match option {
            [word, rank] if is(word, "rank") => {
                let rank = signed_count(rank)?;
                search.direction = direction_of(rank);
                search.skipped = (rank.unsigned_abs() as usize).checked_sub(1).ok_or(invalid(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to \
                     start from the end of the list",
                ))?;
            }
            [word, count] if is(word, "count") => {
                search.found_max = limit(at_least(0, count, invalid("ERR COUNT can't be negative"))?);
                has_count = true;
            }
            [word, count] if is(word, "maxlen") => {
                search.compared_max = limit(at_least(0, count, invalid("ERR MAXLEN can't be negative"))?);
            }
            _ => return Err(SYNTAX),
        }
    }

    let list = call.keys.get(0, Kind::List)?;
    let found = list.map_or(Ok(Vec::new()), |list| search.run(call.keys, list, &call.arguments[2]))?;

    if has_count {
        call.reply.push(Item::Array(found.len()));
    } else if found.is_empty() {
        call.reply.push(Item::Null);
    }
    for rank in found {
        call.reply.count(rank);
    }
    Ok(())
}
