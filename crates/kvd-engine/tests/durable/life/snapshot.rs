//! The snapshot step of the crash-test workload.

use kvd_journal::Error as JournalError;
use kvd_testkit::crash::Ended;
use rand::RngExt;

use super::StoreRun;

impl StoreRun<'_> {
    /// Takes a fuzzy snapshot: writes continue while it scans the index.
    pub(super) fn snapshot(&mut self) -> Result<(), Ended> {
        let mut run = match self.engine.begin_snapshot(&mut self.worker) {
            Ok(run) => run.expect("no other snapshot is in progress"),
            Err(JournalError::DiskFull { .. }) => return self.renumbered(),
            Err(error) => return self.unless_dead::<()>(Err(error)),
        };
        self.renumbered()?;

        loop {
            for _ in 0..self.random.random_range(0..3) {
                self.write()?;
                if self.random.random_range(0..3) == 0 {
                    self.flush()?;
                }
            }
            match run.advance(&mut self.worker, 1) {
                Ok(true) => {}
                Ok(false) => break,
                Err(JournalError::DiskFull { .. }) => return Ok(()),
                Err(error) => return self.unless_dead::<()>(Err(error)),
            }
        }

        for _ in 0..self.random.random_range(0..3) {
            self.write()?;
        }
        match run.finish(self.now_ms) {
            Err(JournalError::DiskFull { .. }) => Ok(()),
            finished => self.unless_dead(finished),
        }
    }

    /// Starting a snapshot on a full disk can make an empty commit. This function records that commit in the model.
    fn renumbered(&mut self) -> Result<(), Ended> {
        let last = self.engine.stats().revision;
        let has_committed = last != self.model.last() && self.engine.durability().expect("it has a journal").is_full;
        if has_committed { self.note(last, Vec::new()) } else { Ok(()) }
    }
}
