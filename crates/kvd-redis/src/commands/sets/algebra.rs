//! The intersection, union and difference of sets.

use std::borrow::Cow;
use std::mem;

use kvd_types::collections::{Contents, Finder};
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, SYNTAX, at_least, invalid, is, key_count};
use crate::members::{
    RESERVED_NAMES_MAX, Strings, charge_all, charge_member, make_room, order_integers, push, reserve_collection,
    reserve_items,
};
use crate::ordering::{Keyed, sort_first, string_keys};

/// The number of sets up to which a difference looks up each member of the first set in all others.
const SEARCHED_SETS_MAX: usize = 4;

type Names<'c> = Vec<Cow<'c, [u8]>>;

/// Combines sets into a list of distinct members. A missing key is `None`.
type Combine = for<'c> fn(&Operands, &[Option<&'c Contents>]) -> Result<Names<'c>, Error>;

/// Returns the sets of the keys from position `first` on.
fn sets<'o>(operands: &'o Operands, first: usize) -> Result<Vec<Option<&'o Contents>>, Error> {
    (first..operands.count()).map(|at| operands.get(at, Kind::Set)).collect()
}

/// Returns whether a set has a member, and accounts for the lookup.
fn contains(operands: &Operands, set: &mut Finder, name: &[u8]) -> Result<bool, Error> {
    charge_member(operands, name.len())?;
    Ok(set.get(name).is_some())
}

/// Visits up to `limit` members that are in all sets, and returns their number.
fn visit_common<'c>(
    operands: &Operands,
    sets: &[Option<&'c Contents>],
    limit: usize,
    mut visit: impl FnMut(Cow<'c, [u8]>) -> Result<(), Error>,
) -> Result<usize, Error> {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<_>>>() else { return Ok(0) };
    sets.sort_by_key(|set| set.len());

    // Without a limit, an intersection that is too long for this thread stops before it does any work.
    let has_limit = limit < sets[0].len();
    if !has_limit {
        charge_all(operands, sets[0])?;
    }

    let mut others: Vec<_> = sets[1..].iter().map(|set| set.finder(sets[0])).collect();
    let mut candidates = names_of(sets[0]);
    let mut found = 0;
    'candidates: while found < limit
        && let Some(name) = candidates.next()
    {
        if has_limit {
            charge_member(operands, name.len())?;
        }
        for set in &mut others {
            if !contains(operands, set, &name)? {
                continue 'candidates;
            }
        }
        visit(name)?;
        found += 1;
    }
    Ok(found)
}

fn names_of(set: &Contents) -> impl Iterator<Item = Cow<'_, [u8]>> {
    set.members(0..set.len()).detached().map(|(name, _)| name)
}

fn intersection<'c>(operands: &Operands, sets: &[Option<&'c Contents>]) -> Result<Names<'c>, Error> {
    let len_max = sets.iter().map(|set| set.map_or(0, Contents::len)).min().unwrap_or(0);
    let mut names = Vec::with_capacity(len_max.min(RESERVED_NAMES_MAX));
    visit_common(operands, sets, usize::MAX, |name| push(&mut names, name))?;
    Ok(names)
}

/// Returns the names in byte order.
fn union<'c>(operands: &Operands, sets: &[Option<&'c Contents>]) -> Result<Names<'c>, Error> {
    for set in sets.iter().flatten() {
        charge_all(operands, set)?;
    }

    let total: usize = sets.iter().flatten().map(|set| set.len()).sum();
    let mut names = Vec::with_capacity(total.min(RESERVED_NAMES_MAX));
    let mut distinct_min = RESERVED_NAMES_MAX;
    for set in sets.iter().flatten() {
        // This bounds the memory that repeated names take.
        if names.len() > 3 * distinct_min {
            names = sorted_and_distinct(names)?;
            distinct_min = distinct_min.max(names.len());
        }

        // A name is copied if its set stores it without a common prefix.
        make_room(&mut names, set.len())?;
        for name in names_of(set) {
            operands.charge(0)?;
            names.push(name);
        }
        distinct_min = distinct_min.max(set.len());
    }
    sorted_and_distinct(names)
}

fn sorted_and_distinct(mut names: Names<'_>) -> Result<Names<'_>, Error> {
    reserve_items::<(Keyed, Cow<[u8]>)>(names.len())?;
    let mut order = string_keys(names.len(), |index| &names[index]);
    sort_first(&mut order, names.len(), &|one, other| names[one].cmp(&names[other]));
    order.dedup_by(|one, other| one.0 == other.0 && names[one.1] == names[other.1]);
    Ok(order.iter().map(|(_, index)| mem::take(&mut names[*index])).collect())
}

fn difference<'c>(operands: &Operands, sets: &[Option<&'c Contents>]) -> Result<Names<'c>, Error> {
    let Some(first) = sets[0] else { return Ok(Vec::new()) };
    charge_all(operands, first)?;

    // Reading many small sets once is cheaper than searching them for each member of the first set.
    let mut small = Vec::new();
    let mut searched = Vec::new();
    for set in sets[1..].iter().flatten() {
        if sets.len() > SEARCHED_SETS_MAX && set.len() < first.len() {
            small.push(Some(*set));
        } else {
            searched.push(set.finder(first));
        }
    }
    let excluded = union(operands, &small)?;

    let mut names = Vec::with_capacity(first.len().min(RESERVED_NAMES_MAX));
    'candidates: for name in names_of(first) {
        for set in &mut searched {
            if contains(operands, set, &name)? {
                continue 'candidates;
            }
        }
        if excluded.binary_search(&name).is_err() {
            operands.charge(0)?;
            push(&mut names, name)?;
        }
    }
    Ok(names)
}

fn reply(operands: &Operands, answer: &mut Answer, combine: Combine) -> Result<(), Error> {
    let mut names = combine(operands, &sets(operands, 0)?)?;
    order_integers(&mut names);
    answer.push(Item::Set(names.len()));
    for name in &names {
        answer.bytes(name);
    }
    Ok(())
}

fn store(operands: &mut Operands, answer: &mut Answer, combine: Combine, event: &str) -> Result<(), Error> {
    let names = Strings::copy_of(combine(operands, &sets(operands, 1)?)?.iter().map(AsRef::as_ref))?;
    reserve_collection(Kind::Set, names.len(), names.bytes())?;
    answer.count(names.len());

    let destination = operands.replace(0, Kind::Set);
    destination.fill_set(names.iter());
    if !destination.is_empty() {
        destination.notify(event);
    }
    Ok(())
}

pub(super) fn sinter(call: &mut Call) -> Result<(), Error> {
    reply(call.keys, call.reply, intersection)
}

pub(super) fn sunion(call: &mut Call) -> Result<(), Error> {
    reply(call.keys, call.reply, union)
}

pub(super) fn sdiff(call: &mut Call) -> Result<(), Error> {
    reply(call.keys, call.reply, difference)
}

pub(super) fn sinterstore(call: &mut Call) -> Result<(), Error> {
    store(call.keys, call.reply, intersection, "sinterstore")
}

pub(super) fn sunionstore(call: &mut Call) -> Result<(), Error> {
    store(call.keys, call.reply, union, "sunionstore")
}

pub(super) fn sdiffstore(call: &mut Call) -> Result<(), Error> {
    store(call.keys, call.reply, difference, "sdiffstore")
}

pub(super) fn sintercard_keys(arguments: Arguments) -> Result<Vec<(usize, bool)>, Error> {
    match key_count(&arguments[1])? {
        count if count > arguments.len() - 2 => Err(invalid("ERR Number of keys can't be greater than number of args")),
        count => Ok((2..2 + count).map(|at| (at, false)).collect()),
    }
}

pub(super) fn sintercard(call: &mut Call) -> Result<(), Error> {
    let mut limit = 0;
    for option in call.arguments[2 + call.keys.count()..].chunks(2) {
        limit = match option {
            [word, limit] if is(word, "limit") => at_least(0, limit, invalid("ERR LIMIT can't be negative"))?,
            _ => return Err(SYNTAX),
        };
    }

    let limit = if limit == 0 { usize::MAX } else { limit };
    call.reply.count(visit_common(call.keys, &sets(call.keys, 0)?, limit, |_| Ok(()))?);
    Ok(())
}
