//! Operations on the members of collections.
//!
//! An operation is a function, and the engine does not know what it does. The engine looks up the operation's keys, and calls
//! the function with [`Operands`]. The function reads and edits them, and writes an [`Answer`]. The engine then commits the
//! edits. If the function fails, nothing changes. The function may run more than once, so it must have no other effects.

mod operands;

use std::borrow::Cow;
use std::fmt;

pub use self::operands::{Environment, Lookup, Operands, Outcome};
use crate::{Answer, Error, Key, Kind, Limits};

/// The size of the largest answer that is built on a thread that serves other clients.
const BRIEF_ANSWER_BYTES_MAX: usize = 256 << 10;

/// The function that implements an operation. It gets the operation's keys and arguments.
pub type OperationFn = fn(&mut Operands<'_>, &[Cow<'_, [u8]>], &mut Answer) -> Result<(), Error>;

/// A request to read or change the members of collections.
#[derive(Clone)]
pub struct Operation<'a> {
    pub function: OperationFn,
    /// The keys, which the function addresses by their position in this list. A key may be listed more than once.
    pub keys: Vec<OperationKey<'a>>,
    /// The arguments. For a Redis command, they are the whole request, so they start with the command's name.
    pub arguments: Vec<Cow<'a, [u8]>>,
    /// Whether the operation may add data. An operation that only removes or moves data also runs when memory or disk is full.
    pub adds_data: bool,
}

/// A key of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationKey<'a> {
    pub key: Key<'a>,
    /// Whether the operation may change the key.
    pub is_written: bool,
}

impl Operation<'_> {
    /// Returns whether the operation may change any key.
    pub fn writes(&self) -> bool {
        self.keys.iter().any(|key| key.is_written)
    }

    /// Guesses which argument names a member of a collection of this kind. A wrong guess only wastes a prefetch.
    #[inline]
    pub fn likely_member(&self, kind: Kind) -> Option<&[u8]> {
        let rest = self.arguments.get(2..)?;
        match kind {
            Kind::Hash => rest.first().map(AsRef::as_ref),
            Kind::Set | Kind::SortedSet => rest.last().map(AsRef::as_ref),
            Kind::List | Kind::Stream | Kind::PagedString => None,
        }
    }

    /// Calls the function. Fails if its answer has several items and exceeds the limit on the size of a batch.
    #[inline]
    pub fn run(&self, operands: &mut Operands<'_>, limits: &Limits) -> Result<Answer, Error> {
        let bytes_max = if operands.is_brief() { BRIEF_ANSWER_BYTES_MAX } else { usize::MAX };
        let mut answer = Answer::with_limit(bytes_max.min(limits.batch_bytes_max));
        (self.function)(operands, &self.arguments, &mut answer)?;
        if answer.size() > bytes_max {
            return Err(Error::TooLong);
        }
        if answer.is_incomplete() {
            limits.check_reply_bytes(answer.size())?;
        }
        Ok(answer)
    }

    /// Copies the keys and arguments if they are borrowed.
    pub fn into_owned(self) -> Operation<'static> {
        let key = |own: OperationKey<'_>| OperationKey { key: own.key.into_owned(), is_written: own.is_written };
        Operation {
            function: self.function,
            keys: self.keys.into_iter().map(key).collect(),
            arguments: self.arguments.into_iter().map(|argument| Cow::Owned(argument.into_owned())).collect(),
            adds_data: self.adds_data,
        }
    }
}

/// Compares the keys and arguments. The addresses of functions cannot be compared reliably.
impl PartialEq for Operation<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.keys == other.keys && self.arguments == other.arguments
    }
}

impl fmt::Debug for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arguments: Vec<_> = self.arguments.iter().map(|argument| argument.escape_ascii().to_string()).collect();
        f.debug_struct("Operation").field("keys", &self.keys).field("arguments", &arguments).finish_non_exhaustive()
    }
}
