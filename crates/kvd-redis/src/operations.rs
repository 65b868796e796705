//! Adds the commands that `kvd-operations` defines to the command table, and turns their requests into plans.

use std::borrow::Cow;

use crate::{Definition, Effect, Family, KeyPositions, TABLES};
use kvd_types::{Command, Kind, Operation, slot, tag};

use super::{
    Action, BlockingCommand, Built, CommandSpec, Flags, Group, KeyArguments, Sort, TimeoutArgument, action, is, one,
};
use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use crate::reply::ReplyFormat;

/// The number of commands that `kvd-operations` defines.
pub(super) const COUNT: usize = {
    let (mut count, mut table) = (0, 0);
    while table < TABLES.len() {
        count += TABLES[table].1.len();
        table += 1;
    }
    count
};

/// Returns the table entry for the definition at this position, counted over all tables.
pub(super) const fn spec(mut at: usize) -> CommandSpec {
    let mut table = 0;
    while at >= TABLES[table].1.len() {
        at -= TABLES[table].1.len();
        table += 1;
    }
    let (family, definition) = (TABLES[table].0, &TABLES[table].1[at]);
    let Definition { name, arity, since, complexity, syntax, summary, .. } = *definition;
    let keys = match definition.keys {
        KeyPositions::Fixed { first, last, .. } => KeyArguments { first, last, step: 1 },
        // As in Redis, COMMAND INFO reports a key that always comes first.
        KeyPositions::Computed(_)
            if matches!(syntax.as_bytes(), [b'k', b'e', b'y', ..] | [b'd', b'e', b's', b't', ..]) =>
        {
            KeyArguments::ONE
        }
        KeyPositions::Computed(_) => KeyArguments::NONE,
    };
    let group = match family {
        Family::Hash => Group::Hash,
        Family::Set => Group::Set,
        Family::List => Group::List,
        Family::SortedSet => Group::SortedSet,
        Family::Stream => Group::Stream,
        Family::HyperLogLog => Group::HyperLogLog,
        Family::Generic => Group::Generic,
    };
    let build = match (family, definition.is_blocking) {
        (Family::Generic, _) => sort,
        (_, true) => blocking,
        (_, false) => plain,
    };
    let (flags, definition) = (flags(definition), Some(definition));
    CommandSpec { index: 0, name, arity, flags, keys, group, since, complexity, syntax, summary, build, definition }
}

const fn flags(definition: &Definition) -> Flags {
    let mut flags = match definition.effect {
        Effect::Reads => Flags::READ,
        Effect::Removes => Flags::WRITE,
        Effect::Adds => Flags::WRITE.with(Flags::DENYOOM),
    };
    if definition.is_blocking {
        flags = flags.with(Flags::BLOCKING);
    } else if matches!(
        definition.complexity.as_bytes(),
        [b'O', b'(', b'1', b')', ..] | [b'O', b'(', b'l', b'o', b'g', b' ', b'N', b')', ..]
    ) {
        flags = flags.with(Flags::FAST);
    }
    if matches!(definition.keys, KeyPositions::Computed(_)) {
        flags = flags.with(Flags::COMPUTED_KEYS);
    }
    flags
}

pub(super) fn arguments<'r>(request: &Request<'r>) -> Vec<Cow<'r, [u8]>> {
    request.from(0).map(Cow::Borrowed).collect()
}

fn operation<'r>(spec: &CommandSpec, request: &Request<'r>) -> Result<Operation<'r>, RespError> {
    let definition = spec.definition.expect("only a command with a definition is an operation");
    definition.operation(arguments(request), request.database()).map_err(|error| refusal(&error))
}

fn plain<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    one(Command::Operation(operation(spec, request)?), ReplyFormat::Answer)
}

fn blocking<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    let kind = match spec.group {
        Group::Stream if !request.from(1).any(|word| is(word, "block")) => return plain(spec, request),
        Group::Stream => Kind::Stream,
        Group::SortedSet => Kind::SortedSet,
        _ => Kind::List,
    };
    let operation = operation(spec, request)?;
    // The second key of these commands is their destination.
    let awaited_keys = if matches!(spec.name, "blmove" | "brpoplpush") { 1 } else { operation.keys.len() };
    let timeout_argument = match spec.name {
        _ if kind == Kind::Stream => TimeoutArgument::Milliseconds(block_option(request) + 1),
        "blmpop" | "bzmpop" => TimeoutArgument::Seconds(1),
        _ => TimeoutArgument::Seconds(request.len() - 1),
    };

    let command = Command::Operation(operation);
    action(Action::Blocking(Box::new(BlockingCommand { command, kind, awaited_keys, timeout_argument })))
}

/// Returns the index of the last BLOCK option of XREAD or XREADGROUP, or 0 if there is none.
fn block_option(request: &Request<'_>) -> usize {
    let mut found = 0;
    let mut index = 1;
    while index < request.len() && !is(request.get(index), "streams") {
        let option = request.get(index);
        if is(option, "block") {
            found = index;
        }
        index += match option {
            _ if is(option, "group") => 3,
            _ if is(option, "noack") => 1,
            _ => 2,
        };
    }
    found
}

fn sort<'r>(spec: &'static CommandSpec, request: &Request<'r>) -> Built<'r> {
    // A BY or GET pattern reads other keys if it has a `*`. The names of those keys start with the text before the `*`.
    let patterns = request.from(2).zip(request.from(3)).filter(|(option, _)| is(option, "by") || is(option, "get"));
    let prefixes: Vec<_> =
        patterns.filter_map(|(_, pattern)| Some(&pattern[..pattern.iter().position(|byte| *byte == b'*')?])).collect();
    if prefixes.is_empty() {
        return plain(spec, request);
    }
    let stays_in_slot = prefixes.iter().all(|prefix| tag(prefix).is_some() && slot(prefix) == slot(request.get(1)));
    action(Action::Sort(Box::new(Sort { command: Command::Operation(operation(spec, request)?), stays_in_slot })))
}
