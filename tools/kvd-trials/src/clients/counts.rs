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
    pub(crate) values: Vec<Count>,
    /// The number of requests with an unknown outcome.
    pub(crate) unknown: usize,
}

impl Counts {
    pub(crate) fn add(&mut self, other: Counts) {
        self.values.extend(other.values);
        self.unknown += other.unknown;
    }

    /// Checks the values. A lost increment causes a duplicate or decreasing value, and a repeated request causes a
    /// value that is too high.
    pub(crate) fn check(mut self, name: &str) -> Result<(), String> {
        self.values.sort_by_key(|count| count.number);
        let requests = (self.values.len() + self.unknown) as i64;

        let (mut previous, mut last_requested_at) = (0, 0);
        for Count { number, requested_at, responded_at } in self.values {
            if !(1..=requests).contains(&number) {
                return Err(format!("{name} gave {number} after {requests} requests"));
            }
            if number == previous {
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
            assert_eq!(Counts { values, unknown }.check("it").err().as_deref(), flaw);
        }
    }
}
