//! Backs up a store at regular intervals, on a thread of its own.
//!
//! The schedule keeps no state outside the location. The next backup is due one interval after the start of the store's
//! newest backup there, so a new leader or a restarted server continues the schedule.
//!
//! A backup is created early if the newest one is empty, and is postponed while a restore or a mirror has left the store
//! incomplete.

mod catalog;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{env, io, thread};

use kvd_rest::body::BackupStats;
use tracing::{info, warn};

use self::catalog::Catalog;
use crate::{Error, Manifest, Origin, Repository, Retention, Writer};

/// How often the thread asks whether this server is the leader.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// The longest time between two listings, from which a server learns about the backups of other servers.
const LIST_PERIOD_MAX: Duration = Duration::from_secs(60);

/// The pause after a failure. It doubles with each further failure, up to the maximum or the interval.
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5 * 60);

/// How long after its due time a missing backup is reported as a problem.
const OVERDUE_AFTER: Duration = Duration::from_secs(15 * 60);

/// How often the thread checks for the first data, or for the end of a restore.
const CHECK_PERIOD: Duration = Duration::from_secs(2);

/// The longest time between the first data and its backup. The backup starts sooner if the number of keys stops growing.
const FIRST_DATA_DELAY_MAX: Duration = Duration::from_secs(60);

/// The number of backups within one interval at which early backups stop. Otherwise a store whose few keys keep expiring would
/// displace its older backups.
const RECENT_BACKUPS_MAX: usize = 3;

/// The store that is backed up. Its methods may block.
pub trait Source: Send {
    /// Returns the store's current state, or `None` once the server has stopped.
    fn state(&self) -> Option<SourceState>;

    /// Returns the number of keys.
    fn keys(&self) -> Result<u64, Error>;

    /// Fails with [`Error::IncompleteStore`] if a restore or a mirror has not finished its copy.
    fn require_whole(&self) -> Result<(), Error>;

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

/// An event that starts the next round before its time.
enum Trigger {
    Nothing,
    /// The newest backup is empty. The fields are the latest number of keys, and the time at which there first were any.
    FirstData {
        keys: u64,
        since: Option<Instant>,
    },
    /// A backup is due, but the store is incomplete.
    WholeStore,
}

impl Trigger {
    /// Returns whether the event has happened. A failed check is repeated, and the next round reports a lasting failure.
    fn has_fired(&mut self, source: &dyn Source, omitted_keys: u64) -> bool {
        match self {
            Trigger::Nothing => false,
            Trigger::WholeStore => source.require_whole().is_ok(),
            Trigger::FirstData { keys, since } => {
                let Ok(current_keys @ 1..) = source.keys().map(|keys| keys.saturating_sub(omitted_keys)) else {
                    return false;
                };
                let is_growing = current_keys > std::mem::replace(keys, current_keys);
                let waited = since.get_or_insert_with(Instant::now).elapsed();
                (!is_growing || waited >= FIRST_DATA_DELAY_MAX) && source.require_whole().is_ok()
            }
        }
    }
}

/// The state of the schedule's thread.
struct Scheduler<'s> {
    schedule: &'s Schedule,
    source: &'s dyn Source,
    catalog: Catalog,
    trigger: Trigger,
    /// The number of keys that the store counts but does not export. On a standby, that is the mirror's state.
    omitted_keys: u64,
    retry_pause: Duration,
}

/// The settings and the statistics of scheduled backups.
pub struct Schedule {
    location: PathBuf,
    interval: Duration,
    keep: usize,
    stats: Mutex<BackupStats>,
    /// The error of the latest round.
    error: Mutex<Option<String>>,
    started: SystemTime,
}

impl Schedule {
    pub fn new(location: PathBuf, interval: Duration, keep: usize) -> Arc<Schedule> {
        let mut stats = BackupStats::default();
        stats.interval_s = interval.as_secs();
        Arc::new(Schedule {
            location,
            interval,
            keep,
            stats: Mutex::new(stats),
            error: Mutex::default(),
            started: SystemTime::now(),
        })
    }

    /// Checks the location's syntax and the S3 settings, without accessing the location.
    pub fn check(&self) -> Result<(), Error> {
        self.open().map(drop)
    }

    pub fn stats(&self) -> BackupStats {
        *self.locked_stats()
    }

    /// Returns why backups are failing, paused or overdue. Only the leader knows the cause of an overdue backup.
    pub fn problem(&self) -> Option<String> {
        let newest = self.stats().last_success_s.map(|start_s| UNIX_EPOCH + Duration::from_secs(start_s));
        let age = newest.unwrap_or(self.started).elapsed().unwrap_or_default();
        let age_max = if newest.is_some() { self.interval + OVERDUE_AFTER } else { OVERDUE_AFTER };

        let overdue = || "a backup is overdue; `kvcli status` on the leader shows any error".to_owned();
        self.locked_error().clone().or_else(|| (age > age_max).then(overdue))
    }

    fn locked_error(&self) -> MutexGuard<'_, Option<String>> {
        self.error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the thread, which ends after the server has stopped. Nothing waits for it, so a stalled location cannot delay a
    /// shutdown.
    pub fn start(self: Arc<Self>, source: Box<dyn Source>) -> io::Result<()> {
        let run = move || {
            lower_priority();
            let scheduler = Scheduler {
                schedule: &self,
                source: &*source,
                catalog: Catalog::default(),
                trigger: Trigger::Nothing,
                omitted_keys: 0,
                retry_pause: RETRY_PAUSE_MIN,
            };
            scheduler.run();
        };
        thread::Builder::new().name("kvd-backup".into()).spawn(run).map(drop)
    }

    fn locked_stats(&self) -> MutexGuard<'_, BackupStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> Result<Repository, Error> {
        Repository::open(&self.location, &|name| env::var_os(name))
    }

    /// Returns `None` if the backup after the one that began at `start` is already due.
    fn time_until_due(&self, start: SystemTime) -> Option<Duration> {
        (start + self.interval).duration_since(SystemTime::now()).ok()
    }

    fn set_last_success(&self, start: Option<SystemTime>) {
        let since_epoch = start.and_then(|start| start.duration_since(UNIX_EPOCH).ok());
        self.locked_stats().last_success_s = since_epoch.map(|time| time.as_secs());
    }
}

impl Scheduler<'_> {
    fn run(mut self) {
        let mut next_round = Instant::now();
        let mut next_check = Instant::now();
        let mut was_leader = false;

        while let Some(state) = self.source.state() {
            let mut is_triggered = false;
            if Instant::now() >= next_check {
                is_triggered = self.trigger.has_fired(self.source, self.omitted_keys);
                next_check = Instant::now() + CHECK_PERIOD;
            }

            if is_triggered || Instant::now() >= next_round || state.is_leader && !was_leader {
                let result = self.round(&state, is_triggered);
                next_round = Instant::now() + self.pause_after(result, &state);
            }
            was_leader = state.is_leader;
            thread::sleep(POLL_PERIOD);
        }
    }

    /// Records the result of a round, and returns the time until the next one.
    fn pause_after(&mut self, result: Result<Duration, Error>, state: &SourceState) -> Duration {
        let error = result.as_ref().err().map(Error::to_string);
        let is_new_problem = std::mem::replace(&mut *self.schedule.locked_error(), error.clone()) != error;

        match result {
            Ok(pause) => {
                self.retry_pause = RETRY_PAUSE_MIN;
                pause.min(LIST_PERIOD_MAX)
            }
            Err(error @ Error::IncompleteStore(_)) => {
                if is_new_problem {
                    warn!("scheduled backups are paused: {error}");
                }
                self.trigger = Trigger::WholeStore;
                LIST_PERIOD_MAX
            }
            Err(error) => {
                let pause = self.retry_pause;
                self.retry_pause = (pause * 2).min(RETRY_PAUSE_MAX).min(self.schedule.interval);
                self.trigger = Trigger::Nothing;
                self.schedule.locked_stats().failures += u64::from(state.is_leader);

                let message = if state.is_leader { "a scheduled backup failed" } else { "cannot list the backups" };
                warn!("{message}: {error}. Retrying in {} s", pause.as_secs());
                pause
            }
        }
    }

    /// Lists the location, and creates a backup if one is due or `is_triggered`. Returns the time until the next round.
    fn round(&mut self, state: &SourceState, is_triggered: bool) -> Result<Duration, Error> {
        let schedule = self.schedule;
        // Opening the location again picks up a changed credentials file.
        let repository = schedule.open()?;
        repository.prepare()?;

        let backups = self.catalog.newest(&repository, &state.store, RECENT_BACKUPS_MAX)?;
        let newest = backups.first();
        schedule.set_last_success(newest.map(|backup| backup.start));
        if !state.is_leader {
            self.trigger = Trigger::Nothing;
            return Ok(schedule.interval / 2);
        }

        let time_until_due = newest.and_then(|backup| schedule.time_until_due(backup.start));
        if let Some(pause) = time_until_due {
            let recent = backups.iter().filter(|backup| schedule.time_until_due(backup.start).is_some());
            let awaits_data = newest.is_some_and(|backup| backup.keys == 0) && recent.count() < RECENT_BACKUPS_MAX;

            match (awaits_data, &self.trigger) {
                (false, _) => self.trigger = Trigger::Nothing,
                (true, Trigger::FirstData { .. }) => {}
                (true, _) => self.trigger = Trigger::FirstData { keys: 0, since: None },
            }
            if !(awaits_data && is_triggered) {
                return Ok(pause);
            }
        }

        self.trigger = Trigger::Nothing;
        let had_keys = self.source.keys()? > 0;
        let manifest = self.create(&repository)?;
        self.omitted_keys = u64::from(manifest.keys == 0 && had_keys && self.source.keys()? > 0);
        schedule.set_last_success(Some(manifest.id.time()));
        info!("created and verified backup {} with {} keys", manifest.id, manifest.keys);

        // An early backup must not displace the last backup from before an accidental flush any sooner.
        let is_early = time_until_due.is_some();
        let pruned = if is_early { Ok(()) } else { self.prune(&repository, &manifest) };

        // The backup has succeeded, so pruning is not repeated before the next one.
        match pruned {
            Ok(()) | Err(Error::IncompleteStore(_)) => {}
            Err(error) => {
                schedule.locked_stats().failures += 1;
                warn!("cannot delete old backups: {error}");
            }
        }

        // After an empty backup, the next round sets the trigger.
        let pause = if manifest.keys > 0 { schedule.time_until_due(manifest.id.time()) } else { None };
        Ok(pause.unwrap_or_default())
    }

    /// Writes and verifies a backup, and deletes it if either step fails.
    fn create(&self, repository: &Repository) -> Result<Manifest, Error> {
        // The export's revision lies between the two checks.
        self.source.require_whole()?;
        let (origin, chunks) = self.source.export().map_err(Error::Export)?;
        self.source.require_whole()?;

        let writer = repository.writer(origin);
        let id = writer.id().clone();
        let created = copy(chunks, writer).and_then(|manifest| {
            repository.verify(&manifest, |_| {}, None)?;
            Ok(manifest)
        });

        if created.is_err()
            && let Err(error) = repository.remove(&id)
        {
            warn!("cannot delete the failed backup {id}: {error}");
        }
        created
    }

    /// Deletes the old backups of the store that `verified` belongs to, and abandoned incomplete backups.
    fn prune(&self, repository: &Repository, verified: &Manifest) -> Result<(), Error> {
        let entries = repository.list()?;
        let now = SystemTime::now();
        let old = Retention { keep: self.schedule.keep, store: Some(&verified.origin.store) }.plan(&entries, now);
        let abandoned = Retention { keep: usize::MAX, store: None }.plan(&entries, now);

        // Another writer may have added a newer backup in the meantime.
        for manifest in old.verify.iter().filter(|manifest| manifest.id != verified.id) {
            repository.verify(manifest, |_| {}, None)?;
        }

        for id in old.delete.iter().chain(&abandoned.delete) {
            // A restore may have begun to read this backup.
            self.source.require_whole()?;
            repository.remove(id)?;
            info!("deleted backup {id}");
        }
        Ok(())
    }
}

fn copy(chunks: Chunks, mut writer: Writer) -> Result<Manifest, Error> {
    for chunk in chunks {
        writer.write(&chunk.map_err(Error::Export)?)?;
    }
    writer.finish()
}

/// Lets requests take precedence over this thread.
fn lower_priority() {
    if let Err(error) = kvd_platform::lower_thread_priority() {
        warn!("cannot lower the priority of backups: {error}");
    }
}
