//! A row of the command table.

use std::borrow::Cow;

use kvd_resp::parse::Request;
use kvd_types::OperationFn;

use crate::flags::Flags;
use crate::group::Group;
use crate::key_positions::{KeyPositions, Search, counted_pairs};
use crate::plan::Built;

/// The declaration of one command. A subcommand's name includes its parent, as in `client|id`.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The command's position in [`COMMANDS`](crate::COMMANDS).
    pub index: u16,
    /// The command name in lower case.
    pub name: &'static str,
    /// The number of arguments, including the command name. A negative value -N means at least N.
    pub arity: i8,
    pub flags: Flags,
    pub keys: KeyPositions,
    pub group: Group,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// The time complexity in kvd.
    pub complexity: &'static str,
    /// The argument synopsis, such as `key [NX|XX] [EX seconds]`.
    pub syntax: &'static str,
    /// The one-line description that COMMAND DOCS and HELP show.
    pub summary: &'static str,
    pub handler: Handler,
}

/// A command's function.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// An operation, which the engine calls with its keys.
    Operation(OperationFn),
    /// An operation that can ask to wait for members.
    Blocking(OperationFn, Timeout),
    /// An operation whose BY and GET patterns can name other keys. Scripts call the second function.
    Sort(OperationFn, OperationFn),
    /// A function that translates the request into typed commands or an action.
    Plan(for<'r> fn(&'static CommandSpec, &Request<'r>) -> Built<'r>),
}

/// The argument that holds the timeout of a blocking command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    First,
    Last,
    /// The command waits only if it has the option BLOCK.
    BlockOption,
}

/// Builds rows of the form `name arity [flags] keys group since complexity syntax summary handler;`.
macro_rules! commands {
    ($($name:literal $arity:literal [$($flag:ident)*] $keys:tt $group:ident $since:literal $complexity:literal
        $syntax:literal $summary:literal $handler:expr;)*) => {{
        #[allow(unused_imports)]
        use $crate::key_positions::{
            ALL, ALL_BUT_LAST, COUNTED_PAIRS, DESTINATION_AND_SOURCE, DESTINATION_FIRST, DESTINATION_SECOND, NONE, ONE, PAIRS,
            SCRIPT, SECOND, TWO,
        };
        #[allow(unused_imports)]
        use $crate::{Handler::*, Timeout::*};

        #[allow(unused_parens)]
        const ROWS: &[$crate::CommandSpec] = &[$($crate::CommandSpec {
            index: 0,
            name: $name,
            arity: $arity,
            flags: $crate::Flags::NONE$(.with($crate::Flags::$flag))*,
            keys: $keys,
            group: $crate::Group::$group,
            since: $since,
            complexity: $complexity,
            syntax: $syntax,
            summary: $summary,
            handler: $handler,
        }),*];
        ROWS
    }};
}
pub(crate) use commands;

impl CommandSpec {
    /// Returns whether requests for this command can name keys.
    #[inline]
    pub fn has_keys(&self) -> bool {
        self.keys.first != 0 || self.flags.has(Flags::MOVABLE_KEYS)
    }

    /// Calls `visit` with each key argument of `request`, unless the command runs a script.
    pub fn each_key<'r>(&self, request: &Request<'r>, mut visit: impl FnMut(&'r [u8])) {
        let positions = match self.keys.search {
            Search::Fixed | Search::Script => self.keys.fixed_in(request.len()),
            Search::CountedPairs => counted_pairs(request.get(1), request.len()),
            Search::Function(find) => {
                // A request with invalid arguments uses no key.
                for (position, _) in find(&borrowed_arguments(request)).unwrap_or_default() {
                    visit(request.get(position));
                }
                return;
            }
        };

        for position in positions {
            visit(request.get(position));
        }
    }

    /// Returns the name of the parent command if this is a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }
}

pub(crate) fn borrowed_arguments<'r>(request: &Request<'r>) -> Vec<Cow<'r, [u8]>> {
    request.from(0).map(Cow::Borrowed).collect()
}
