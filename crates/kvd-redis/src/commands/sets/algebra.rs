//! The intersection, union and difference of sets.

use std::collections::BTreeSet;

use kvd_types::collections::Contents;
use kvd_types::{Answer, Call, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, SYNTAX, at_least, invalid, is, key_count};
use crate::members::{charge_all, charge_member, order_integers, visit_set};

/// Combines sets into a list of distinct members. A missing key is `None`.
type Combine = fn(&Operands, &[Option<&Contents>]) -> Result<Vec<Vec<u8>>, Error>;

/// Returns the sets of the keys from position `first` on.
fn sets<'o>(operands: &'o Operands, first: usize) -> Result<Vec<Option<&'o Contents>>, Error> {
    (first..operands.count()).map(|at| operands.get(at, Kind::Set)).collect()
}

/// Returns whether a set has a member, and accounts for the lookup.
fn contains(operands: &Operands, set: &Contents, name: &[u8]) -> Result<bool, Error> {
    charge_member(operands, name.len())?;
    Ok(set.get(name).is_some())
}

/// Visits up to `limit` members that are in all sets, and returns their number.
fn visit_common(
    operands: &Operands,
    sets: &[Option<&Contents>],
    limit: usize,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<usize, Error> {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<_>>>() else { return Ok(0) };
    sets.sort_by_key(|set| set.len());

    let mut candidates = sets[0].members(0..sets[0].len());
    let mut found = 0;
    'candidates: while found < limit
        && let Some((name, _)) = candidates.next_pair()
    {
        charge_member(operands, name.len())?;
        for set in &sets[1..] {
            if !contains(operands, set, name)? {
                continue 'candidates;
            }
        }
        visit(name);
        found += 1;
    }
    Ok(found)
}

fn intersection(operands: &Operands, sets: &[Option<&Contents>]) -> Result<Vec<Vec<u8>>, Error> {
    let mut names = Vec::new();
    visit_common(operands, sets, usize::MAX, &mut |name| names.push(name.to_vec()))?;
    Ok(names)
}

fn union(operands: &Operands, sets: &[Option<&Contents>]) -> Result<Vec<Vec<u8>>, Error> {
    let mut names = BTreeSet::new();
    for set in sets.iter().flatten() {
        charge_all(operands, set)?;
        visit_set(set, |name| _ = names.insert(name.to_vec()));
    }
    Ok(names.into_iter().collect())
}

fn difference(operands: &Operands, sets: &[Option<&Contents>]) -> Result<Vec<Vec<u8>>, Error> {
    let Some(first) = sets[0] else { return Ok(Vec::new()) };
    charge_all(operands, first)?;

    // Reading a small set once is cheaper than searching it for each member of the first set.
    let (small, large): (Vec<_>, Vec<_>) =
        sets[1..].iter().flatten().partition(|set: &&&Contents| set.len() < first.len());
    let excluded = union(operands, &small.into_iter().map(|set: &Contents| Some(set)).collect::<Vec<_>>())?;

    let mut candidates = first.members(0..first.len());
    let mut names = Vec::new();
    'candidates: while let Some((name, _)) = candidates.next_pair() {
        for set in &large {
            if contains(operands, set, name)? {
                continue 'candidates;
            }
        }
        if excluded.binary_search_by(|other| other[..].cmp(name)).is_err() {
            names.push(name.to_vec());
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
    let names = combine(operands, &sets(operands, 1)?)?;
    answer.count(names.len());

    let destination = operands.replace(0, Kind::Set);
    if !names.is_empty() {
        for name in names {
            destination.put(&name, b"");
        }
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
    call.reply.count(visit_common(call.keys, &sets(call.keys, 0)?, limit, &mut |_| {})?);
    Ok(())
}
