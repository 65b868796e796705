//! Keeps the time that long jobs spend waiting for each other's turns on the cores out of their time limits.
//!
//! The operating system divides the cores evenly among the jobs' threads (processor sharing). With more jobs than cores, a job is
//! therefore charged only `cores / jobs` of the elapsed time. Unlike CPU time, this time also passes for a thread that hangs.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvd_store::locked;
use tokio::time::timeout_at;

pub(crate) struct SharedCores(Mutex<Load>);

struct Load {
    cores: u32,
    jobs: u32,
    updated: Instant,
    /// The time that a job would have waited for a core by `updated`, if it had been running since the server's start.
    waited: Duration,
}

impl Load {
    fn update(&mut self, now: Instant) -> &mut Load {
        if self.jobs > self.cores {
            self.waited += (now - self.updated) * (self.jobs - self.cores) / self.jobs;
        }
        self.updated = now;
        self
    }
}

impl SharedCores {
    pub(crate) fn new(cores: u32) -> SharedCores {
        SharedCores(Mutex::new(Load { cores, jobs: 0, updated: Instant::now(), waited: Duration::ZERO }))
    }

    pub(crate) fn add_job(&self) {
        locked(&self.0).update(Instant::now()).jobs += 1;
    }

    pub(crate) fn remove_job(&self) {
        locked(&self.0).update(Instant::now()).jobs -= 1;
    }

    fn waited(&self) -> Duration {
        locked(&self.0).update(Instant::now()).waited
    }

    /// Awaits `run`, and postpones `deadline` by the time that a job waits for a core meanwhile. Returns `None` at the deadline.
    pub(crate) async fn timeout<T>(
        &self,
        deadline: &mut Instant,
        mut run: impl Future<Output = T> + Unpin,
    ) -> Option<T> {
        let first_deadline = *deadline;
        let waited_before = self.waited();
        loop {
            let result = timeout_at((*deadline).into(), &mut run).await.ok();
            *deadline = first_deadline + (self.waited() - waited_before);
            if result.is_some() || Instant::now() >= *deadline {
                return result;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[test]
    fn a_job_is_charged_its_share_of_the_cores() {
        const SECOND: Duration = Duration::from_secs(1);
        for (cores, jobs, charged_ms) in [(2, 0, 1_000), (2, 2, 1_000), (2, 4, 500), (2, 16, 125), (16, 16, 1_000)] {
            let start = Instant::now();
            let mut load = Load { cores, jobs, updated: start, waited: Duration::ZERO };
            assert_eq!((SECOND - load.update(start + SECOND).waited).as_millis(), charged_ms, "{jobs} on {cores}");
        }
    }

    #[tokio::test]
    async fn an_endless_job_ends_however_many_share_the_cores() {
        let cores = SharedCores::new(1);
        for _ in 0..16 {
            cores.add_job();
        }

        let mut deadline = Instant::now() + Duration::from_millis(5);
        assert_eq!(cores.timeout(&mut deadline, pending::<()>()).await, None);
    }
}
