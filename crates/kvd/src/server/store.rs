//! Opens the server's store, either in memory or by recovering it from the data directory, and reports the loading
//! progress.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvd_cluster::OnTokens;
use kvd_engine::{Buffers, Engine, Loading};
use kvd_journal::{Disk, Error, Options, Policy, RealDisk, Report};
use kvd_types::{Epoch, Now, Revision};
use tracing::{info, warn};

use super::clock::{Clock, SKEW_WARNING_MS, STEP_MS, roughly};
use super::member::Member;
use super::member_store::{MemberOpener, refuse_wiped_member};
use super::partitions::{Node, PARTITIONS_DIR};
use super::state::ServerState;
use crate::damage::explain;
use kvd_config::{Config, Durability, Fsync};

/// The size of a journal segment when disk space is plentiful. It is large so that new segments are rarely needed.
const SEGMENT_BYTES: u64 = 64 << 20;

/// The segment size for the node group, which has no keys.
const NODES_SEGMENT_BYTES: u64 = 1 << 20;

const NO_RANDOM: &str = "cannot get random numbers from the operating system";

/// The minimum interval between progress reports.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// An opened store, with its clock and its cluster role.
pub(super) struct Opened {
    pub(super) engine: Engine,
    pub(super) clock: Clock,
    /// This server's cluster member, or `None` on a standalone server.
    pub(super) member: Option<Member>,
    /// Set if the store is partitioned. In that case `engine` has no keys.
    pub(super) node: Option<Arc<Node>>,
    /// The system time of the last write before this start, in milliseconds since 1970. It is 0 for a new store.
    pub(super) written_ms: u64,
    pub(super) loaded: Loaded,
    /// Warnings from loading, such as damage that recovery repaired.
    pub(super) warnings: Vec<String>,
}

/// The amount of data loaded from disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Loaded {
    pub(super) keys: u64,
    /// The total size of keys and values.
    pub(super) bytes: u64,
}

/// Opens the store, which takes time proportional to its size. `show` periodically receives a progress message.
pub(super) fn open(config: &Config, shared: &Arc<ServerState>, show: &(dyn Fn(&str) + Sync)) -> anyhow::Result<Opened> {
    // Start the clock before the data is loaded, which can take a while.
    let clock = Clock::start();
    let engine_config = engine_config(config, &shared.buffers)?;
    let Some(durability) = config.durability else {
        let engine = Engine::open(engine_config);
        return Ok(Opened {
            engine,
            clock,
            member: None,
            node: None,
            written_ms: 0,
            loaded: Loaded::default(),
            warnings: Vec::new(),
        });
    };
    let mut options = options(&engine_config, durability)?;
    if config.data_dir.join(PARTITIONS_DIR).exists() {
        options.segment_bytes = NODES_SEGMENT_BYTES;
    }
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let (progress, begun) = (Progress::new(shared, show), Instant::now());
    let joins = !config.cluster.join.is_empty();
    let member = |joins| {
        let shared = Arc::downgrade(shared);
        let on_tokens: OnTokens = Box::new(move |tokens| {
            // Upgrading the weak reference fails only after the server has stopped.
            if let Some(shared) = shared.upgrade() {
                shared.apply_replicated(tokens);
            }
        });
        let show = &|text: &str| progress.show(text.to_owned());
        let begun =
            MemberOpener { config, engine: engine_config.clone(), disk: Arc::clone(&disk), options, on_tokens, show };
        begun.member(clock.start_ms(), joins, &|loading| progress.report(loading))
    };
    if !has_journal(&*disk)? {
        if joins {
            return Ok(member(true)?.opened(clock, config));
        }
        refuse_wiped_member(config)?;
    }
    let recover = |history_loaded| {
        let engine_config = kvd_engine::Config { history_loaded, ..engine_config.clone() };
        let (disk, threads) = (Arc::clone(&disk), config.workers);
        Engine::recover(engine_config, disk, options, clock.start_ms(), threads, &|loading| progress.report(loading))
    };
    let mut history_loaded = config.history.versions > 0;
    let recovered = loop {
        match recover(history_loaded) {
            Err(error @ Error::MemoryFull { .. }) if history_loaded => {
                warn!("{error}. Retrying without older versions of keys, so the history starts empty");
                history_loaded = false;
            }
            recovered => break recovered,
        }
    };
    if let Err(Error::Replicated { .. }) = recovered {
        return Ok(member(false)?.opened(clock, config));
    }
    // Treat a store that was never written to like an empty directory, because a system service creates such a store as
    // soon as it is installed.
    let is_unused = recovered.as_ref().is_ok_and(|(engine, _)| engine.revision() == Revision(0));
    if is_unused {
        refuse_wiped_member(config)?;
    }
    if joins && !matches!(recovered, Err(Error::Damaged { .. } | Error::Missing { .. })) {
        let dir = config.data_dir.display();
        ensure!(is_unused, "{dir} contains data that joining would replace: use an empty --data-dir");
        drop(recovered);
        remove_unused(&*disk).with_context(|| format!("cannot empty {dir}"))?;
        return Ok(member(true)?.opened(clock, config));
    }
    ensure!(
        config.cluster.address.is_none() || recovered.is_err(),
        "{} does not belong to a cluster member: run `kvd cluster init` to create a cluster from it, or use --join \
         with an empty directory. To run a standalone server, omit --cluster (cluster.address)",
        config.data_dir.display()
    );
    let dir = config.data_dir.display();
    let what = match &recovered {
        Err(Error::MemoryFull { .. }) => format!("--max-memory (memory.max) is too small for the data in {dir}"),
        _ => format!("the data in {dir}"),
    };
    let (engine, report) = recovered.map_err(|error| explain(error, &config.data_dir)).context(what)?;
    let totals = engine.stats().totals;
    let loaded = Loaded { keys: totals.keys, bytes: totals.key_bytes + totals.value_bytes };
    let mut warnings = tell(&report, loaded, &engine, begun.elapsed());
    if report.has_history && config.history.versions == 0 {
        let left_out = "older versions of keys were not loaded because history.versions is 0, and the next snapshots will \
             delete them";
        warn!("{left_out}");
        warnings.push(left_out.to_owned());
    }
    if let Some(pause) = engine.durability().and_then(|durability| durability.pause) {
        let waiting = format!("writes are waiting for free space: {}", pause.reason());
        warn!("{waiting}");
        warnings.push(waiting);
    }
    let mut opened = Opened { engine, clock, member: None, node: None, written_ms: report.now_ms, loaded, warnings };
    if let Some(behind) = opened.clock_behind() {
        warn!("{behind}");
        opened.warnings.push(behind);
    }
    Ok(opened)
}

/// Derives the engine's configuration from the server's.
pub(super) fn engine_config(config: &Config, buffers: &Buffers) -> anyhow::Result<kvd_engine::Config> {
    Ok(kvd_engine::Config {
        epoch: Epoch(getrandom::u32().context(NO_RANDOM)?),
        hash_key: [random()?, random()?],
        // The engine enforces the RESP limits, which are never lower than the REST limits. `execute` checks the REST
        // limits first.
        limits: config.resp_limits.clone(),
        update_keys_max: config.limits.batch_items_max,
        history: config.history.versions,
        history_deleted_max: config.history.deleted_keys,
        memory_bytes_max: config.memory.bytes_max(),
        memory_policy: super::memory_settings::engine_policy(config.memory.policy),
        buffers: buffers.clone(),
        watch_bytes: config.watch_bytes,
        transactions_max: config.limits.transactions_max,
        default_ttl_ms: config.default_ttl_ms,
        ..kvd_engine::Config::default()
    })
}

/// Derives the journal's options from the server's configuration.
pub(super) fn options(engine: &kvd_engine::Config, durability: Durability) -> anyhow::Result<Options> {
    Ok(Options { epoch: engine.epoch, entropy: random()?, segment_bytes: SEGMENT_BYTES, policy: policy(&durability) })
}

fn random() -> anyhow::Result<u64> {
    getrandom::u64().context(NO_RANDOM)
}

fn has_journal(disk: &dyn Disk) -> anyhow::Result<bool> {
    let names = disk.list().with_context(|| format!("cannot read {}", disk.location()))?;
    Ok(names.iter().any(|name| name.ends_with(".journal")))
}

/// Removes a store that was never written to. A system service creates such a store as soon as it is installed.
fn remove_unused(disk: &dyn Disk) -> io::Result<()> {
    let is_data = |name: &String| name.ends_with(".journal") || name.ends_with(".snapshot");
    disk.list()?.iter().filter(|name| is_data(name)).try_for_each(|name| disk.remove(name))
}

impl Opened {
    /// Updates the store's time.
    pub(super) fn tick(&self) {
        self.clock.tick(&self.engine);
    }

    /// Returns the store's current time, for responses that include expiry times.
    pub(super) fn now(&self) -> Now {
        let now = self.engine.now();
        // The store's time advances in steps and can be stale, so correct it. Ignore a lag of up to one step, so that
        // the response to a write shows the full TTL that it set.
        let elapsed_ms =
            if self.engine.has_expiries() && !self.clock.is_shared() { self.clock.elapsed_ms() } else { 0 };
        if elapsed_ms > now.elapsed_ms + STEP_MS { Now { elapsed_ms, ..now } } else { now }
    }

    /// Returns a warning if the system clock is well behind the time of the last stored write.
    pub(super) fn clock_behind(&self) -> Option<String> {
        let behind_ms = self.written_ms.saturating_sub(self.now().wall_ms());
        (behind_ms >= SKEW_WARNING_MS).then(|| {
            let behind = roughly(behind_ms);
            format!(
                "the system clock is {behind} behind the time of the last write, so it is wrong now or was wrong \
                 then. Check it, because keys expire by the system clock"
            )
        })
    }
}

fn policy(durability: &Durability) -> Policy {
    match durability.fsync {
        Fsync::Always => Policy::Always,
        Fsync::Interval => Policy::Interval(u64::try_from(durability.interval.as_millis()).unwrap_or(u64::MAX)),
        Fsync::Off => Policy::Off,
    }
}

/// Logs the result of recovery, and returns the warnings for the user who starts the server.
fn tell(report: &Report, loaded: Loaded, engine: &Engine, took: Duration) -> Vec<String> {
    let took_ms = took.as_millis() as u64;
    let (keys, bytes, revision) = (loaded.keys, loaded.bytes, engine.revision().0);
    let (snapshot, batches) = (report.snapshot.map(|revision| revision.0), report.batches);
    info!(keys, bytes, revision, snapshot, batches, took_ms, "loaded the data");
    let mut warnings = Vec::new();
    for (file, what) in &report.snapshots_damaged {
        warnings.push(format!("{file} is damaged, but no data is lost"));
        warn!(
            "{file} is damaged ({what}); no data is lost, because it was recovered from an older snapshot and the \
             journal"
        );
    }
    if let Some(cut) = &report.cut {
        let (file, offset, bytes) = (&cut.file, cut.offset, cut.bytes);
        warnings.push(format!("the last {bytes} bytes of the journal were incomplete and were truncated"));
        warn!(
            file,
            offset,
            bytes,
            "truncated the end of the journal: it had not reached the disk when kvd stopped (see storage.fsync), or \
             was damaged later"
        );
    } else if !report.clean {
        info!("kvd was not shut down cleanly, but the journal is intact");
    }
    warnings
}

/// Reports loading progress to readiness probes and to the process that started the server.
struct Progress<'s> {
    shared: &'s ServerState,
    /// The time of the last report. A thread that finds it locked skips its report.
    reported_at: Mutex<Option<Instant>>,
    show: &'s (dyn Fn(&str) + Sync),
}

impl<'s> Progress<'s> {
    fn new(shared: &'s ServerState, show: &'s (dyn Fn(&str) + Sync)) -> Progress<'s> {
        Progress { shared, reported_at: Mutex::new(None), show }
    }

    fn report(&self, loading: Loading) {
        let Ok(mut told) = self.reported_at.try_lock() else { return };
        if told.is_some_and(|told| told.elapsed() < PROGRESS_PERIOD) {
            return;
        }
        *told = Some(Instant::now());
        self.show(text(&loading));
    }

    fn show(&self, text: String) {
        (self.show)(&text);
        self.shared.resources.set_progress(text);
    }
}

/// Formats the progress as one line, without a newline.
fn text(loading: &Loading) -> String {
    let percent = |part: u64, all: u64| (u128::from(part) * 100).checked_div(u128::from(all)).unwrap_or(0);
    let Loading { entries, entries_total, batches, journal } = *loading;
    if batches == 0 {
        return format!("loading: {entries} keys of the snapshot ({}%)", percent(entries, entries_total));
    }
    let first = if entries > 0 { format!("{entries} keys, then ") } else { String::new() };
    format!("loading: {first}{batches} commits of the journal ({}%)", percent(journal.bytes, journal.bytes_total))
}
