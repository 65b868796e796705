//! Retains the outcomes of recent commits, so that a client that retries a commit gets the same result.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use kvd_engine::Buffers;

use super::{OVERHEAD_BYTES, TransactionKey};
use crate::budget::counted::Counted;

pub(crate) const OUTCOME_KEPT: Duration = Duration::from_secs(60);

/// The outcomes in a table may use at most the server's memory limit divided by this value.
pub(super) const MEMORY_SHARE: usize = 16;

pub(crate) struct Outcomes<T> {
    retained: HashMap<TransactionKey, (T, Counted)>,
    /// The commit time of each retained outcome, oldest first.
    ended: VecDeque<(Instant, TransactionKey)>,
    buffers: Buffers,
    bytes: usize,
    /// The memory limit, beyond which the oldest outcomes are dropped early. The newest outcome is always kept.
    bytes_max: usize,
    /// The server's memory limit, which can lower that of the table.
    pub(crate) memory_bytes_max: Option<usize>,
}

impl<T: Clone> Outcomes<T> {
    /// Returns an empty table whose memory counts towards `buffers`.
    pub(crate) fn new(buffers: Buffers, bytes_max: usize, memory_bytes_max: Option<usize>) -> Outcomes<T> {
        Outcomes { retained: HashMap::new(), ended: VecDeque::new(), buffers, bytes: 0, bytes_max, memory_bytes_max }
    }

    pub(crate) fn get(&self, name: TransactionKey) -> Option<T> {
        self.retained.get(&name).map(|(outcome, _)| outcome.clone())
    }

    /// Retains an outcome whose keys use `key_bytes`, unless the transaction already has an outcome.
    pub(crate) fn insert(&mut self, name: TransactionKey, outcome: T, key_bytes: usize) {
        if self.retained.contains_key(&name) {
            return;
        }

        let counted = Counted::new(&self.buffers, OVERHEAD_BYTES + key_bytes);
        self.bytes += counted.bytes();
        self.retained.insert(name, (outcome, counted));
        self.ended.push_back((Instant::now(), name));

        let bytes_max = self.memory_bytes_max.map_or(self.bytes_max, |max| self.bytes_max.min(max / MEMORY_SHARE));
        while self.bytes > bytes_max && self.ended.len() > 1 {
            self.remove_oldest();
        }
    }

    pub(crate) fn remove_expired(&mut self, now: Instant) {
        while self.ended.front().is_some_and(|(ended, _)| now.duration_since(*ended) > OUTCOME_KEPT) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let oldest = self.ended.pop_front().and_then(|(_, name)| self.retained.remove(&name));
        self.bytes -= oldest.map_or(0, |(_, counted)| counted.bytes());
    }
}
