//! Stores the arguments of parsed requests and accounts for their memory.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use kvd_types::Database;
use kvd_types::LARGE_BYTES;

/// The maximum capacity of the argument list that is retained between reads.
pub(crate) const KEPT_ARGUMENTS: usize = 4 << 10;

/// The initial capacity for copied arguments. It suffices for a typical transaction.
const COPIED_BYTES_MIN: usize = 256;

/// The storage of one argument.
#[derive(Clone, Debug)]
pub(crate) enum Argument {
    /// A range of the shared input buffer.
    Here(Range<usize>),
    /// A separate allocation.
    Own(Bytes),
}

/// A list of complete requests in arrival order.
#[derive(Debug, Default)]
pub struct Requests {
    /// The buffer that holds the short arguments.
    pub(crate) input: Bytes,
    pub(crate) arguments: Vec<Argument>,
    /// The index in `arguments` at which each request ends.
    pub(crate) ends: Vec<usize>,
    /// The total length of the large arguments, if the requests were parsed or copied at once.
    pub(crate) large_bytes: usize,
}

impl Requests {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the number of arguments of all requests.
    pub fn arguments(&self) -> usize {
        self.arguments.len()
    }

    pub fn large_bytes(&self) -> usize {
        self.large_bytes
    }

    /// Returns the memory of the requests, without their large arguments.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        self.input.len() + self.arguments.capacity() * size_of::<Argument>() + self.ends.capacity() * size_of::<usize>()
    }

    pub fn get(&self, index: usize) -> Request<'_> {
        let begin = index.checked_sub(1).map_or(0, |before| self.ends[before]);
        Request { input: &self.input, arguments: &self.arguments[begin..self.ends[index]], database: Database::ZERO }
    }

    pub fn iter(&self) -> impl Iterator<Item = Request<'_>> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Removes all requests and releases the input buffer, so that the next read can reuse it.
    pub fn clear(&mut self) {
        self.input = Bytes::new();
        self.arguments.clear();
        self.arguments.shrink_to(KEPT_ARGUMENTS);
        self.ends.clear();
        self.large_bytes = 0;
    }

    /// Replaces the contents with a single request that holds copies of `arguments`. The previous buffer is reused if
    /// it is not shared.
    pub fn only(&mut self, arguments: &[&[u8]]) -> Request<'_> {
        // A buffer that has been split keeps its reference count when it is frozen and thawed. Any other buffer would allocate
        // one for each request.
        let reused = std::mem::take(&mut self.input).try_into_mut();
        let input = reused.unwrap_or_else(|_| BytesMut::new().split());

        self.copy_into(input, arguments, &[arguments.len()]);
        self.get(0)
    }

    /// Replaces the contents with copies of several requests. `ends` holds the index in `arguments` at which each
    /// request ends.
    pub fn copy(&mut self, arguments: &[&[u8]], ends: &[usize]) {
        let input = std::mem::take(&mut self.input).try_into_mut().unwrap_or_default();
        self.copy_into(input, arguments, ends);
    }

    fn copy_into(&mut self, mut input: BytesMut, arguments: &[&[u8]], ends: &[usize]) {
        input.clear();
        input.reserve(arguments.iter().map(|argument| argument.len()).filter(|len| *len < LARGE_BYTES).sum());
        self.clear();

        self.arguments.extend(arguments.iter().map(|argument| {
            // The store retains a large value's allocation, so that allocation must not include other arguments.
            if argument.len() >= LARGE_BYTES {
                self.large_bytes += argument.len();
                return Argument::Own(Bytes::copy_from_slice(argument));
            }
            input.extend_from_slice(argument);
            Argument::Here(input.len() - argument.len()..input.len())
        }));

        self.input = input.freeze();
        self.ends.extend_from_slice(ends);
    }

    /// Appends a request, without copying if it comes from the same read buffer as the others. This keeps the read
    /// buffer alive.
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
        for end in &mut self.ends {
            *end -= arguments;
        }
    }

    /// Appends a request without retaining its read buffer. Short arguments are copied and large arguments are shared.
    pub fn push(&mut self, request: &Request<'_>) {
        let mut input = if self.input.is_empty() {
            BytesMut::with_capacity(request.short_bytes().max(COPIED_BYTES_MIN))
        } else {
            BytesMut::from(std::mem::take(&mut self.input))
        };

        self.arguments.extend(request.arguments.iter().map(|argument| match argument {
            Argument::Own(bytes) => Argument::Own(bytes.clone()),
            Argument::Here(range) => {
                input.extend_from_slice(&request.input[range.clone()]);
                Argument::Here(input.len() - range.len()..input.len())
            }
        }));
        self.input = input.freeze();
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
    /// Returns this request with its keys in `database`.
    #[must_use]
    pub fn in_database(self, database: Database) -> Request<'r> {
        Request { database, ..self }
    }

    /// Returns the nested request that starts at argument `index`, which must exist.
    pub fn inner(&self, index: usize) -> Request<'r> {
        Request { arguments: &self.arguments[index..], ..*self }
    }

    pub fn database(&self) -> Database {
        self.database
    }

    /// Returns the number of arguments including the command name, which is at least 1.
    #[expect(clippy::len_without_is_empty, reason = "a request is never empty")]
    pub fn len(&self) -> usize {
        self.arguments.len()
    }

    /// Returns argument `index`. The command name is at index 0.
    pub fn get(&self, index: usize) -> &'r [u8] {
        match &self.arguments[index] {
            Argument::Here(range) => &self.input[range.clone()],
            Argument::Own(bytes) => bytes,
        }
    }

    /// Returns argument `index` as `Bytes` that share the request's memory.
    pub fn value(&self, index: usize) -> Bytes {
        match &self.arguments[index] {
            Argument::Here(range) => self.input.slice(range.clone()),
            Argument::Own(bytes) => bytes.clone(),
        }
    }

    /// Returns the arguments from position `index` onward.
    pub fn from(&self, index: usize) -> impl ExactSizeIterator<Item = &'r [u8]> + use<'r> {
        let request = *self;
        (index.min(self.len())..self.len()).map(move |index| request.get(index))
    }

    /// Returns the total length of the arguments in bytes.
    pub fn bytes(&self) -> usize {
        self.from(0).map(<[u8]>::len).sum()
    }

    /// Estimates the memory needed to retain the request, including per-argument bookkeeping and spare capacity.
    pub fn kept_bytes(&self) -> usize {
        const SPARE_BYTES: usize = 16;
        self.bytes() + self.len() * (size_of::<Argument>() + SPARE_BYTES)
    }

    /// Returns the total length of the short arguments in bytes.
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
