//! The store of a server: opened from its data directory or empty, with a word on the progress for whoever waits. Knows where
//! data is kept and how its policy is spelt; what is in the files is the journal's.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use kvd_cluster::OnTokens;
use kvd_engine::{Buffers, Engine, Loading};
use kvd_journal::{Disk, Error, Options, Policy, RealDisk, Report};
use kvd_types::{Epoch, Now, Revision};
use tracing::{info, warn};

use super::clock::{APART_MS, Clock, STEP_MS, roughly};
use super::member::Member;
use super::member_store::{Beginning, refuse_wiped_member};
use super::partitions::{Node, PARTITIONS_DIR};
use super::shared::Shared;
use crate::config::{Config, Durability, Fsync};
use crate::damage::explain;

/// Bytes of a journal's segment where the disk has plenty: so many that a new one is rare.
const SEGMENT_BYTES: u64 = 64 << 20;

/// The same for the nodes' own group, which holds no keys.
const NODES_SEGMENT_BYTES: u64 = 1 << 20;

const NO_RANDOM: &str = "the system gives no random numbers";

/// How often the progress is told.
const PROGRESS_PERIOD: Duration = Duration::from_millis(200);

/// A store that is open, and what goes with it.
pub(super) struct Opened {
    pub(super) engine: Engine,
    pub(super) clock: Clock,
    /// None on a server by itself.
    pub(super) member: Option<Member>,
    /// Where the cluster has partitions. Then `engine` holds no keys.
    pub(super) node: Option<Arc<Node>>,
    /// When the data was last written, in ms since 1970 by the system clock of then; 0 for new data.
    pub(super) written_ms: u64,
    pub(super) loaded: Loaded,
    /// What was wrong with the data, and how it was mended.
    pub(super) mended: Vec<String>,
}

/// What was found on disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Loaded {
    pub(super) keys: u64,
    /// Of keys and values.
    pub(super) bytes: u64,
}

/// Opens the store; takes as long as there is data. `show` is given a line on the progress now and then.
///
/// # Errors
/// The directory can't be used; the error says why and what to do. The system gives no random numbers.
pub(super) fn open(config: &Config, shared: &Arc<Shared>, show: &(dyn Fn(&str) + Sync)) -> anyhow::Result<Opened> {
    // Before the data is loaded, which takes a while.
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
            mended: Vec::new(),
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
            // Else it has ended.
            if let Some(shared) = shared.upgrade() {
                shared.agree(tokens);
            }
        });
        let show = &|text: &str| progress.show(text.to_owned());
        let begun =
            Beginning { config, engine: engine_config.clone(), disk: Arc::clone(&disk), options, on_tokens, show };
        begun.member(clock.begin_ms(), joins, &|loading| progress.tell(loading))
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
        Engine::recover(engine_config, disk, options, clock.begin_ms(), threads, &|loading| progress.tell(loading))
    };
    let mut history_loaded = config.history.versions > 0;
    let recovered = loop {
        match recover(history_loaded) {
            Err(error @ Error::MemoryFull { .. }) if history_loaded => {
                warn!("{error}. Trying without older versions of keys: history begins with this start");
                history_loaded = false;
            }
            recovered => break recovered,
        }
    };
    if let Err(Error::Replicated { .. }) = recovered {
        return Ok(member(false)?.opened(clock, config));
    }
    // A service creates an unused store as soon as it is installed, which counts as an empty directory.
    let is_unused = recovered.as_ref().is_ok_and(|(engine, _)| engine.revision() == Revision(0));
    if is_unused {
        refuse_wiped_member(config)?;
    }
    if joins && !matches!(recovered, Err(Error::Damaged { .. } | Error::Missing { .. })) {
        let dir = config.data_dir.display();
        ensure!(is_unused, "{dir} has data of its own, which joining would replace: name an empty --data-dir");
        drop(recovered);
        remove_unused(&*disk).with_context(|| format!("can't empty {dir}"))?;
        return Ok(member(true)?.opened(clock, config));
    }
    ensure!(
        config.cluster.address.is_none() || recovered.is_err(),
        "{} is of no member of a cluster: `kvd cluster init` makes it the first one, and --join has an empty directory join \
         others. To start it by itself, leave out --cluster (cluster.address)",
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
    let mut mended = tell(&report, loaded, &engine, begun.elapsed());
    if report.has_history && config.history.versions == 0 {
        let left_out =
            "older versions of keys are left out, since history.versions is 0, and go with the next snapshots";
        warn!("{left_out}");
        mended.push(left_out.to_owned());
    }
    if let Some(pause) = engine.durability().and_then(|durability| durability.pause) {
        let waiting = format!("writes wait for room: {}", pause.reason());
        warn!("{waiting}");
        mended.push(waiting);
    }
    let mut opened = Opened { engine, clock, member: None, node: None, written_ms: report.now_ms, loaded, mended };
    if let Some(behind) = opened.clock_behind() {
        warn!("{behind}");
        opened.mended.push(behind);
    }
    Ok(opened)
}

/// What the store goes by, of a configuration.
///
/// # Errors
/// The system gives no random numbers.
pub(super) fn engine_config(config: &Config, buffers: &Buffers) -> anyhow::Result<kvd_engine::Config> {
    Ok(kvd_engine::Config {
        epoch: Epoch(getrandom::u32().context(NO_RANDOM)?),
        hash_key: [random()?, random()?],
        // These are never lower than REST's limits, which `execute` checks first.
        limits: config.resp_limits.clone(),
        update_keys_max: config.limits.batch_items_max,
        history: config.history.versions,
        history_deleted_max: config.history.deleted_keys,
        memory_bytes_max: config.memory.bytes_max(),
        memory_policy: config.memory.policy.into(),
        buffers: buffers.clone(),
        watch_bytes: config.watch_bytes,
        transactions_max: config.limits.transactions_max,
        default_ttl_ms: config.default_ttl_ms,
        ..kvd_engine::Config::default()
    })
}

/// What its journal goes by.
///
/// # Errors
/// As above.
pub(super) fn options(engine: &kvd_engine::Config, durability: Durability) -> anyhow::Result<Options> {
    Ok(Options { epoch: engine.epoch, entropy: random()?, segment_bytes: SEGMENT_BYTES, policy: policy(&durability) })
}

fn random() -> anyhow::Result<u64> {
    getrandom::u64().context(NO_RANDOM)
}

fn has_journal(disk: &dyn Disk) -> anyhow::Result<bool> {
    let names = disk.list().with_context(|| format!("can't read {}", disk.location()))?;
    Ok(names.iter().any(|name| name.ends_with(".journal")))
}

/// Removes a store in which nothing was ever written: a service begins one as soon as it is installed.
fn remove_unused(disk: &dyn Disk) -> io::Result<()> {
    let is_data = |name: &String| name.ends_with(".journal") || name.ends_with(".snapshot");
    disk.list()?.iter().filter(|name| is_data(name)).try_for_each(|name| disk.remove(name))
}

impl Opened {
    /// Tells the store what time it is.
    pub(super) fn tick(&self) {
        self.clock.tick(&self.engine);
    }

    /// The store's time, for an answer that tells of it.
    pub(super) fn now(&self) -> Now {
        let now = self.engine.now();
        // It moves in steps, and where nothing expires they are long. Not for less than a step: the answer to a request that
        // gives a time to live tells all of it.
        let elapsed_ms =
            if self.engine.has_expiries() && !self.clock.is_shared() { self.clock.elapsed_ms() } else { 0 };
        if elapsed_ms > now.elapsed_ms + STEP_MS { Now { elapsed_ms, ..now } } else { now }
    }

    /// What is wrong where the system clock stands before times that the data has; none where it is right, or wrong unseen.
    pub(super) fn clock_behind(&self) -> Option<String> {
        let behind_ms = self.written_ms.saturating_sub(self.now().wall_ms());
        (behind_ms >= APART_MS).then(|| {
            let behind = roughly(behind_ms);
            format!(
                "the system clock stands {behind} before the time when the data was last written: either was wrong. Keys go when \
                 the system clock says so, so check it"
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

/// What a start found, for the log. Returns what whoever starts the server should know of it.
fn tell(report: &Report, loaded: Loaded, engine: &Engine, took: Duration) -> Vec<String> {
    let took_ms = took.as_millis() as u64;
    let (keys, bytes, revision) = (loaded.keys, loaded.bytes, engine.revision().0);
    let (snapshot, batches) = (report.snapshot.map(|revision| revision.0), report.batches);
    info!(keys, bytes, revision, snapshot, batches, took_ms, "the data is loaded");
    let mut mended = Vec::new();
    for (file, what) in &report.snapshots_damaged {
        mended.push(format!("{file} is damaged, and nothing is lost"));
        warn!("{file} is damaged ({what}); nothing is lost, an older snapshot and the journal since have it all");
    }
    if let Some(cut) = &report.cut {
        let (file, offset, bytes) = (&cut.file, cut.offset, cut.bytes);
        mended.push(format!("the journal's last {bytes} bytes were not whole and are cut"));
        warn!(
            file,
            offset,
            bytes,
            "the journal's end is cut: it was not on disk when kvd ended (see storage.fsync), or was damaged since"
        );
    } else if !report.clean {
        info!("kvd did not end in order the last time; nothing of the journal had to be cut");
    }
    mended
}

/// Tells how far a start has come: probes by the server's state, people by the process that started it.
struct Progress<'s> {
    shared: &'s Shared,
    /// When it was told last; threads that find it taken have nothing to tell.
    told: Mutex<Option<Instant>>,
    show: &'s (dyn Fn(&str) + Sync),
}

impl<'s> Progress<'s> {
    fn new(shared: &'s Shared, show: &'s (dyn Fn(&str) + Sync)) -> Progress<'s> {
        Progress { shared, told: Mutex::new(None), show }
    }

    fn tell(&self, loading: Loading) {
        let Ok(mut told) = self.told.try_lock() else { return };
        if told.is_some_and(|told| told.elapsed() < PROGRESS_PERIOD) {
            return;
        }
        *told = Some(Instant::now());
        self.show(text(&loading));
    }

    fn show(&self, text: String) {
        (self.show)(&text);
        self.shared.inside.set_progress(text);
    }
}

/// One line, without an end.
fn text(loading: &Loading) -> String {
    let percent = |part: u64, all: u64| (u128::from(part) * 100).checked_div(u128::from(all)).unwrap_or(0);
    let Loading { entries, entries_total, batches, journal } = *loading;
    if batches == 0 {
        return format!("loading: {entries} keys of the snapshot ({}%)", percent(entries, entries_total));
    }
    let first = if entries > 0 { format!("{entries} keys, then ") } else { String::new() };
    format!("loading: {first}{batches} commits of the journal ({}%)", percent(journal.bytes, journal.bytes_total))
}
