//! When a snapshot is due, and how many at once: so that a start has little to replay, and a disk is never full of what snapshots
//! make unnecessary. Knows what the disk has left and how the journal grows; knows no thread, no configuration and no clock.

use std::time::Duration;

use kvd_journal::Error;

use crate::durability::snapshot::Snapshotted;
use crate::store::{Engine, Worker};

/// After a failure nothing is tried for so long that nobody asks for,
const RETRY: Duration = Duration::from_secs(60);

/// unless writes are refused meanwhile.
const RETRY_FULL: Duration = Duration::from_secs(1);

/// How often it is looked whether the files are there that a start needs.
const LOOK: Duration = Duration::from_secs(1);

/// Buckets of a slice: some thousand keys.
const SLICE_BUCKETS: usize = 512;

/// When snapshots are made that nobody asks for. Times are the store's, in ms.
#[derive(Debug)]
pub struct Schedule {
    /// Bytes of commits since the last one from which on another is due, where the disk has plenty.
    journal_bytes: u64,
    /// Time since the last one after which another is due, if there is anything new.
    interval: Duration,
    /// When the last try began,
    begun_ms: u64,
    /// when it ended,
    ended_ms: u64,
    /// and that none was made.
    has_failed: bool,
    /// When it was last looked whether the files are there.
    looked_ms: u64,
    /// Bytes of the journal that the newest one has made unnecessary, and that stay until the next one is made: only what the
    /// older of the two newest does not need goes.
    replaced_bytes: u64,
    /// The system clock was set while the last one was made, too.
    was_outdated: bool,
    /// How long the two newest are, the older first, as far as this process has made them.
    snapshots_bytes: [u64; 2],
}

impl Schedule {
    /// One is due after so many bytes of commits, or when the last one, or the start, is so long ago.
    pub fn new(journal_bytes: u64, interval: Duration, now_ms: u64) -> Schedule {
        let (begun_ms, ended_ms) = (now_ms, now_ms);
        Schedule {
            journal_bytes,
            interval,
            begun_ms,
            ended_ms,
            has_failed: false,
            looked_ms: now_ms,
            replaced_bytes: 0,
            was_outdated: false,
            snapshots_bytes: [0; 2],
        }
    }

    /// Whether one is due.
    pub fn is_due(&mut self, engine: &Engine, now_ms: u64) -> bool {
        let Some(durability) = engine.durability() else { return false };
        let since = |then_ms: u64| Duration::from_millis(now_ms.saturating_sub(then_ms));
        // A full disk has room a moment later if it was what came meanwhile that did not fit: the tail.
        let pause = if durability.is_full { RETRY_FULL } else { RETRY };
        let is_time_to_look = since(self.looked_ms) >= LOOK;
        if is_time_to_look {
            self.looked_ms = now_ms;
        }
        let has_lost = is_time_to_look && engine.lost_file().is_some() || engine.has_outdated_times();
        if durability.failure.is_some() || self.has_failed && since(self.ended_ms) < pause {
            return false;
        }
        if has_lost {
            return true;
        }
        let (news, data_bytes) = (durability.journal_bytes, engine.parts().snapshot_bytes());
        // The work stays in proportion to what it is good for. Where writes are refused meanwhile, that is room: for a quarter of
        // the data one is made at once, for half of that after a rest of twice the time that the last one took, and so on.
        let shrunk = self.snapshots_bytes.iter().map(|bytes| bytes.saturating_sub(data_bytes)).sum::<u64>();
        let gain = news + self.replaced_bytes + shrunk;
        if durability.is_full && gain > 0 {
            let took_ms = u128::from(self.ended_ms - self.begun_ms);
            let rest_ms = took_ms * u128::from(data_bytes / 4) / u128::from(gain);
            if gain > data_bytes / 4 || since(self.ended_ms).as_millis() >= rest_ms {
                return true;
            }
        }
        // Else it is a start that has less to replay.
        let enough = self.journal_bytes.min(engine.disk_free_bytes() / 4).max(data_bytes);
        news > 0 && (news >= enough || since(self.begun_ms) >= self.interval)
    }

    /// Makes one. Between two slices of the walk it asks whether it `goes_on`; none if not, or if one is being made.
    ///
    /// # Errors
    /// No room, or what the operating system says.
    ///
    /// # Panics
    /// Without a journal.
    pub fn make(
        &mut self,
        engine: &Engine,
        worker: &mut Worker,
        goes_on: &dyn Fn() -> bool,
        now_ms: &dyn Fn() -> u64,
    ) -> Result<Option<Snapshotted>, Error> {
        self.begun_ms = now_ms();
        let replaced_bytes = engine.durability().map_or(0, |durability| durability.journal_bytes);
        let made = make(engine, worker, goes_on, now_ms);
        (self.ended_ms, self.has_failed) = (now_ms(), made.is_err());
        let is_outdated = engine.has_outdated_times();
        let was_outdated = std::mem::replace(&mut self.was_outdated, is_outdated);
        if is_outdated && (made.is_err() || was_outdated) {
            // Writers can't wait for it: a full disk may stay full, and others may go on setting the clock. A failure of the
            // journal, the next round shows.
            engine.parts().sequence.clocks.excuse();
            let _ = engine.journal().publish_again(engine.parts());
        }
        if matches!(made, Ok(Some(_))) {
            self.replaced_bytes = replaced_bytes;
            self.snapshots_bytes = [self.snapshots_bytes[1], engine.parts().snapshot_bytes()];
        }
        made
    }
}

/// Takes the place of what the disk has lost. A snapshot needs the journal's tail: where that is damaged or gone, a second one
/// needs only what comes after.
fn make(
    engine: &Engine,
    worker: &mut Worker,
    goes_on: &dyn Fn() -> bool,
    now_ms: &dyn Fn() -> u64,
) -> Result<Option<Snapshotted>, Error> {
    let mut lost = engine.lost_file();
    let mut made = try_to_make(engine, worker, goes_on, now_ms);
    match &made {
        Err(Error::Damaged { file, what, .. }) if !engine.journal().is_member() => {
            lost = Some((file.clone(), what.clone()));
            engine.journal().leave_segment(engine.parts())?;
            made = try_to_make(engine, worker, goes_on, now_ms);
        }
        // Somebody has removed it, and the journal goes on in another segment.
        // Or another member leads.
        Err(Error::Gone { .. } | Error::TakenBack) => made = try_to_make(engine, worker, goes_on, now_ms),
        _ => {}
    }
    if let Ok(Some(made)) = &mut made {
        let damaged = &mut made.purged.damaged;
        damaged.extend(lost.filter(|(file, _)| damaged.iter().all(|(known, _)| known != file)));
    }
    made
}

fn try_to_make(
    engine: &Engine,
    worker: &mut Worker,
    goes_on: &dyn Fn() -> bool,
    now_ms: &dyn Fn() -> u64,
) -> Result<Option<Snapshotted>, Error> {
    // Seen before: one that does not fit would take the last room from the journal, until it is given up.
    let needed = engine.parts().snapshot_bytes();
    if needed > engine.disk_free_bytes() || !engine.journal().has_begun() {
        engine.purge()?;
        return Err(Error::DiskFull { file: "a snapshot".to_owned(), needed });
    }
    let Some(mut run) = engine.begin_snapshot(worker)? else { return Ok(None) };
    while run.advance(worker, SLICE_BUCKETS)? {
        if !goes_on() {
            return Ok(None);
        }
    }
    run.finish(now_ms()).map(Some)
}
