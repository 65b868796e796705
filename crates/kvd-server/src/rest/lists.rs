//! Builds the commands for a job queue's requests. Each calls the function of a Redis command (LPOP, RPOP, LMOVE or LREM), and
//! converts its answer to that of a REST operation.

use std::borrow::Cow;

use bytes::Bytes;
use kvd_redis::CommandSpec;
use kvd_rest::collections::{End, Member, MembersChanged, PAGE_BYTES};
use kvd_rest::member_writes::{finish, if_met};
use kvd_rest::problem::Problem;
use kvd_rest::queue::{Acknowledgement, ListPop};
use kvd_types::{Answer, Call, Command, Error, Item, Key, Kind, Operation, OperationFn, scratch};

/// Builds the command that pops or moves elements, without waiting.
pub(super) fn pop_command(pop: &ListPop) -> Command<'static> {
    pop_at_most(pop, pop.count)
}

/// Builds a command that needs the same permissions as the pop and has the same kind of response, but takes no element.
pub(super) fn empty_pop_command(pop: &ListPop) -> Command<'static> {
    pop_at_most(pop, 0)
}

fn pop_at_most(pop: &ListPop, count: usize) -> Command<'static> {
    let side = |end: End| -> &[u8] { if end == End::Front { b"left" } else { b"right" } };
    let source = pop.key.as_bytes();
    let arguments: &[&[u8]] = match &pop.destination {
        Some((destination, end)) => &[b"lmove", source, destination.as_bytes(), side(pop.end), side(*end)],
        None if pop.end == End::Front => &[b"lpop", source],
        None => &[b"rpop", source],
    };

    let mut operation = operation(pop_elements, arguments, &pop.key);
    operation.arguments.push(count.to_le_bytes().to_vec().into());
    if_met(pop.key.clone(), pop.condition.clone(), Command::Operation(operation))
}

/// Builds the command that removes the first occurrence of the element in `body`.
pub(super) fn acknowledge_command(acknowledgement: Acknowledgement, body: &[u8]) -> Result<Command<'static>, Problem> {
    let element = acknowledgement.element(body)?;
    let Acknowledgement { key, condition, .. } = acknowledgement;

    let operation = operation(remove_element, &[b"lrem", key.as_bytes(), b"1", &element], &key);
    Ok(if_met(key, condition, Command::Operation(operation)))
}

/// Builds an operation that has the keys and properties of the Redis command in `arguments`, and calls `function`.
fn operation(function: OperationFn, arguments: &[&[u8]], key: &Key<'_>) -> Operation<'static> {
    let spec = spec(arguments[0]);
    let arguments = arguments.iter().map(|argument| Cow::Owned(argument.to_vec())).collect();
    spec.operation(function, arguments, key.database()).expect("the request's parser has checked the keys")
}

fn spec(name: &[u8]) -> &'static CommandSpec {
    kvd_redis::lookup(name, None).expect("this module names only commands that exist")
}

/// Runs the Redis command in `arguments` on the keys of `call`.
fn run(call: &mut Call, arguments: &[Cow<'_, [u8]>]) -> Result<Answer, Error> {
    let function = spec(&arguments[0]).function().expect("the commands on lists are operations");
    let mut answer = Answer::default();
    function(&mut Call { keys: call.keys, arguments, reply: &mut answer, limits: call.limits })?;
    Ok(answer)
}

/// Repeats a Redis command that takes one element. The arguments are that command, and then the maximum number of elements.
fn pop_elements(call: &mut Call) -> Result<(), Error> {
    let (count, command) = call.arguments.split_last().expect("`pop_at_most` passes a count");
    let count = usize::from_le_bytes((**count).try_into().expect("`pop_at_most` passes a number"));
    let length = call.keys.get(0, Kind::List)?.map_or(0, |list| list.len());
    call.keys.charge(count.min(length))?;

    let mut popped = MembersChanged::default();
    let mut bytes = 0;
    while popped.members.len() < count.min(length) && bytes < PAGE_BYTES {
        let answer = run(call, command)?;
        let Some(Item::Bytes(element)) = answer.items().next() else { unreachable!("the list is not empty") };
        bytes += element.len();
        scratch::check(bytes)?;
        popped.members.push(Member::Value(Bytes::copy_from_slice(element)));
    }

    popped.count = popped.members.len() as u64;
    finish(call.keys, popped, call.reply)
}

/// Runs LREM, whose request is in the arguments.
fn remove_element(call: &mut Call) -> Result<(), Error> {
    let answer = run(call, call.arguments)?;
    let Some(Item::Integer(count)) = answer.items().next() else { unreachable!("LREM returns a count") };

    let mut removed = MembersChanged::default();
    removed.count = count.cast_unsigned();
    finish(call.keys, removed, call.reply)
}
