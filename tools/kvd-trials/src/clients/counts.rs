//! Checks the values that a counter returned, using only the logical order of events.

/// A counter value, with the logical times of its request and response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Count {
    pub(crate) number: i64,
    pub(crate) requested_at: u64,
    pub(crate) responded_at: u64,
}

/// The values that clients received from a counter that starts at 1.
#[derive(Default)]
pub(crate) struct Counts {
    /// The results of increments.
    pub(crate) values: Vec<Count>,
    /// The results of reads, in which a missing counter is 0.
    pub(crate) reads: Vec<Count>,
    /// The number of requests with an unknown outcome.
    pub(crate) unknown: usize,
}

impl Counts {
    pub(crate) fn add(&mut self, other: Counts) {
        self.values.extend(other.values);
        self.reads.extend(other.reads);
        self.unknown += other.unknown;
    }

    /// Checks the values. A lost increment causes a duplicate or decreasing value, and a repeated request causes a
    /// value that is too high.
    pub(crate) fn check(self, name: &str) -> Result<(), String> {
        let requests = (self.values.len() + self.unknown) as i64;

        // In a linearizable history, each increment precedes the reads of its value. That order must agree with real time.
        let increments = self.values.into_iter().map(|count| (count, false));
        let mut order = Vec::from_iter(increments.chain(self.reads.into_iter().map(|count| (count, true))));
        order.sort_by_key(|(count, is_read)| (count.number, *is_read, count.requested_at));

        let (mut previous, mut last_requested_at) = (0, 0);
        for (Count { number, requested_at, responded_at }, is_read) in order {
            let lowest = if is_read { 0 } else { 1 };
            if !(lowest..=requests).contains(&number) {
                return Err(format!("{name} gave {number} after {requests} requests"));
            }
            if number == previous && !is_read {
                return Err(format!("{name} gave {number} twice"));
            }
            if responded_at < last_requested_at {
                return Err(format!("{name} went back after {number}"));
            }
            previous = number;
            last_requested_at = last_requested_at.max(requested_at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_and_repeated_counts_are_found_and_unknown_outcomes_are_allowed() {
        for (values, unknown, flaw) in [
            ([(2, 1, 3), (1, 2, 4)], 0, None),
            ([(1, 1, 2), (3, 3, 4)], 1, None),
            ([(1, 1, 2), (3, 3, 4)], 0, Some("it gave 3 after 2 requests")),
            ([(1, 1, 3), (1, 2, 4)], 9, Some("it gave 1 twice")),
            ([(5, 1, 2), (4, 3, 4)], 9, Some("it went back after 5")),
        ] {
            let values = values
                .map(|(number, requested_at, responded_at)| Count { number, requested_at, responded_at })
                .to_vec();
            assert_eq!(Counts { values, unknown, reads: Vec::new() }.check("it").err().as_deref(), flaw);
        }
    }

    #[test]
    fn stale_and_uncommitted_reads_are_found() {
        let count = |(number, requested_at, responded_at)| Count { number, requested_at, responded_at };
        for (reads, flaw) in [
            ([(0, 1, 11), (1, 12, 31)], None),
            ([(1, 25, 26), (1, 21, 22)], None),
            ([(0, 21, 22), (1, 23, 24)], Some("it went back after 1")),
            ([(2, 31, 32), (1, 33, 34)], Some("it went back after 2")),
            ([(1, 21, 22), (2, 23, 24)], Some("it went back after 2")),
            ([(2, 41, 42), (3, 43, 44)], Some("it gave 3 after 2 requests")),
        ] {
            let values = [(1, 10, 20), (2, 30, 40)].map(count).to_vec();
            let counts = Counts { values, reads: reads.map(count).to_vec(), unknown: 0 };
            assert_eq!(counts.check("it").err().as_deref(), flaw, "{reads:?}");
        }
    }
}
