//! Requests that have come whole: their arguments, where those lie, and what they take in memory. Knows nothing of how they came.

use std::ops::Range;

use bytes::Bytes;
use kvd_types::Database;

use super::parse::LARGE_BYTES;

/// Arguments for which memory is kept from one read to the next.
pub(super) const KEPT_ARGUMENTS: usize = 4 << 10;

/// Where an argument is.
#[derive(Clone, Debug)]
pub(super) enum Argument {
    /// In the input.
    Here(Range<usize>),
    /// In memory of its own.
    Own(Bytes),
}

/// Whole requests, in the order in which they came.
#[derive(Debug, Default)]
pub struct Requests {
    /// Where their short arguments are.
    pub(super) input: Bytes,
    pub(super) arguments: Vec<Argument>,
    /// Where each ends in `arguments`.
    pub(super) ends: Vec<usize>,
}

impl Requests {
    /// How many.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The one at this position.
    pub fn get(&self, index: usize) -> Request<'_> {
        let begin = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        Request { input: &self.input, arguments: &self.arguments[begin..self.ends[index]], database: Database::ZERO }
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = Request<'_>> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Gives their memory back, so that the next read can use it.
    pub fn clear(&mut self) {
        self.input = Bytes::new();
        self.arguments.clear();
        self.arguments.shrink_to(KEPT_ARGUMENTS);
        self.ends.clear();
    }

    /// Holds one request with copies of these arguments, and no other. It uses the memory of the one before, if that is free.
    pub fn only(&mut self, arguments: &[&[u8]]) -> Request<'_> {
        self.copy(arguments, &[arguments.len()]);
        self.get(0)
    }

    /// The same for several requests. `ends` says where each ends in `arguments`.
    pub fn copy(&mut self, arguments: &[&[u8]], ends: &[usize]) {
        let mut input = std::mem::take(&mut self.input).try_into_mut().unwrap_or_default();
        input.clear();
        input.reserve(arguments.iter().map(|argument| argument.len()).filter(|len| *len < LARGE_BYTES).sum());
        self.clear();
        self.arguments.extend(arguments.iter().map(|argument| {
            // The store keeps a large value's memory: it must not hold that of other arguments.
            if argument.len() >= LARGE_BYTES {
                return Argument::Own(Bytes::copy_from_slice(argument));
            }
            input.extend_from_slice(argument);
            Argument::Here(input.len() - argument.len()..input.len())
        }));
        self.input = input.freeze();
        self.ends.extend_from_slice(ends);
    }

    /// Adds a request without a copy, if it was read together with the others. It holds their read buffer.
    pub fn share(&mut self, request: &Request<'_>) {
        if self.is_empty() {
            self.input = request.input.clone();
        }
        if !std::ptr::eq(&self.input[..], &request.input[..]) {
            return self.push(request);
        }
        self.arguments.extend_from_slice(request.arguments);
        self.ends.push(self.arguments.len());
    }

    /// Drops the first `count` requests.
    pub fn remove_first(&mut self, count: usize) {
        let arguments = self.ends.drain(..count).next_back().unwrap_or(0);
        self.arguments.drain(..arguments);
        self.ends.iter_mut().for_each(|end| *end -= arguments);
    }

    /// Adds a request, copied but for its large arguments, which are shared: it holds no read buffer.
    pub fn push(&mut self, request: &Request<'_>) {
        let own = |index| match &request.arguments[index] {
            Argument::Own(bytes) => Argument::Own(bytes.clone()),
            Argument::Here(range) => Argument::Own(Bytes::copy_from_slice(&request.input[range.clone()])),
        };
        self.arguments.extend((0..request.len()).map(own));
        self.ends.push(self.arguments.len());
    }
}

/// One request: a command's name and its arguments.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    input: &'r Bytes,
    arguments: &'r [Argument],
    database: Database,
}

impl<'r> Request<'r> {
    /// The same request of a client that has selected this database.
    #[must_use]
    pub fn in_database(self, database: Database) -> Request<'r> {
        Request { database, ..self }
    }

    /// The request that its arguments from this position on are. There must be one.
    pub(super) fn inner(&self, index: usize) -> Request<'r> {
        Request { arguments: &self.arguments[index..], ..*self }
    }

    /// Where its keys are.
    pub fn database(&self) -> Database {
        self.database
    }

    /// Arguments, the name included; at least one.
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.arguments.len()
    }

    /// The argument at this position; 0 is the name.
    pub fn get(&self, index: usize) -> &'r [u8] {
        match &self.arguments[index] {
            Argument::Here(range) => &self.input[range.clone()],
            Argument::Own(bytes) => bytes,
        }
    }

    /// The same, shared with the request.
    pub fn value(&self, index: usize) -> Bytes {
        match &self.arguments[index] {
            Argument::Here(range) => self.input.slice(range.clone()),
            Argument::Own(bytes) => bytes.clone(),
        }
    }

    /// The arguments from this position on.
    pub fn from(&self, index: usize) -> impl ExactSizeIterator<Item = &'r [u8]> + use<'r> {
        let request = *self;
        (index.min(self.len())..self.len()).map(move |index| request.get(index))
    }

    /// Bytes of all its arguments.
    pub fn bytes(&self) -> usize {
        self.from(0).map(<[u8]>::len).sum()
    }

    /// What it takes in memory once it is kept: each argument has a place, and most an allocation of their own.
    pub fn kept_bytes(&self) -> usize {
        const ALLOCATION_BYTES: usize = 16;
        self.bytes() + self.len() * (size_of::<Argument>() + ALLOCATION_BYTES)
    }

    /// Bytes of the short ones.
    pub fn short_bytes(&self) -> usize {
        let short = |argument: &Argument| match argument {
            Argument::Here(range) => range.len(),
            Argument::Own(bytes) => {
                if bytes.len() < LARGE_BYTES {
                    bytes.len()
                } else {
                    0
                }
            }
        };
        self.arguments.iter().map(short).sum()
    }
}
