//! Adaptive group commit. When responses wait for fsync, the next fsync is delayed briefly to collect more commits.
//! Clients that just received a response tend to write again soon, and one fsync costs about the same for any number of
//! commits.

use std::time::Duration;

/// The maximum delay of an fsync.
pub(crate) const DELAY_MAX: Duration = Duration::from_millis(5);

/// Predicts the next flush from the previous one.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// The number of commits in the previous flush.
    commits: usize,
    took: Duration,
    /// The maximum wait before the next flush. It doubles if the expected commits arrived, and halves otherwise.
    delay: Duration,
}

impl GroupCommit {
    /// Records a completed flush.
    pub(crate) fn ended(&mut self, commits: usize, took: Duration) {
        self.commits = commits;
        self.took = took;
    }

    /// Returns how many commits to wait for (seven eighths of the previous flush) and for how long. Returns `None` if
    /// the previous flush had at most one commit.
    pub(crate) fn wanted(&mut self) -> Option<(usize, Duration)> {
        if self.commits <= 1 {
            return None;
        }
        self.delay = self.delay.clamp(self.took / 8, self.took * 2).min(DELAY_MAX);
        Some((self.commits - self.commits / 8, self.delay))
    }

    /// Records whether the expected commits arrived in time.
    pub(crate) fn waited(&mut self, are_there: bool) {
        self.delay = if are_there { self.delay * 2 } else { self.delay / 2 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC: Duration = Duration::from_micros(800);

    /// Returns the waits of six successive flushes. `are_there` says whether the expected commits arrive in time.
    fn waits(commits: usize, sync: Duration, are_there: bool) -> Vec<Duration> {
        let mut group = GroupCommit::default();
        let mut wait = || {
            group.ended(commits, sync);
            let (wanted, timeout) = group.wanted()?;
            assert!(wanted <= commits && wanted * 8 >= commits * 7);
            group.waited(are_there);
            Some(timeout)
        };
        (0..6).map_while(|_| wait()).collect()
    }

    #[test]
    fn delay_adapts_to_whether_clients_return() {
        let micros = |waits: Vec<Duration>| waits.iter().map(Duration::as_micros).collect::<Vec<_>>();
        assert_eq!(micros(waits(64, SYNC, true)), [100, 200, 400, 800, 1_600, 1_600], "at most twice the fsync time");
        assert_eq!(micros(waits(64, SYNC, false)), [100; 6], "at least an eighth of the fsync time");
        assert_eq!(waits(64, 100 * SYNC, true), [DELAY_MAX; 6], "the delay is capped on a slow disk");
        assert!(waits(1, SYNC, true).is_empty(), "a single client is never delayed");
    }
}
