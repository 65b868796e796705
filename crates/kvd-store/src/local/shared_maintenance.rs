//! One thread that maintains all replicas of a node, in place of a background thread and a snapshot thread for each. A snapshot
//! runs on a temporary thread.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvd_config::Durability;
use kvd_types::Revision;
use tracing::{Span, error, info, warn};

use super::background::{Maintenance, PERIOD};
use super::helper::{Helper, Stop};
use super::snapshots::{OnSnapshot, Snapshotter};
use super::storage::Storage;
use crate::util::locked;

/// A replica that has not been used for this long is idle, and gets a pass at this interval.
const IDLE_PERIOD: Duration = Duration::from_secs(5);

/// The interval between checks whether a replica is in use, while all replicas are idle.
const CHECK_PERIOD: Duration = Duration::from_millis(500);

/// A replica stops being idle this many ms before a key expires. The margin covers the lag of a quiescent partition's clock.
const EXPIRY_AHEAD_MS: u64 = 1_000;

/// The handle of the thread.
pub(crate) struct SharedMaintenance {
    stores: Stores,
    thread: Mutex<Option<Helper>>,
}

/// The stores. Each has its own lock, which a pass holds, and is `None` after its removal.
type Stores = Arc<Mutex<Vec<Arc<Mutex<Option<Maintained>>>>>>;

/// The registration of one store.
pub(crate) struct Registered(Arc<Mutex<Option<Maintained>>>);

struct Maintained {
    storage: Arc<Storage>,
    maintenance: Maintenance,
    /// Locked by the snapshot thread while that runs.
    snapshotter: Arc<Mutex<Snapshotter>>,
    snapshot: Option<Helper>,
    /// The revision at the last pass, and when the store was last found in use.
    revision: Revision,
    used: Instant,
    passed: Instant,
    has_more: bool,
    span: Span,
}

impl SharedMaintenance {
    /// Starts the thread. `node` is the store of the node group.
    pub(crate) fn start(node: &Arc<Storage>) -> anyhow::Result<SharedMaintenance> {
        let stores = Stores::default();
        let shared = Arc::clone(&stores);
        let thread = Helper::start("replicas", node, move |_, stop| run(&shared, stop))?;
        Ok(SharedMaintenance { stores, thread: Mutex::new(Some(thread)) })
    }

    pub(crate) fn add(&self, storage: &Arc<Storage>, durability: Durability, on_snapshot: OnSnapshot) -> Registered {
        let maintained = Arc::new(Mutex::new(Some(Maintained {
            storage: Arc::clone(storage),
            maintenance: Maintenance::new(storage),
            snapshotter: Arc::new(Mutex::new(Snapshotter::new(storage, durability, Some(on_snapshot)))),
            snapshot: None,
            revision: Revision(0),
            used: Instant::now(),
            passed: Instant::now(),
            has_more: false,
            span: Span::current(),
        })));

        let mut stores = locked(&self.stores);
        stores.retain(|store| Arc::strong_count(store) > 1);
        stores.push(Arc::clone(&maintained));
        Registered(maintained)
    }

    pub(crate) fn stop(&self) -> anyhow::Result<()> {
        locked(&self.thread).take().map_or(Ok(()), |thread| thread.stop(|| {}))
    }
}

fn run(stores: &Stores, stop: &Stop) -> anyhow::Result<()> {
    loop {
        let stores = locked(stores).clone();
        let now = Instant::now();
        let waits = stores.iter().filter_map(|store| Some(locked(store).as_mut()?.maintain(now)));
        if stop.wait(waits.min().unwrap_or(CHECK_PERIOD)) {
            return Ok(());
        }
    }
}

impl Maintained {
    /// Runs a pass if one is due, and returns the time until the next call.
    fn maintain(&mut self, now: Instant) -> Duration {
        let Storage { engine, transactions, snapshots, .. } = &*self.storage;
        if std::mem::replace(&mut self.revision, engine.revision()) != self.revision
            || self.has_more
            || engine.is_pool_nearly_full()
            || transactions.open() > 0
            || snapshots.is_requested()
            || self.maintenance.has_index_work()
        {
            self.used = now;
        }

        let sweeps = engine.has_expiries() && !engine.is_follower();
        let is_unused = now - self.used >= IDLE_PERIOD;
        let is_idle = is_unused && !(sweeps && self.maintenance.may_expire_within(EXPIRY_AHEAD_MS));
        let period = if is_idle { IDLE_PERIOD } else { PERIOD };
        if self.has_more || now - self.passed >= period {
            let _span = self.span.clone().entered();
            self.has_more = self.maintenance.pass();
            self.passed = now;
            self.start_snapshot_if_due();
        }

        // The next write may have a short TTL, so a store that sweeps must notice it soon.
        match (self.has_more, is_idle && !sweeps) {
            (true, _) => Duration::ZERO,
            (false, false) => PERIOD,
            (false, true) => CHECK_PERIOD,
        }
    }

    fn start_snapshot_if_due(&mut self) {
        if self.snapshot.as_ref().is_some_and(|thread| !thread.has_ended()) {
            return;
        }
        if let Some(Err(error)) = self.snapshot.take().map(|thread| thread.stop(|| {})) {
            error!("{error:#}");
        }

        if !locked(&self.snapshotter).is_due(&self.storage) && !self.storage.snapshots.is_requested() {
            return;
        }
        let snapshotter = Arc::clone(&self.snapshotter);
        let started = Helper::start("snapshots", &self.storage, move |storage, stop| {
            locked(&snapshotter).take(storage, storage.snapshots.wait(Duration::ZERO), Some(stop));
            Ok(())
        });
        self.snapshot = started.inspect_err(|error| warn!("cannot take a snapshot yet: {error:#}")).ok();
    }
}

impl Registered {
    /// Closes the store, calls `stop_replication`, and ends the maintenance. Fails if data files are missing and a final
    /// snapshot could not replace them. Does nothing if it has been called before.
    pub(crate) fn close(&self, stop_replication: impl FnOnce()) -> anyhow::Result<()> {
        let Some(storage) = locked(&self.0).as_ref().map(|store| Arc::clone(&store.storage)) else { return Ok(()) };
        storage.engine.close();
        // Stop replication first, because a pass may be waiting for the log.
        stop_replication();
        let Some(Maintained { snapshotter, snapshot, .. }) = locked(&self.0).take() else { return Ok(()) };
        let stopped = snapshot.map_or(Ok(()), |thread| thread.stop(|| {}));
        let finished = locked(&snapshotter).finish(&storage, None);
        let stats = storage.engine.stats();
        info!(keys = stats.totals.keys, revision = stats.revision.0, "stopped");
        finished.and(stopped)
    }
}
