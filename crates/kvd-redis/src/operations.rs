//! Turns a request into a plan, according to the handler in its row.

use std::borrow::Cow;

use kvd_resp::error::{RespError, refusal};
use kvd_resp::parse::Request;
use kvd_types::{Command, Database, Error, Key, Kind, Operation, OperationFn, OperationKey, Properties, slot, tag};

use crate::action::{Action, BlockingCommand, Sort, TimeoutArgument};
use crate::arguments::is;
use crate::flags::Flags;
use crate::group::Group;
use crate::key_positions::Search;
use crate::plan::{Built, action, one};
use crate::reply::ReplyFormat;
use crate::spec::{CommandSpec, Handler, Timeout, borrowed_arguments};

impl CommandSpec {
    /// Parses the arguments of `request`, which must be a request for this command.
    #[inline]
    pub fn plan<'r>(&'static self, request: &Request<'r>) -> Built<'r> {
        match self.handler {
            Handler::Plan(plan) => plan(self, request),
            Handler::Operation(function) => plan_operation(self, function, request),
            Handler::Blocking(function, timeout) => plan_blocking(self, function, timeout, request),
            Handler::Sort(function, _) => plan_sort(self, function, request),
        }
    }

    /// Like [`plan`](CommandSpec::plan), but for a request that a script makes.
    #[inline]
    pub fn plan_in_script<'r>(&'static self, request: &Request<'r>) -> Built<'r> {
        match self.handler {
            Handler::Sort(_, in_script) => plan_sort(self, in_script, request),
            _ => self.plan(request),
        }
    }

    /// Returns the command's function, if it is an operation.
    pub fn function(&self) -> Option<OperationFn> {
        match self.handler {
            Handler::Operation(function) | Handler::Blocking(function, _) | Handler::Sort(function, _) => {
                Some(function)
            }
            Handler::Plan(_) => None,
        }
    }

    /// Builds the operation that calls `function`. The number of arguments must match the command's arity.
    pub fn operation<'a>(
        &self,
        function: OperationFn,
        arguments: Vec<Cow<'a, [u8]>>,
        database: Database,
    ) -> Result<Operation<'a>, Error> {
        let writes = self.flags.has(Flags::WRITE);
        let key_at = |(position, is_written): (usize, bool)| {
            let key = Key::new(arguments[position].clone());
            let key = key.map_err(|error| Error::Invalid(format!("ERR {error}").into()))?;
            Ok(OperationKey { key: key.in_database(database), is_written: is_written && writes })
        };

        let keys: Result<_, Error> = match self.keys.search {
            Search::Function(find) => find(&arguments)?.into_iter().map(key_at).collect(),
            // Most commands have one key, which needs no iteration.
            _ if self.keys.first == 1 && self.keys.last == 1 => key_at((1, true)).map(|key| vec![key]),
            _ => {
                let positions = self.keys.fixed_in(arguments.len()).enumerate();
                positions.map(|(index, position)| key_at((position, index < self.keys.written))).collect()
            }
        };

        let properties = Properties {
            uses_clock: self.flags.has(Flags::USES_CLOCK),
            is_on_strings: matches!(self.group, Group::String | Group::Bitmap),
            moves_members: self.flags.has(Flags::MOVES),
            has_encoded_arguments: false,
            awaited_kind: None,
        };
        Ok(Operation { function, keys: keys?, arguments, adds_data: self.flags.add_data(), properties })
    }
}

fn operation<'r>(spec: &CommandSpec, function: OperationFn, request: &Request<'r>) -> Result<Operation<'r>, RespError> {
    spec.operation(function, borrowed_arguments(request), request.database()).map_err(|error| refusal(&error))
}

pub(crate) fn plan_operation<'r>(spec: &CommandSpec, function: OperationFn, request: &Request<'r>) -> Built<'r> {
    one(Command::Operation(operation(spec, function, request)?), ReplyFormat::Answer)
}

fn plan_blocking<'r>(spec: &CommandSpec, function: OperationFn, timeout: Timeout, request: &Request<'r>) -> Built<'r> {
    let timeout_argument = match timeout {
        Timeout::First => TimeoutArgument::Seconds(1),
        Timeout::Last => TimeoutArgument::Seconds(request.len() - 1),
        Timeout::BlockOption => match stream_option(request, "block") {
            Some(position) => TimeoutArgument::Milliseconds(position + 1),
            None => return plan_operation(spec, function, request),
        },
    };
    let kind = match spec.group {
        Group::Stream => Kind::Stream,
        Group::SortedSet => Kind::SortedSet,
        _ => Kind::List,
    };

    let operation = operation(spec, function, request)?;
    let group_option = if kind == Kind::Stream { stream_option(request, "group") } else { None };
    let group = group_option.map(|position| request.get(position + 1).to_vec());
    let awaited_keys = if spec.flags.has(Flags::MOVES) { 1 } else { operation.keys.len() };
    let command = Command::Operation(operation);
    action(Action::Blocking(Box::new(BlockingCommand { command, kind, group, awaited_keys, timeout_argument })))
}

/// Returns the position of the last option of XREAD or XREADGROUP that has this name.
fn stream_option(request: &Request<'_>, name: &str) -> Option<usize> {
    let mut found = None;
    let mut position = 1;

    while position < request.len() && !is(request.get(position), "streams") {
        let option = request.get(position);
        if is(option, name) {
            found = Some(position);
        }
        position += match option {
            _ if is(option, "group") => 3,
            _ if is(option, "noack") => 1,
            _ => 2,
        };
    }
    found
}

fn plan_sort<'r>(spec: &CommandSpec, function: OperationFn, request: &Request<'r>) -> Built<'r> {
    // A BY or GET pattern reads other keys if it has a `*`. The names of those keys start with the text before the `*`.
    let options = request.from(2).zip(request.from(3));
    let patterns = options.filter(|(option, _)| is(option, "by") || is(option, "get"));
    let prefixes: Vec<_> =
        patterns.filter_map(|(_, pattern)| Some(&pattern[..pattern.iter().position(|byte| *byte == b'*')?])).collect();
    if prefixes.is_empty() {
        return plan_operation(spec, function, request);
    }

    let stays_in_slot = prefixes.iter().all(|prefix| tag(prefix).is_some() && slot(prefix) == slot(request.get(1)));
    let command = Command::Operation(operation(spec, function, request)?);
    action(Action::Sort(Box::new(Sort { command, stays_in_slot })))
}
