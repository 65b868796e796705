//! Bounded retries with exponential backoff and full jitter. The jitter keeps conflicting clients from retrying in
//! lockstep.

use std::time::Duration;

use tokio::time::Instant;

/// A retry limit and its backoff delays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    retries_max: u32,
    /// The upper bound of the first delay. The bound doubles with each retry, up to `pause_max`.
    pause_first: Duration,
    pause_max: Duration,
}

impl Policy {
    /// The policy for transaction conflicts. Delays are short, about 3 s in total at most, because the conflicting
    /// commit has already finished.
    pub(crate) const CONFLICT: Policy =
        Policy { retries_max: 20, pause_first: Duration::from_millis(1), pause_max: Duration::from_millis(250) };
    /// The retry policy for a commit whose response was lost. The delays total about 7 s at most, and the server
    /// remembers a commit's result for a minute.
    pub(crate) const LOST_ANSWER: Policy =
        Policy { retries_max: 8, pause_first: Duration::from_millis(50), pause_max: Duration::from_millis(2_000) };
    /// The policy for a broken stream. The delays total up to a minute, which gives a restarting server time to return.
    pub(crate) const LOST_STREAM: Policy =
        Policy { retries_max: 16, pause_first: Duration::from_millis(100), pause_max: Duration::from_millis(5_000) };
}

/// The retry state of one operation.
#[derive(Debug)]
pub(crate) struct Attempts {
    policy: Policy,
    /// The number of retries so far.
    retries: u32,
    /// The time of the last scheduled attempt.
    due: Option<Instant>,
}

impl Attempts {
    pub(crate) fn new(policy: Policy) -> Self {
        Attempts { policy, retries: 0, due: None }
    }

    /// Sleeps until the next attempt is due. Returns `false` immediately if no retries are left.
    pub(crate) async fn again(&mut self) -> bool {
        let is_scheduled = self.schedule();
        self.wait().await;
        is_scheduled
    }

    /// Chooses the time of the next attempt. Returns `false` if no retries are left.
    pub(crate) fn schedule(&mut self) -> bool {
        self.due = self.next_bound().map(|bound| Instant::now() + bound.mul_f64(fastrand::f64()));
        self.due.is_some()
    }

    /// Sleeps until the scheduled attempt, if any, is due.
    pub(crate) async fn wait(&self) {
        if let Some(due) = self.due {
            tokio::time::sleep(due.saturating_duration_since(Instant::now())).await;
        }
    }

    fn next_bound(&mut self) -> Option<Duration> {
        if self.retries == self.policy.retries_max {
            return None;
        }
        let doubled = self.policy.pause_first.saturating_mul(1 << self.retries.min(16));
        self.retries += 1;
        Some(doubled.min(self.policy.pause_max))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_capped_and_retries_are_limited() {
        for (policy, total_ms) in
            [(Policy::CONFLICT, 3_255), (Policy::LOST_ANSWER, 7_150), (Policy::LOST_STREAM, 56_300)]
        {
            let mut attempts = Attempts::new(policy);
            let bounds: Vec<Duration> = std::iter::from_fn(|| attempts.next_bound()).collect();
            assert_eq!((bounds.len() as u32, bounds[0]), (policy.retries_max, policy.pause_first));
            assert!(bounds.is_sorted() && bounds.last() == Some(&policy.pause_max), "{bounds:?}");
            assert_eq!(bounds.iter().sum::<Duration>(), Duration::from_millis(total_ms));
        }
    }
}
