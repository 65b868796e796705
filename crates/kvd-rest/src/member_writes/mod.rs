//! The operations that add, remove, increment and pop members. A member is passed to an operation as one argument in CBOR, and
//! the answer is a [`MembersChanged`] in CBOR.

mod increment;
pub(super) mod restore;

use std::borrow::Cow;
use std::collections::HashSet;

use kvd_types::collections::stream;
use kvd_types::collections::{Direction, Draft};
use kvd_types::{
    Answer, Call, Check, Command, Condition, Error, Key, Kind, OnFailure, Operands, Operation, OperationFn,
    OperationKey, Properties, Transaction, Ttl, scratch,
};

pub use self::increment::increment;
pub(crate) use self::increment::without_server;
use crate::body::{self, Format, Message};
use crate::code::BAD_QUERY;
use crate::collections::page::{self, PAGE_BYTES};
use crate::collections::{End, Member, MemberWrite, MembersChanged, ValueType};
use crate::problem::Problem;
use crate::single_key;

/// A request to add, remove or increment members, whose body has not been read yet.
#[derive(Debug)]
pub struct PendingChange {
    pub(crate) key: Key<'static>,
    pub(crate) condition: Condition,
    /// The TTL for a key that is new or does not expire.
    pub(crate) ttl: Option<Ttl>,
    pub(crate) format: Format,
    pub(crate) verb: ChangeVerb,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ChangeVerb {
    Add(Option<End>),
    Remove,
    Increment,
}

impl PendingChange {
    /// Returns whether the command may visit every member, as a removal from a list does.
    pub fn may_be_long(&self) -> bool {
        matches!(self.verb, ChangeVerb::Remove)
    }

    /// Builds the command from the request body. Fails with 400 if the body is malformed, or 422 if it does not match the schema.
    ///
    /// `increment` is the server's function that calls [`increment()`].
    pub fn command(self, body: &[u8], increment: OperationFn) -> Result<Command<'static>, Problem> {
        let PendingChange { key, condition, ttl, format, verb } = self;
        let write = match verb {
            ChangeVerb::Add(end) => {
                let (value_type, members) = body::decode_add(format, body)?;
                if end.is_some() && value_type != ValueType::List {
                    return Err(Problem::new(BAD_QUERY, "`end` applies only when members are added to a list"));
                }
                MemberWrite::Add { value_type, members, end }
            }
            ChangeVerb::Remove => MemberWrite::Remove { names: body::decode_remove(format, body)? },
            ChangeVerb::Increment => body::decode_increment(format, body)?,
        };

        let command = write_command(key.clone(), write, increment);
        let Some(ttl) = ttl.filter(|ttl| *ttl != Ttl::Keep) else { return Ok(if_met(key, condition, command)) };

        // The transaction's check selects the branch for a new key, so a command that changes nothing carries the condition.
        let guard =
            (condition != Condition::Always).then(|| single_key::with_expiry(key.clone(), Ttl::Keep, condition));
        Ok(single_key::with_first_expiry(key, guard.into_iter().chain([command]).collect(), ttl))
    }
}

/// Builds the command for a decoded write. `increment` is the server's function that calls [`increment()`].
pub(crate) fn write_command(key: Key<'_>, write: MemberWrite, increment: OperationFn) -> Command<'_> {
    let kind_of = |value_type: ValueType| value_type.kind().expect("decoding accepts only collections") as u8;
    let (function, arguments, adds_data): (OperationFn, Vec<_>, _) = match write {
        MemberWrite::Add { value_type, members, end } => {
            let options = vec![kind_of(value_type), u8::from(end == Some(End::Front))];
            (add, [options].into_iter().chain(members.iter().map(body::pack_member)).collect(), true)
        }
        MemberWrite::Remove { names } => (remove, names, false),
        MemberWrite::Increment { value_type, name, by } => {
            (increment, vec![vec![kind_of(value_type)], name, by.to_string().into_bytes()], true)
        }
    };

    Command::Operation(Operation {
        function,
        keys: vec![OperationKey { key, is_written: true }],
        arguments: arguments.into_iter().map(Cow::Owned).collect(),
        adds_data,
        properties: Properties { has_encoded_arguments: adds_data, ..Properties::default() },
    })
}

/// Builds the command that pops up to `count` members.
pub(crate) fn pop_command(key: Key<'_>, count: usize, end: End, condition: Condition) -> Command<'static> {
    let key = key.into_owned();
    let command = operation(pop, &key, vec![count.to_le_bytes().to_vec(), end.name().into()], false);
    if_met(key, condition, command)
}

fn operation(function: OperationFn, key: &Key<'static>, arguments: Vec<Vec<u8>>, adds_data: bool) -> Command<'static> {
    let keys = vec![OperationKey { key: key.clone(), is_written: true }];
    Command::Operation(Operation {
        function,
        keys,
        arguments: arguments.into_iter().map(Cow::Owned).collect(),
        adds_data,
        properties: Properties::default(),
    })
}

/// An operation has no condition of its own, so a conditional one runs in a transaction.
pub fn if_met(key: Key<'static>, condition: Condition, command: Command<'static>) -> Command<'static> {
    if condition == Condition::Always { command } else { transaction(key, condition, vec![command]) }
}

fn transaction(key: Key<'static>, condition: Condition, commands: Vec<Command<'static>>) -> Command<'static> {
    let checks = (condition != Condition::Always).then_some(Check { key, condition }).into_iter().collect();
    Command::Transaction(Transaction { checks, commands, otherwise: None, on_failure: OnFailure::Abort, encoder: None })
}

fn invalid(reason: impl ToString) -> Error {
    Error::Invalid(reason.to_string().into())
}

/// The first argument has the kind and whether to push to the front. The others are the members.
fn add(call: &mut Call) -> Result<(), Error> {
    let options = &call.arguments[0];
    let kind = Kind::from_number(options[0]).expect("`write_command` passes a kind");
    let is_front = options[1] == 1;

    let now_ms = call.keys.now_ms();
    let draft = call.keys.edit(0, kind)?;

    let mut changed = MembersChanged::default();
    for argument in &call.arguments[1..] {
        let member = body::unpack_member(argument).map_err(invalid)?;
        call.limits.check_value_bytes(longest_part(&member), 0)?;
        put(draft, member, is_front, now_ms, &mut changed)?;
    }

    if !draft.edits().is_empty() {
        draft.notify(match kind {
            Kind::Hash => "hset",
            Kind::Set => "sadd",
            Kind::List if is_front => "lpush",
            Kind::List => "rpush",
            Kind::SortedSet => "zadd",
            _ => "xadd",
        });
    }
    finish(call.keys, changed, call.reply)
}

/// Returns the length of a member's longest name or value. `value_bytes_max` applies to each, as in a Redis command.
fn longest_part(member: &Member) -> usize {
    match member {
        Member::Value(value) | Member::Scored { value, .. } => value.len(),
        Member::Field { field, value, .. } => field.len().max(value.len()),
        Member::Entry { fields, .. } => {
            fields.iter().map(|(name, value)| name.len().max(value.len())).max().unwrap_or(0)
        }
    }
}

/// Adds or replaces a member, and records the result in `changed`.
fn put(
    draft: &mut Draft<'_>,
    member: Member,
    is_front: bool,
    now_ms: u64,
    changed: &mut MembersChanged,
) -> Result<(), Error> {
    let is_new = match member {
        Member::Value(value) if draft.kind() == Kind::List => {
            draft.insert(if is_front { 0 } else { draft.len() }, &value);
            true
        }
        Member::Value(value) => draft.put(&value, &[]),
        Member::Scored { value, score } => draft.set_score(&value, score).is_none(),
        Member::Field { field, expires_at_ms: Some(at_ms), .. } if at_ms <= now_ms => {
            draft.remove(&field);
            false
        }
        Member::Field { field, value, expires_at_ms } => {
            let old_expiry = draft.field_expiry(&field);
            let is_new = draft.put(&field, &value);
            if old_expiry != expires_at_ms {
                draft.set_field_expiry(&field, expires_at_ms);
            }
            is_new || old_expiry.is_some_and(|at_ms| at_ms <= now_ms)
        }
        Member::Entry { id, fields } => {
            let last = stream::header(draft)?.last_id;
            let id = id.or_else(|| last.next_at(now_ms));
            let id = id.filter(|id| *id > last).ok_or_else(|| {
                invalid(format!("the ID of a new entry must be greater than the stream's last ID, which is {last}"))
            })?;
            stream::put_entry(draft, id, &fields.into_iter().flat_map(<[_; 2]>::from).collect::<Vec<_>>());
            changed.ids.push(id);
            true
        }
    };
    changed.count += u64::from(is_new);
    Ok(())
}

/// The arguments are the names of the members.
fn remove(call: &mut Call) -> Result<(), Error> {
    let Some(contents) = call.keys.any_collection(0)? else {
        return finish(call.keys, MembersChanged::default(), call.reply);
    };
    let kind = contents.kind();
    let now_ms = call.keys.now_ms();
    call.keys.charge(if kind == Kind::List { contents.len() } else { 0 })?;
    let draft = call.keys.edit(0, kind)?;

    let is_live = |draft: &Draft<'_>, name: &[u8]| !draft.field_has_expired(name, now_ms);
    let (count, event) = match kind {
        Kind::Hash => (call.arguments.iter().filter(|name| is_live(draft, name) && draft.remove(name)).count(), "hdel"),
        Kind::Set => (call.arguments.iter().filter(|name| draft.remove(name)).count(), "srem"),
        Kind::SortedSet => (call.arguments.iter().filter(|name| draft.remove(name)).count(), "zrem"),
        Kind::List => (remove_elements(draft, call.arguments), "lrem"),
        Kind::Stream => {
            let ids = call.arguments.iter().filter_map(|name| page::id_of(name));
            (stream::remove_entries(draft, ids)?, "xdel")
        }
        Kind::PagedString => return Err(Error::WrongType),
    };
    if count > 0 {
        draft.notify(event);
    }
    finish(call.keys, MembersChanged { count: count as u64, ..MembersChanged::default() }, call.reply)
}

/// Removes every element that equals one of `values`, and returns their number.
fn remove_elements(draft: &mut Draft<'_>, values: &[Cow<'_, [u8]>]) -> usize {
    let values: HashSet<&[u8]> = values.iter().map(|value| &**value).collect();
    let elements = draft.elements(0..draft.len(), Direction::Forward).enumerate();
    let ranks: Vec<usize> = elements.filter(|(_, value)| values.contains(value)).map(|(rank, _)| rank).collect();
    for run in ranks.chunk_by(|rank, next| rank + 1 == *next).rev() {
        draft.cut(run[0]..run[0] + run.len());
    }
    ranks.len()
}

/// The arguments are the maximum number of members and the name of the end.
fn pop(call: &mut Call) -> Result<(), Error> {
    let count = usize::from_le_bytes((*call.arguments[0]).try_into().expect("`pop_command` passes a number"));
    let is_front = *call.arguments[1] == *End::Front.name().as_bytes();
    let Some(contents) = call.keys.any_collection(0)? else {
        return finish(call.keys, MembersChanged::default(), call.reply);
    };
    let kind = contents.kind();
    let len = contents.len();
    let now_ms = call.keys.now_ms();

    let event = match (kind, is_front) {
        (Kind::List, true) => "lpop",
        (Kind::List, false) => "rpop",
        (Kind::SortedSet, true) => "zpopmin",
        (Kind::SortedSet, false) => "zpopmax",
        (Kind::Set, _) => "spop",
        _ => return Err(Error::WrongType),
    };

    call.keys.charge(count.min(len))?;
    let mut members = Vec::new();
    let mut bytes = 0;
    while members.len() < count.min(len) && bytes < PAGE_BYTES {
        let remaining = len - members.len();
        let rank = match kind {
            Kind::Set => call.keys.random_below(remaining),
            _ if is_front => 0,
            _ => remaining - 1,
        };
        let draft = call.keys.edit(0, kind)?;
        let (mut read, _) = page::read(draft, rank..rank + 1, now_ms, usize::MAX)?;
        let member = read.pop().expect("every rank below the length has a member");
        match (&member, kind) {
            (Member::Value(name), Kind::Set) => _ = draft.remove(name),
            _ => draft.cut(rank..rank + 1),
        }
        bytes += member.bytes();
        members.push(member);
        scratch::check(bytes + members.len() * size_of::<Member>())?;
    }

    call.keys.edit(0, kind)?.notify(event);
    finish(call.keys, MembersChanged { count: members.len() as u64, members, ..MembersChanged::default() }, call.reply)
}

/// The memory for encoding a member: the copies of its bytes, and its size in the wire format.
const ENCODING_COPIES: usize = 2;
const ENCODED_MEMBER_BYTES: usize = 400;

/// Writes whether the key still exists, and then the result.
pub fn finish(operands: &Operands<'_>, changed: MembersChanged, answer: &mut Answer) -> Result<(), Error> {
    let encoded_bytes = |member: &Member| ENCODING_COPIES * member.bytes() + ENCODED_MEMBER_BYTES;
    scratch::reserve(changed.members.iter().map(encoded_bytes).sum())?;

    let length = operands.any_collection(0)?.map(|contents| page::length(contents, operands.now_ms()));
    answer.count(usize::from(length.is_some()));
    answer.bytes(&MembersChanged { length: length.unwrap_or(0), ..changed }.encode(Format::Cbor, false));
    Ok(())
}
