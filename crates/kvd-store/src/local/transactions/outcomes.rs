//! Retains the outcomes of recent commits, so that a client that retries a commit gets the same result.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use kvd_engine::Buffers;

use super::{OVERHEAD_BYTES, TransactionKey};
use crate::budget::counted::Counted;

pub(crate) const OUTCOME_KEPT: Duration = Duration::from_secs(60);

pub(crate) struct Outcomes<T> {
    retained: HashMap<TransactionKey, (T, Counted)>,
    /// The commit time of each retained outcome, oldest first.
    ended: VecDeque<(Instant, TransactionKey)>,
    buffers: Buffers,
    bytes: usize,
    /// The memory limit, beyond which the oldest outcomes are dropped early. The newest outcome is always kept.
    pub(crate) bytes_max: usize,
}

impl<T: Clone> Outcomes<T> {
    /// Returns an empty table whose memory counts towards `buffers`.
    pub(crate) fn new(buffers: Buffers, bytes_max: usize) -> Outcomes<T> {
        Outcomes { retained: HashMap::new(), ended: VecDeque::new(), buffers, bytes: 0, bytes_max }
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
        while self.bytes > self.bytes_max && self.ended.len() > 1 {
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
