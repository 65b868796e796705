//! The commands that read, add, remove and move the members of a set.

use kvd_types::{Answer, Error, Item, Kind, Operands};

use crate::arguments::{Arguments, NOT_POSITIVE, SYNTAX, at_least};
use crate::members::{charge_all, charge_bytes, visit_set, with_event};
use crate::random::{random_members, shuffled_ranks};
use crate::scan::scan;

pub(super) fn sadd(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let set = operands.edit(0, Kind::Set)?;
    answer.count(with_event(set, "sadd", |set| arguments[2..].iter().filter(|name| set.put(name, b"")).count()));
    Ok(())
}

pub(super) fn srem(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let set = operands.edit(0, Kind::Set)?;
    answer.count(with_event(set, "srem", |set| arguments[2..].iter().filter(|name| set.remove(name)).count()));
    Ok(())
}

pub(super) fn scard(operands: &mut Operands, _: Arguments, answer: &mut Answer) -> Result<(), Error> {
    answer.count(operands.get(0, Kind::Set)?.map_or(0, |set| set.len()));
    Ok(())
}

pub(super) fn sismember(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let set = operands.get(0, Kind::Set)?;
    arguments[2..].iter().for_each(|name| answer.count(set.is_some_and(|set| set.get(name).is_some()).into()));
    Ok(())
}

pub(super) fn smismember(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    answer.push(Item::Array(arguments.len() - 2));
    sismember(operands, arguments, answer)
}

pub(super) fn smembers(operands: &mut Operands, _: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let set = operands.get(0, Kind::Set)?;
    answer.push(Item::Set(set.map_or(0, |set| set.len())));
    if let Some(set) = set {
        charge_all(operands, set)?;
        visit_set(set, |name| answer.bytes(name));
    }
    Ok(())
}

pub(super) fn smove(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let name = &arguments[3];
    let Some(source) = operands.get(0, Kind::Set)? else {
        answer.count(0);
        return Ok(());
    };
    operands.get(1, Kind::Set)?;
    let is_member = source.get(name).is_some();
    answer.count(is_member.into());
    if is_member && !operands.are_same(0, 1) {
        with_event(operands.edit(0, Kind::Set)?, "srem", |source| source.remove(name));
        with_event(operands.edit(1, Kind::Set)?, "sadd", |destination| destination.put(name, b""));
    }
    Ok(())
}

pub(super) fn spop(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    let count = match &arguments[2..] {
        [] => None,
        [count] => Some(at_least(0, count, NOT_POSITIVE)?),
        _ => return Err(SYNTAX),
    };
    let Some(set) = operands.get(0, Kind::Set)? else {
        answer.push(count.map_or(Item::Null, |_| Item::Set(0)));
        return Ok(());
    };
    match count {
        Some(count) if count >= set.len() => {
            smembers(operands, arguments, answer)?;
            operands.replace(0, Kind::Set).notify("spop");
            return Ok(());
        }
        Some(count) => answer.push(Item::Set(count)),
        None => {}
    }
    let count = count.unwrap_or(1);
    operands.charge(count)?;
    let mut names = Vec::with_capacity(count);
    for rank in shuffled_ranks(operands, set.len()).take(count) {
        let mut member = set.members(rank..rank + 1);
        let (name, _) = member.next_pair().expect("the rank is in range");
        charge_bytes(operands, name.len())?;
        names.push(name.to_vec());
    }
    names.iter().for_each(|name| answer.bytes(name));
    with_event(operands.edit(0, Kind::Set)?, "spop", |set| names.iter().for_each(|name| _ = set.remove(name)));
    Ok(())
}

pub(super) fn srandmember(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    random_members(operands, arguments, answer, Kind::Set, None)
}

pub(super) fn sscan(operands: &mut Operands, arguments: Arguments, answer: &mut Answer) -> Result<(), Error> {
    scan(operands, arguments, answer, Kind::Set, None)
}
