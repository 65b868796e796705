//! The `add`, `remove` and `pop` commands, and `incr` for a member.

use kvd_client::{Bytes, ChangeOptions, End, Key, Member, MembersChanged, PopOptions, Ttl, ValueType};
use kvd_rest::body::{Format, Message};

use super::{Connection, ScalarResult, modify, read};
use crate::exit::{Exit, Failure};
use crate::flags::{Add, Pop};
use crate::input::MemberIncrement;
use crate::render::{self, Output, View};

fn print(output: &mut Output, members: &[Member]) -> std::io::Result<()> {
    for member in members {
        render::member_line(&mut output.out, output.view, member)?;
    }

    if output.view == View::Piped && members.iter().any(render::needs_escapes) {
        output.note_escapes()?;
    }
    Ok(())
}

fn at_end(end: Option<End>) -> ChangeOptions {
    let mut options = ChangeOptions::default();
    options.end = end;
    options
}

pub(super) fn add(
    client: &Connection,
    output: &mut Output,
    (key, value_type, members): (Key<'_>, ValueType, Vec<Member>),
    arguments: &Add,
) -> Result<Exit, Failure> {
    let mut options = at_end(arguments.front.then_some(End::Front));
    options.ttl = arguments.ttl.unwrap_or_default();
    print_change(output, &key, "added", &client.add_members(&key, value_type, &members, &options)?)
}

pub(super) fn increment(
    client: &Connection,
    output: &mut Output,
    MemberIncrement { key, value_type, name, by }: &MemberIncrement,
    ttl: Option<Ttl>,
) -> Result<Exit, Failure> {
    let mut options = ChangeOptions::default();
    options.ttl = ttl.unwrap_or_default();
    print_change(output, key, "value", &client.increment_member(key, *value_type, name, *by, &options)?)
}

pub(super) fn remove(
    client: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    names: &[Bytes],
) -> Result<Exit, Failure> {
    print_change(output, key, "removed", &client.remove_members(key, names, &ChangeOptions::default())?)
}

pub(super) fn acknowledge(
    client: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    names: &[Bytes],
) -> Result<Exit, Failure> {
    let [job] = names else {
        return Err(Failure::usage(format!("expected one value with --once, found {}", names.len())));
    };

    let changed = client.acknowledge(key, job)?;
    print_change(output, key, "removed", &changed)?;
    if changed.count > 0 {
        return Ok(Exit::Ok);
    }
    Err(Failure::new(Exit::Missing, anyhow::anyhow!("the list has no such element"))
        .hint("if it ends in a newline, which $(...) drops, use --value-file"))
}

fn print_change(
    output: &mut Output,
    key: &Key<'_>,
    title: &'static str,
    changed: &MembersChanged,
) -> Result<Exit, Failure> {
    let plain = render::member_change(changed);
    ScalarResult { key, title, human: plain.clone(), plain, document: changed.encode(Format::Json, false) }
        .print(output)
}

pub(super) fn pop(
    client: &Connection,
    output: &mut Output,
    key: &Key<'_>,
    arguments: &Pop,
    options: &PopOptions,
) -> Result<Exit, Failure> {
    let popped = client.pop_with(key, options)?;
    match output.view {
        _ if popped.members.is_empty() => return modify::missing(output, key),
        View::Json => output.json(&popped.encode(Format::Json, false))?,
        View::Human | View::Piped
            if arguments.count == 1
                && let Member::Value(value) = &popped.members[0] =>
        {
            return read::print_value(output, value);
        }
        View::Raw
            if arguments.count == 1
                && let Member::Value(value) | Member::Scored { value, .. } = &popped.members[0] =>
        {
            return read::print_value(output, value);
        }
        _ => print(output, &popped.members)?,
    }
    Ok(Exit::Ok)
}
