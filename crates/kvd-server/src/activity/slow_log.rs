//! The slow log. An entry holds an operation's name and the start of its first keys. It never holds another argument, so it
//! cannot reveal a value, a script or a secret.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvd_config::SlowLog as Settings;
use kvd_rest::activity::{SlowAnswer, SlowEntry};
use kvd_store::timing::micros;
use kvd_store::{Access, Principal, locked};
use kvd_types::Database;

use super::label::RequestLabel;
use super::logged_key::LoggedKey;
use super::wall_ms;

/// The number of keys that an entry keeps.
const KEYS_MAX: usize = 8;

/// The number of seconds that the history of spikes keeps, as in Redis.
const SPIKES_MAX: usize = 160;

/// The value of `threshold_us` while the log is off.
const OFF: u64 = u64::MAX;

pub(crate) struct SlowLog {
    threshold_us: Threshold,
    log: Mutex<Log>,
}

/// Every timed request reads the threshold, so it does not share a cache line with the log.
#[repr(align(128))]
struct Threshold(AtomicU64);

struct Log {
    settings: Settings,
    /// The entries, newest first.
    entries: VecDeque<Entry>,
    next_id: u64,
    spikes: Spikes,
}

struct Entry {
    id: u64,
    time_ms: u64,
    duration_us: u64,
    operation: RequestLabel,
    keys: SlowKeys,
    client: Option<SocketAddr>,
}

/// The first keys of a slow request, and the number of all its keys.
#[derive(Default)]
pub(super) struct SlowKeys {
    first: Vec<LoggedKey>,
    count: usize,
}

/// The slowest logged request of each second that had one. The LATENCY command reports these.
#[derive(Clone, Default)]
pub(crate) struct Spikes {
    /// Pairs of a Unix time in seconds and a duration in milliseconds, oldest first.
    pub(crate) history: VecDeque<(u64, u64)>,
    pub(crate) longest_ms: u64,
}

impl SlowKeys {
    pub(super) fn add(&mut self, database: Database, key: &[u8]) {
        self.count += 1;
        if self.first.len() < KEYS_MAX {
            self.first.push(LoggedKey::new(database, key));
        }
    }
}

impl Spikes {
    fn add(&mut self, time_s: u64, duration_ms: u64) {
        self.longest_ms = self.longest_ms.max(duration_ms);
        match self.history.back_mut() {
            Some((latest_s, latest_ms)) if *latest_s == time_s => *latest_ms = duration_ms.max(*latest_ms),
            _ => self.history.push_back((time_s, duration_ms)),
        }
        if self.history.len() > SPIKES_MAX {
            self.history.pop_front();
        }
    }
}

fn threshold_us(threshold: Option<Duration>) -> u64 {
    threshold.map_or(OFF, micros)
}

impl SlowLog {
    pub(super) fn new(settings: Settings) -> SlowLog {
        SlowLog {
            threshold_us: Threshold(threshold_us(settings.threshold).into()),
            log: Mutex::new(Log { settings, entries: VecDeque::new(), next_id: 0, spikes: Spikes::default() }),
        }
    }

    #[inline]
    pub(super) fn is_slow(&self, duration_us: u64) -> bool {
        duration_us >= self.threshold_us.0.load(Ordering::Relaxed) // Relaxed: the threshold guards no other data
    }

    pub(crate) fn settings(&self) -> Settings {
        locked(&self.log).settings
    }

    pub(crate) fn set_settings(&self, new: Settings) {
        let Log { settings, entries, .. } = &mut *locked(&self.log);
        *settings = new;
        entries.truncate(settings.entries_max);
        // Relaxed: the lock orders the writes to the threshold
        self.threshold_us.0.store(threshold_us(settings.threshold), Ordering::Relaxed);
    }

    pub(super) fn add(&self, operation: RequestLabel, duration_us: u64, keys: SlowKeys, client: Option<SocketAddr>) {
        let Log { settings, entries, next_id, spikes } = &mut *locked(&self.log);
        let time_ms = wall_ms();
        spikes.add(time_ms / 1_000, duration_us / 1_000);
        entries.push_front(Entry { id: *next_id, time_ms, duration_us, operation, keys, client });
        entries.truncate(settings.entries_max);
        *next_id += 1;
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.log).entries.len()
    }

    pub(crate) fn clear(&self) {
        locked(&self.log).entries.clear();
    }

    pub(crate) fn spikes(&self) -> Spikes {
        locked(&self.log).spikes.clone()
    }

    /// Forgets the spikes, and returns whether there were any.
    pub(crate) fn clear_spikes(&self) -> bool {
        !std::mem::take(&mut locked(&self.log).spikes).history.is_empty()
    }

    /// Returns the `limit` newest entries, with the keys that the client may read. As with CLIENT LIST, only an admin sees the
    /// addresses of clients.
    pub(crate) fn report(&self, principal: &Principal, limit: usize) -> SlowAnswer {
        let is_admin = principal.check_permission(&Access::Settings).is_ok();
        let report = |Entry { id, time_ms, duration_us, operation, keys, client }: &Entry| {
            let mut entry = SlowEntry::default();
            entry.id = *id;
            entry.time_ms = *time_ms;
            entry.duration_us = *duration_us;
            entry.protocol = operation.protocol().name().to_owned();
            entry.operation = operation.name().to_owned();
            entry.db = keys.first.first().map_or(0, |key| key.database.number());
            entry.keys = keys.first.iter().filter_map(|key| key.report_to(principal)).collect();
            entry.keys_omitted = (keys.count - entry.keys.len()) as u64;
            if is_admin {
                entry.client = client.map_or("unix:0".to_owned(), |address| address.to_string());
            }
            entry
        };

        let log = locked(&self.log);
        let mut answer = SlowAnswer::default();
        answer.threshold_us = log.settings.threshold.map(micros);
        answer.entries = log.entries.iter().take(limit).map(report).collect();
        answer
    }
}
