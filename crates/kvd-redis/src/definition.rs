//! Describes a command: its name, its keys and its documentation.

use std::borrow::Cow;

use kvd_types::{Database, Error, Key, Operation, OperationFn, OperationKey};

use crate::arguments::Arguments;

/// The group under which the Redis documentation lists a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Hash,
    Set,
    List,
    SortedSet,
    Stream,
    HyperLogLog,
    Generic,
}

/// The effect of a command on the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Reads,
    /// The command removes or moves members, so it must work when memory or disk is full.
    Removes,
    Adds,
}

/// Where a command's keys are in a request. The command's name has position 0.
#[derive(Clone, Copy, Debug)]
pub enum KeyPositions {
    /// The keys are the arguments from `first` to `last`. A negative `last` counts from the end. If the command writes, it may
    /// change the first `written` keys.
    Fixed {
        first: i8,
        last: i8,
        written: usize,
    },
    Computed(FindKeys),
}

/// Returns the position of each key in a request, and whether the command may change the key.
type FindKeys = fn(Arguments<'_, '_>) -> Result<Vec<(usize, bool)>, Error>;

impl KeyPositions {
    /// One key, which follows the command's name.
    pub const FIRST: KeyPositions = KeyPositions::Fixed { first: 1, last: 1, written: 1 };
    /// One key, which follows a subcommand.
    pub const SECOND: KeyPositions = KeyPositions::Fixed { first: 2, last: 2, written: 1 };
}

#[derive(Clone, Copy, Debug)]
pub struct Definition {
    /// The name in lower case. A subcommand's name includes its parent, as in `xgroup|create`.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative value -N means at least N.
    pub arity: i8,
    pub effect: Effect,
    pub keys: KeyPositions,
    /// Whether the command can wait for members.
    pub is_blocking: bool,
    /// The Redis version that introduced the command.
    pub since: &'static str,
    /// The time complexity in kvd.
    pub complexity: &'static str,
    /// The argument synopsis, such as `key field [field ...]`.
    pub syntax: &'static str,
    /// The one-line description that COMMAND DOCS shows.
    pub summary: &'static str,
    pub function: OperationFn,
}

impl Definition {
    /// Defines a command that has one key and does not block. `docs` has its version, complexity, syntax and summary.
    pub const fn new(
        name: &'static str,
        arity: i8,
        effect: Effect,
        function: OperationFn,
        docs: [&'static str; 4],
    ) -> Self {
        let [since, complexity, syntax, summary] = docs;
        let keys = KeyPositions::FIRST;
        Definition { name, arity, effect, keys, is_blocking: false, since, complexity, syntax, summary, function }
    }

    #[must_use]
    pub const fn with_keys(self, keys: KeyPositions) -> Self {
        Definition { keys, ..self }
    }

    #[must_use]
    pub const fn blocking(self) -> Self {
        Definition { is_blocking: true, ..self }
    }

    /// Builds the operation for a request whose number of arguments matches the command's arity.
    pub fn operation<'a>(&self, arguments: Vec<Cow<'a, [u8]>>, database: Database) -> Result<Operation<'a>, Error> {
        let key = |(at, is_written): (usize, bool)| {
            let key = Key::new(arguments[at].clone()).map_err(|error| Error::Invalid(format!("ERR {error}").into()))?;
            Ok(OperationKey { key: key.in_database(database), is_written: is_written && self.effect != Effect::Reads })
        };
        let keys = match self.keys {
            KeyPositions::Fixed { first, last, written } => {
                let [first, distance] = [first, last].map(|at| usize::from(at.unsigned_abs()));
                let last = if last < 0 { arguments.len() - distance } else { distance };
                (first..last + 1).map(|at| (at, at - first < written)).map(key).collect::<Result<_, Error>>()?
            }
            KeyPositions::Computed(positions) => {
                positions(&arguments)?.into_iter().map(key).collect::<Result<_, Error>>()?
            }
        };
        Ok(Operation { function: self.function, keys, arguments, adds_data: self.effect == Effect::Adds })
    }
}
