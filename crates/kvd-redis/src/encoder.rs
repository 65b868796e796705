//! Encodes the replies of a transaction's requests while the engine runs it.

use std::sync::{Mutex, MutexGuard, PoisonError};

use kvd_resp::encode::{Output, Protocol};
use kvd_types::{EncodedSize, Error, LARGE_BYTES, Now, Reply, ReplyEncoder};

use crate::reply::{self, ReplyFormat};

/// The [`ReplyEncoder`] for a list of requests.
#[derive(Debug)]
pub struct TransactionEncoder {
    /// The formats of the requests, without consecutive duplicates.
    formats: Vec<ReplyFormat>,
    /// For each request except the last, whether the next request has another format.
    is_last_of_format: Vec<bool>,
    gaps: Vec<usize>,
    protocol: Protocol,
    needs_outcomes: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    output: Output,
    size: EncodedSize,
    /// The number of requests whose replies are complete.
    answered: usize,
    /// The index of the next request's format.
    format_index: usize,
    /// The results so far of a request that has several commands.
    results: Vec<Result<Reply, Error>>,
    /// The offset in `output` of each gap that has been reached.
    gap_offsets: Vec<usize>,
}

impl TransactionEncoder {
    /// Creates an encoder with the format of each request. A gap is a place for a reply that the caller writes itself, and
    /// `gaps` has the number of requests before each gap. See also [`ReplyEncoder::needs_outcomes`].
    pub fn new(mut formats: Vec<ReplyFormat>, gaps: Vec<usize>, protocol: Protocol, needs_outcomes: bool) -> Self {
        let is_last_of_format = formats.windows(2).map(|pair| pair[0] != pair[1]).collect();
        formats.dedup();
        formats.shrink_to_fit();
        TransactionEncoder { formats, is_last_of_format, gaps, protocol, needs_outcomes, state: Mutex::default() }
    }

    /// Moves the replies up to the gap with this index to `output`, or all remaining replies if there is no such gap.
    pub fn write_until(&self, gap: usize, output: &mut Output) {
        let state = &mut *self.lock();
        let later_bytes = state.gap_offsets.get(gap).map_or(0, |offset| state.size.bytes - offset);
        let len = state.output.len() - later_bytes;
        output.take_from(&mut state.output, len);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReplyEncoder for TransactionEncoder {
    fn restart(&self) {
        let mut state = self.lock();
        *state = State::default();
        state.output.set_protocol(self.protocol);
    }

    fn only_counts(&self) -> bool {
        self.formats[self.lock().format_index] == ReplyFormat::Count
    }

    fn push(&self, result: Result<Reply, Error>, now: Now) -> EncodedSize {
        let State { output, size, answered, format_index, results, gap_offsets } = &mut *self.lock();
        while self.gaps.get(gap_offsets.len()) == Some(answered) {
            gap_offsets.push(size.bytes);
        }

        let format = self.formats[*format_index];
        if let Ok(Reply::Answered { answer, .. }) = result {
            output.large_answer(answer);
        } else {
            results.push(format.without_unused_value(result));
            if results.len() < format.replies() {
                return *size;
            }
            let mut results = results.drain(..);
            reply::write(output, format, now, || results.next().expect("the request has all its results"));
        }
        *format_index += usize::from(self.is_last_of_format.get(*answered) == Some(&true));
        *answered += 1;

        // Measuring the output visits all its chunks, and only a large reply can share memory with the store.
        let added_bytes = output.len() - size.bytes;
        size.bytes += added_bytes;
        size.copied_bytes += added_bytes;
        if added_bytes >= LARGE_BYTES {
            size.copied_bytes = size.copied_bytes.min(output.held_bytes());
        }
        *size
    }

    fn needs_outcomes(&self) -> bool {
        self.needs_outcomes
    }
}
