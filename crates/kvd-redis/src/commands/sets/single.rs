//! The commands that read, add, remove and move the members of a set.

use kvd_types::{Call, Error, Item, Kind};

use crate::arguments::{NOT_POSITIVE, SYNTAX, at_least};
use crate::members::{charge_all, charge_bytes, reserve_items, visit_set, with_event};
use crate::random::{random_members, shuffled_ranks};
use crate::scan::scan;

pub(super) fn sadd(call: &mut Call) -> Result<(), Error> {
    let set = call.keys.edit(0, Kind::Set)?;
    let added = with_event(set, "sadd", |set| call.arguments[2..].iter().filter(|name| set.put(name, b"")).count());
    call.reply.count(added);
    Ok(())
}

pub(super) fn srem(call: &mut Call) -> Result<(), Error> {
    let set = call.keys.edit(0, Kind::Set)?;
    let removed = with_event(set, "srem", |set| call.arguments[2..].iter().filter(|name| set.remove(name)).count());
    call.reply.count(removed);
    Ok(())
}

pub(super) fn scard(call: &mut Call) -> Result<(), Error> {
    call.reply.count(call.keys.get(0, Kind::Set)?.map_or(0, |set| set.len()));
    Ok(())
}

pub(super) fn sismember(call: &mut Call) -> Result<(), Error> {
    let set = call.keys.get(0, Kind::Set)?;
    for name in &call.arguments[2..] {
        let is_member = set.is_some_and(|set| set.get(name).is_some());
        call.reply.count(is_member.into());
    }
    Ok(())
}

pub(super) fn smismember(call: &mut Call) -> Result<(), Error> {
    call.reply.push(Item::Array(call.arguments.len() - 2));
    sismember(call)
}

pub(super) fn smembers(call: &mut Call) -> Result<(), Error> {
    let set = call.keys.get(0, Kind::Set)?;
    call.reply.push(Item::Set(set.map_or(0, |set| set.len())));
    if let Some(set) = set {
        charge_all(call.keys, set)?;
        visit_set(set, |name| {
            call.reply.bytes(name);
            Ok(())
        })?;
    }
    Ok(())
}

pub(super) fn smove(call: &mut Call) -> Result<(), Error> {
    let name = &call.arguments[3];
    let Some(source) = call.keys.get(0, Kind::Set)? else {
        call.reply.count(0);
        return Ok(());
    };
    call.keys.get(1, Kind::Set)?;

    let is_member = source.get(name).is_some();
    call.reply.count(is_member.into());
    if is_member && !call.keys.are_same(0, 1) {
        with_event(call.keys.edit(0, Kind::Set)?, "srem", |source| source.remove(name));
        with_event(call.keys.edit(1, Kind::Set)?, "sadd", |destination| destination.put(name, b""));
    }
    Ok(())
}

pub(super) fn spop(call: &mut Call) -> Result<(), Error> {
    let count = match &call.arguments[2..] {
        [] => None,
        [count] => Some(at_least(0, count, NOT_POSITIVE)?),
        _ => return Err(SYNTAX),
    };
    let Some(set) = call.keys.get(0, Kind::Set)? else {
        call.reply.push(count.map_or(Item::Null, |_| Item::Set(0)));
        return Ok(());
    };

    match count {
        Some(count) if count >= set.len() => {
            smembers(call)?;
            call.keys.replace(0, Kind::Set).notify("spop");
            return Ok(());
        }
        Some(count) => call.reply.push(Item::Set(count)),
        None => {}
    }

    let count = count.unwrap_or(1);
    call.keys.charge(count)?;
    reserve_items::<Vec<u8>>(count)?;
    let mut names = Vec::with_capacity(count);
    for rank in shuffled_ranks(call.keys, set.len()).take(count) {
        let mut member = set.members(rank..rank + 1);
        let (name, _) = member.next_pair().expect("the rank is in range");
        charge_bytes(call.keys, name.len())?;
        names.push(name.to_vec());
    }

    for name in &names {
        call.reply.bytes(name);
    }
    with_event(call.keys.edit(0, Kind::Set)?, "spop", |set| {
        for name in &names {
            set.remove(name);
        }
    });
    Ok(())
}

pub(super) fn srandmember(call: &mut Call) -> Result<(), Error> {
    random_members(call, Kind::Set, None)
}

pub(super) fn sscan(call: &mut Call) -> Result<(), Error> {
    scan(call, Kind::Set, None)
}
