//! The commands that search a list for an element.

use kvd_types::collections::{Contents, Direction};
use kvd_types::{Answer, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, SYNTAX, at_least, invalid, is, signed_count};
use crate::members::charge_member;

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
        let (mut found, mut skipped) = (Vec::new(), 0);
        for (step, element) in list.elements(0..list.len(), self.direction).take(self.compared_max).enumerate() {
            charge_member(operands, if element.len() == wanted.len() { wanted.len() } else { 0 })?;
            if element != wanted {
                continue;
            }
            if skipped < self.skipped {
                skipped += 1;
                continue;
            }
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

pub(super) fn linsert(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let is_after = is(&arguments[2], "after");
    if !is_after && !is(&arguments[2], "before") {
        return Err(SYNTAX);
    }
    let Some(list) = operands.get(0, Kind::List)? else {
        answer.count(0);
        return Ok(());
    };
    let Some(pivot) = Search::FIRST.run(operands, list, &arguments[3])?.pop() else {
        answer.push(Item::Integer(-1));
        return Ok(());
    };
    let list = operands.edit(0, Kind::List)?;
    list.insert(pivot + usize::from(is_after), &arguments[4]);
    list.notify("linsert");
    answer.count(list.len());
    Ok(())
}

pub(super) fn lrem(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let count = signed_count(&arguments[2])?;
    let search =
        Search { direction: direction_of(count), found_max: limit(count.unsigned_abs() as usize), ..Search::FIRST };
    let mut found =
        operands.get(0, Kind::List)?.map_or(Ok(Vec::new()), |list| search.run(operands, list, &arguments[3]))?;
    answer.count(found.len());
    if found.is_empty() {
        return Ok(());
    }
    if search.direction == Direction::Forward {
        found.reverse();
    }
    // Cutting from the end keeps the remaining ranks valid.
    let list = operands.edit(0, Kind::List)?;
    for run in found.chunk_by(|higher, lower| *higher == lower + 1) {
        list.cut(run[0] + 1 - run.len()..run[0] + 1);
    }
    list.notify("lrem");
    Ok(())
}

pub(super) fn lpos(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let (mut search, mut has_count) = (Search::FIRST, false);
    for option in arguments[3..].chunks(2) {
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
    let found =
        operands.get(0, Kind::List)?.map_or(Ok(Vec::new()), |list| search.run(operands, list, &arguments[2]))?;
    if has_count {
        answer.push(Item::Array(found.len()));
    } else if found.is_empty() {
        answer.push(Item::Null);
    }
    found.into_iter().for_each(|rank| answer.count(rank));
    Ok(())
}
