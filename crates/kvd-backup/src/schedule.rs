//! Backs up a store at regular intervals, on a thread of its own.
//!
//! The schedule keeps no state outside the location. The next backup is due one interval after the start of the store's
//! newest backup there, so a new leader or a restarted server continues the schedule.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{env, io, thread};

use kvd_wire::rest::body::BackupStats;
use tracing::{info, warn};

use crate::{Entry, Error, Id, Manifest, Origin, Repository, Retention, State, Writer};

/// How often the thread asks whether this server is the leader.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// The longest time between two listings, from which a server learns about the backups of other servers.
const LIST_PERIOD_MAX: Duration = Duration::from_secs(60);

/// The pause after a failure. It doubles with each further failure, up to the maximum or the interval.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// The store that is backed up. Its methods may block.
pub trait Source: Send {
    /// Returns the store's current state, or `None` once the server has stopped.
    fn state(&self) -> Option<SourceState>;

    /// Starts a CBOR export of all databases.
    fn export(&self) -> Result<(Origin, Chunks), String>;
}

/// The chunks of an export. Dropping the iterator cancels the export.
pub type Chunks = Box<dyn Iterator<Item = Result<Vec<u8>, String>>>;

pub struct SourceState {
    /// The store's identity, as in [`Origin::store`].
    pub store: String,
    /// Whether this server is responsible for the backups.
    pub is_leader: bool,
}

/// The settings and the statistics of scheduled backups.
pub struct Schedule {
    location: PathBuf,
    interval: Duration,
    keep: usize,
    stats: Mutex<BackupStats>,
}

impl Schedule {
    pub fn new(location: PathBuf, interval: Duration, keep: usize) -> Arc<Schedule> {
        let stats = BackupStats { interval_s: interval.as_secs(), last_success_s: None, failures: 0 };
        Arc::new(Schedule { location, interval, keep, stats: Mutex::new(stats) })
    }

    /// Checks the location's syntax and the S3 settings, without accessing the location.
    pub fn check(&self) -> Result<(), Error> {
        self.open().map(drop)
    }

    pub fn stats(&self) -> BackupStats {
        *self.locked_stats()
    }

    /// Starts the thread, which ends after the server has stopped. Nothing waits for it, so a stalled location cannot delay a
    /// shutdown.
    pub fn start(self: Arc<Self>, source: Box<dyn Source>) -> io::Result<()> {
        thread::Builder::new().name("kvd-backup".into()).spawn(move || self.run(&*source)).map(drop)
    }

    fn locked_stats(&self) -> MutexGuard<'_, BackupStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> Result<Repository, Error> {
        Repository::open(&self.location, &|name| env::var_os(name))
    }

    fn run(&self, source: &dyn Source) {
        lower_priority();
        let (mut next_round, mut was_leader, mut retry_pause) = (Instant::now(), false, RETRY_PAUSE_MIN);
        while let Some(state) = source.state() {
            if Instant::now() >= next_round || state.is_leader && !was_leader {
                let pause = match self.round(source, &state) {
                    Ok(pause) => {
                        retry_pause = RETRY_PAUSE_MIN;
                        pause.min(LIST_PERIOD_MAX)
                    }
                    Err(error) => {
                        let pause = retry_pause;
                        retry_pause = (pause * 2).min(RETRY_PAUSE_MAX).min(self.interval);
                        self.locked_stats().failures += u64::from(state.is_leader);
                        let what =
                            if state.is_leader { "a scheduled backup failed" } else { "cannot list the backups" };
                        warn!("{what}: {error}. Retrying in {} s", pause.as_secs());
                        pause
                    }
                };
                next_round = Instant::now() + pause;
            }
            was_leader = state.is_leader;
            thread::sleep(POLL_PERIOD);
        }
    }

    /// Lists the location, and creates a backup if one is due. Returns the time until the next round.
    fn round(&self, source: &dyn Source, state: &SourceState) -> Result<Duration, Error> {
        // Opening the location again picks up a changed credentials file.
        let repository = self.open()?;
        repository.prepare()?;
        let newest = newest_start(&repository.list()?, &state.store, SystemTime::now());
        self.set_last_success(newest);
        if !state.is_leader {
            return Ok(self.interval / 2);
        }
        if let Some(pause) = newest.and_then(|start| self.time_until_due(start)) {
            return Ok(pause);
        }
        let manifest = create(&repository, source)?;
        self.set_last_success(Some(manifest.id.time()));
        info!("created and verified backup {} with {} keys", manifest.id, manifest.keys);
        // The backup has succeeded, so pruning is not repeated before the next one.
        if let Err(error) = self.prune(&repository, &manifest) {
            self.locked_stats().failures += 1;
            warn!("cannot delete old backups: {error}");
        }
        Ok(self.time_until_due(manifest.id.time()).unwrap_or_default())
    }

    /// Returns `None` if the backup after the one that began at `start` is already due.
    fn time_until_due(&self, start: SystemTime) -> Option<Duration> {
        (start + self.interval).duration_since(SystemTime::now()).ok()
    }

    fn set_last_success(&self, start: Option<SystemTime>) {
        let since_epoch = start.and_then(|start| start.duration_since(UNIX_EPOCH).ok());
        self.locked_stats().last_success_s = since_epoch.map(|time| time.as_secs());
    }

    /// Deletes the old backups of the store that `verified` belongs to, and abandoned incomplete backups.
    fn prune(&self, repository: &Repository, verified: &Manifest) -> Result<(), Error> {
        let (entries, now) = (repository.list()?, SystemTime::now());
        let old = Retention { keep: self.keep, store: Some(&verified.origin.store) }.plan(&entries, now);
        let abandoned = Retention { keep: usize::MAX, store: None }.plan(&entries, now);
        // Another writer may have added a newer backup in the meantime.
        for manifest in old.verify.iter().filter(|manifest| manifest.id != verified.id) {
            repository.verify(manifest, |_| {})?;
        }
        for id in old.delete.iter().chain(&abandoned.delete) {
            repository.remove(id)?;
            info!("deleted backup {id}");
        }
        Ok(())
    }
}

/// Returns the start time of the store's newest complete backup. A backup that is dated in the future is ignored, because it
/// would suspend the schedule.
fn newest_start(entries: &[Entry], store: &str, now: SystemTime) -> Option<SystemTime> {
    let is_own = |entry: &&Entry| matches!(&entry.state, State::Complete(manifest) if manifest.origin.store == store);
    entries.iter().rev().filter(is_own).map(|entry| &entry.id).find(|id| !id.is_in_future(now)).map(Id::time)
}

/// Writes and verifies a backup, and deletes it if either step fails.
fn create(repository: &Repository, source: &dyn Source) -> Result<Manifest, Error> {
    let (origin, chunks) = source.export().map_err(Error::Export)?;
    let writer = repository.writer(origin);
    let id = writer.id().clone();
    let created = copy(chunks, writer).and_then(|manifest| repository.verify(&manifest, |_| {}).map(|()| manifest));
    if created.is_err()
        && let Err(error) = repository.remove(&id)
    {
        warn!("cannot delete the failed backup {id}: {error}");
    }
    created
}

fn copy(chunks: Chunks, mut writer: Writer) -> Result<Manifest, Error> {
    for chunk in chunks {
        writer.write(&chunk.map_err(Error::Export)?)?;
    }
    writer.finish()
}

/// Lets requests take precedence over this thread. Other systems than Linux would change the whole process's priority.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(10) {
        warn!("cannot lower the priority of backups: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_ignores_other_stores_incomplete_backups_and_future_dates() {
        let hour = |number: u64| UNIX_EPOCH + Duration::from_secs(number * 3_600);
        let entry = |(number, store): (u64, Option<&str>)| {
            let id = Id::new(hour(number));
            let state = store.map_or(State::Incomplete, |store| {
                let origin = Origin { store: store.to_owned(), revision: number, tokens: None };
                State::Complete(Manifest { id: id.clone(), origin, keys: 0, parts: Vec::new() })
            });
            Entry { id, state }
        };
        let entries = [(1, Some("a")), (2, Some("a")), (3, Some("b")), (4, None), (9, Some("a"))].map(entry);
        assert_eq!(newest_start(&entries, "a", hour(5)), Some(hour(2)));
        assert_eq!(newest_start(&entries, "c", hour(5)), None);
    }
}
