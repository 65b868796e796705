//! Operations on the members of collections, and the less common ones on strings.
//!
//! An operation is a function, and the engine does not know what it does. The engine looks up the operation's keys, and calls
//! the function with a [`Call`]. The function reads and edits the keys, and writes an [`Answer`]. The engine then commits the
//! edits. If the function fails, nothing changes. The function may run more than once, so it must have no other effects.

mod operands;

use std::borrow::Cow;
use std::fmt;

pub use self::operands::{CountMemo, Environment, Lookup, Operands, Outcome};
use crate::{Answer, Deferral, Error, Key, Kind, Limits, scratch};

/// The size of the largest answer that is built or encoded on a thread that serves other clients. Copying less takes no
/// longer than moving to another thread.
pub const BRIEF_ANSWER_BYTES_MAX: usize = 1 << 20;

/// An upper estimate of the memory that a member needs in a collection and in the edits, apart from its bytes.
const MEMBER_OVERHEAD_BYTES: usize = 16;

/// The function that implements an operation.
pub type OperationFn = fn(&mut Call<'_, '_>) -> Result<(), Error>;

/// The inputs and the output of an operation's function.
pub struct Call<'c, 'v> {
    pub keys: &'c mut Operands<'v>,
    /// The operation's [arguments](Operation::arguments).
    pub arguments: &'c [Cow<'c, [u8]>],
    pub reply: &'c mut Answer,
    pub limits: &'c Limits,
}

/// The properties of an operation that the engine and the server need, apart from its keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct Properties {
    /// Whether the result depends on the current time even if the operation only reads.
    pub uses_clock: bool,
    /// Whether the operation uses only strings. It then works where collections do not, such as across partitions.
    pub is_on_strings: bool,
    /// Whether the operation moves members to its second key, which it may create.
    pub moves_members: bool,
    /// Whether an argument can be an encoding of several values. The function then checks their sizes itself.
    pub has_encoded_arguments: bool,
    /// The type of collection for which the client is already waiting. A key of another type then causes no error while the
    /// remaining keys have nothing for the client.
    pub awaited_kind: Option<Kind>,
}

/// A request to call a function with some keys.
#[derive(Clone)]
pub struct Operation<'a> {
    pub function: OperationFn,
    /// The keys, which the function addresses by their position in this list. A key may be listed more than once.
    pub keys: Vec<OperationKey<'a>>,
    /// The arguments. For a Redis command, they are the whole request, so they start with the command's name.
    pub arguments: Vec<Cow<'a, [u8]>>,
    /// Whether the operation may add data. An operation that only removes or moves data also runs when memory or disk is full.
    pub adds_data: bool,
    pub properties: Properties,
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
        let mut bytes_max = scratch::brief_bytes_max();
        if operands.is_brief() {
            bytes_max = bytes_max.min(BRIEF_ANSWER_BYTES_MAX);
        } else {
            self.reserve_members()?;
        }

        let mut answer = Answer::with_limit(bytes_max.min(limits.batch_bytes_max));
        let mut call = Call { keys: operands, arguments: &self.arguments, reply: &mut answer, limits };
        if let Err(error) = (self.function)(&mut call) {
            return self.keep_waiting(error, operands, limits);
        }

        if answer.size() > bytes_max {
            return Err(Error::Deferred(Deferral::Work));
        }
        if answer.is_incomplete() {
            limits.check_reply_bytes(answer.size())?;
            // The answer has found no memory. Ask for its whole size, so that the next attempt succeeds.
            return scratch::reserve(answer.size()).and(Err(Error::Deferred(Deferral::Memory)));
        }

        // The function may have ignored a failed reservation, for example while it encoded a message.
        scratch::confirm()?;
        if self.writes() {
            scratch::admit_reply(answer.size())?;
        }
        Ok(answer)
    }

    /// Returns `error`, unless the client must keep waiting. See [`Properties::awaited_kind`].
    #[cold]
    fn keep_waiting(&self, error: Error, operands: &mut Operands<'_>, limits: &Limits) -> Result<Answer, Error> {
        let (Error::WrongType, Some(kind)) = (&error, self.properties.awaited_kind) else { return Err(error) };

        operands.reset_to_kind(kind);
        let mut answer = Answer::with_limit(BRIEF_ANSWER_BYTES_MAX);
        (self.function)(&mut Call { keys: operands, arguments: &self.arguments, reply: &mut answer, limits })?;
        if answer.wait().is_some() { Ok(answer) } else { Err(error) }
    }

    /// Reserves the memory for storing the arguments, once in a collection and once in its edits.
    #[cold]
    fn reserve_members(&self) -> Result<(), Error> {
        let copies = if self.adds_data { 2 } else { 1 };
        let bytes: usize = self.arguments.iter().map(|argument| argument.len() + MEMBER_OVERHEAD_BYTES).sum();
        scratch::reserve(copies * bytes)
    }

    /// Copies the keys and arguments if they are borrowed.
    pub fn into_owned(self) -> Operation<'static> {
        let owned_key = |OperationKey { key, is_written }| OperationKey { key: Key::into_owned(key), is_written };
        Operation {
            function: self.function,
            keys: self.keys.into_iter().map(owned_key).collect(),
            arguments: self.arguments.into_iter().map(|argument| Cow::Owned(argument.into_owned())).collect(),
            adds_data: self.adds_data,
            properties: self.properties,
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
