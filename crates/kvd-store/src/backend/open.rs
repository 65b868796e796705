//! Opens the store: in memory, from its data directory, or by copying it from a cluster. The data decides the mode.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};
use kvd_cluster::{NodeState, OnEntries};
use kvd_config::{AvailableMemory, Config, Fsync, MemoryPolicy};
use kvd_engine::{Buffers, Engine};
use kvd_journal::{Disk, Error};
use kvd_types::{Partitions, Revision};
use tokio::runtime::Runtime;
use tracing::{info, warn};

use super::Backend;
use crate::damage::explain_damage;
use crate::data_dir::{PARTITIONS_DIR, TIMELINES_FILE, has_file, has_libraries};
use crate::libraries::Libraries;
use crate::local::access_file::AccessFile;
use crate::local::clock::Clock;
use crate::local::recovery::{Progress, is_oversized_cache, log_recovery, recover_engine};
use crate::local::settings::{engine_config, member_engine_config, options};
use crate::local::storage::Storage;
use crate::local::timeline_file;
use crate::overrides::remove_overrides;
use crate::partitioned::directory::init_first_node;
use crate::partitioned::node::Node;
use crate::replicated::bootstrap::{MemberOpener, NODES_SEGMENT_BYTES, init_cluster, refuse_wiped_member};
use crate::replicated::formation::{as_node, finish_forming, form, is_forming, locate};
use crate::replicated::member::Member;
use crate::replicated::rejoin::{is_rejoining, stays_removed};
use crate::timing::open_timed_disk;
use crate::util::wall_ms;

/// The inputs that the server provides to open its store.
pub struct OpenHooks<'a> {
    /// The memory of the server's buffers, which counts towards the store's limit.
    pub buffers: &'a Buffers,
    /// Receives a progress message periodically.
    pub show: &'a (dyn Fn(&str) + Sync),
    /// Receives the cluster's replicated entries whenever they change.
    pub on_entries: OnEntries,
    /// Waits on the given runtime until the network is ready for joining a cluster.
    pub wait_for_network: &'a dyn Fn(&Runtime) -> anyhow::Result<()>,
}

impl Backend {
    /// Opens the store, which takes time proportional to its size.
    pub fn open(config: &Config, hooks: OpenHooks<'_>) -> anyhow::Result<Backend> {
        if config.cluster.nodes.is_empty() {
            return Backend::open_directory(config, hooks);
        }

        if stays_removed(config)? {
            let state = "this node was removed from its cluster. Stop it, or restart it to join again";
            warn!("{state}");
            (hooks.show)(state);
            loop {
                std::thread::park();
            }
        }

        if is_member_directory(config)? {
            Backend::open_directory(config, hooks)
        } else if is_rejoining(&config.data_dir) {
            // This node knows that its cluster exists, so it must not help to create another one.
            Backend::open_directory(&as_node(config, &locate(config, NodeState::Formed, hooks.show)?), hooks)
        } else {
            let create = |address: &str| match Partitions::new(config.cluster.partitions) {
                Some(partitions) => init_first_node(config, address, partitions),
                None => init_cluster(config, address),
            };
            Backend::open_directory(&form(config, hooks.show, create)?, hooks)
        }
    }

    fn open_directory(config: &Config, hooks: OpenHooks<'_>) -> anyhow::Result<Backend> {
        let OpenHooks { buffers, show, on_entries, wait_for_network } = hooks;

        // Start the clock before the data is loaded, which can take a while.
        let clock = Clock::start();
        let started = Instant::now();
        let progress = Progress::new(show);
        let engine = engine_config(config, buffers)?;
        let dir = config.data_dir.display();

        let Some(durability) = config.durability else {
            return Ok(Backend::standalone(
                config,
                Storage::new(config, Engine::open(engine), clock, buffers.clone()),
                Vec::new(),
            ));
        };

        let mut options = options(&engine, durability)?;
        if config.data_dir.join(PARTITIONS_DIR).exists() {
            options.segment_bytes = NODES_SEGMENT_BYTES;
        }
        let disk = open_timed_disk(&config.data_dir)?;
        let joins = !config.cluster.join.is_empty();

        let open_member = |joins, clock: Clock| {
            // The server may have run standalone before it joined.
            remove_overrides(&config.data_dir)?;
            let libraries = Arc::<Libraries>::default();
            let replicated = Arc::clone(&libraries);
            let on_entries: OnEntries = Box::new(move |entries| {
                replicated.adopt(entries);
                on_entries(entries);
            });

            let opener = MemberOpener {
                config,
                engine: member_engine_config(config, buffers)?,
                disk: Arc::clone(&disk),
                options,
                on_entries,
                show,
                wait_for_network,
            };
            let member = opener.open(clock.start_ms, joins, &|loading| progress.report(loading))?;
            let storage = Storage::new(config, member.cluster().engine().clone(), clock.shared(), buffers.clone());
            let config = config_of(&member, config, show).inspect_err(|_| member.shutdown())?;
            Backend::of_member(config, Arc::new(Storage { libraries, ..storage }), member)
        };

        if !has_file(&*disk, ".journal")? {
            if joins {
                return open_member(true, clock);
            }
            refuse_wiped_member(config)?;
        }

        let recovered = recover_engine(config, &engine, &disk, options, clock.start_ms, &progress);
        if let Err(Error::Replicated { .. }) = recovered {
            return open_member(false, clock);
        }

        // Treat a store that was never written to like an empty directory, because a system service creates such a store as
        // soon as it is installed.
        let is_unused = recovered.as_ref().is_ok_and(|(engine, _)| engine.revision() == Revision(0));
        if recovered.is_ok() || joins && !matches!(recovered, Err(Error::Damaged { .. } | Error::Missing { .. })) {
            check_standalone_data(config, is_unused)?;
        }
        if joins && is_unused {
            drop(recovered);
            remove_unused(&*disk).with_context(|| format!("cannot empty {dir}"))?;
            return open_member(true, clock);
        }

        let context = match &recovered {
            Err(Error::MemoryFull { .. }) if config.memory.policy != MemoryPolicy::Reject => {
                format!(
                    "the data in {dir} must be loaded before keys can be evicted, but {}",
                    AvailableMemory::detect()
                )
            }
            Err(Error::MemoryFull { .. }) => format!("--max-memory (memory.max) is too small for the data in {dir}"),
            _ => format!("the data in {dir}"),
        };
        let (engine, report) = recovered.map_err(|error| explain_damage(error, &config.data_dir)).context(context)?;
        if is_forming(config) {
            // From now on, the directory has a standalone server's data, which a later formation must not remove.
            finish_forming(config)?;
        }

        let access_file = AccessFile::load(&config.data_dir, &engine)?;
        let loaded_timelines = timeline_file::load(&config.data_dir, &engine, report.last);
        let libraries = Arc::new(Libraries::open(&config.data_dir)?);
        let storage = Storage::new(config, engine, clock, buffers.clone());
        let storage = Storage { written_ms: report.now_ms, access_file, libraries, ..storage };
        // The server must also start on a full disk.
        if let Err(error) = loaded_timelines.and(timeline_file::save(&config.data_dir, &storage.engine)) {
            warn!("cannot update {TIMELINES_FILE} in {dir}, so watches may not resume after the next restart: {error}");
        }

        let mut warnings = log_recovery(&report, &storage, started.elapsed());
        if is_oversized_cache(&storage.engine) {
            let mut warning = "the data exceeds memory.max, so keys will be evicted".to_owned();
            if config.memory.policy == MemoryPolicy::Volatile {
                warning.push_str(" if they have an expiry. Writes are refused until the data fits");
            }
            warn!("{warning}");
            warnings.push(warning);
            // With a snapshot of the remaining keys, the next start stays within the limit.
            storage.snapshots.limit_is_lowered();
        }
        Ok(Backend::standalone(config, storage, warnings))
    }

    fn standalone(config: &Config, storage: Storage, warnings: Vec<String>) -> Backend {
        Backend::new(config.clone(), Arc::new(storage), warnings)
    }

    fn new(config: Config, storage: Arc<Storage>, warnings: Vec<String>) -> Backend {
        let (member, node, threads, stop_permits, zone_events, is_synced, withdrawal) = Default::default();
        Backend { storage, member, node, warnings, config, threads, stop_permits, zone_events, is_synced, withdrawal }
    }

    fn of_member(config: Config, storage: Arc<Storage>, member: Member) -> anyhow::Result<Backend> {
        let node = Node::new(&config, &storage, &member).inspect_err(|_| member.shutdown())?;
        let (keys, bytes) = storage.loaded;
        let revision = storage.engine.revision().0;
        info!(keys, bytes, revision, "loaded the latest snapshot; applying the log next");

        let is_ignored = config.durability.is_some_and(|durability| durability.fsync != Fsync::default());
        let warning =
            is_ignored.then(|| "storage.fsync is ignored, because it only applies to a standalone server".to_owned());
        let backend =
            Backend { member: Some(Arc::new(member)), node, ..Backend::new(config, storage, Vec::from_iter(warning)) };
        backend.adopt(&backend.config);
        Ok(backend)
    }
}

/// Completes the configuration of a listed node with its address. The address that the cluster has recorded takes precedence.
fn config_of(member: &Member, config: &Config, show: &dyn Fn(&str)) -> anyhow::Result<Config> {
    if config.cluster.nodes.is_empty() {
        return Ok(config.clone());
    }
    let state = if member.is_forming() { NodeState::Forming } else { NodeState::Formed };

    let address = member.cluster().peer().map(|peer| peer.address).or_else(|| config.cluster.address.clone());
    Ok(as_node(config, &address.map_or_else(|| locate(config, state, show), Ok)?))
}

/// Returns whether a listed node has a member's data. Otherwise, removes the files of an interrupted start. Fails if the
/// directory has the data of a standalone server.
fn is_member_directory(config: &Config) -> anyhow::Result<bool> {
    let disk = open_timed_disk(&config.data_dir)?;
    let dir = config.data_dir.display();
    let has_snapshot = has_file(&*disk, ".snapshot")?;
    if !has_file(&*disk, ".journal")? {
        return Ok(has_snapshot);
    }

    let engine = engine_config(config, &Buffers::default())?;
    let options = options(&engine, config.durability.context("a cluster member requires on-disk storage")?)?;
    match Engine::recover(engine, Arc::clone(&disk), options, wall_ms(), 1, &|_| {}) {
        Err(Error::Replicated { .. }) if has_snapshot => return Ok(true),
        // The node was stopped while it joined, so it has never voted.
        Err(Error::Replicated { .. }) => {}
        Err(error) => return Err(explain_damage(error, &config.data_dir).context(format!("the data in {dir}"))),
        Ok((store, _)) => check_standalone_data(config, store.revision() == Revision(0))?,
    }

    remove_unused(&*disk).map(|()| false).with_context(|| format!("cannot empty {dir}"))
}

/// Checks that the cluster settings suit a directory with the data of a standalone server. `is_unused` says that the directory is
/// empty, or that its store was never written to.
pub fn check_standalone_data(config: &Config, is_unused: bool) -> anyhow::Result<()> {
    let dir = config.data_dir.display();
    let is_unused = is_unused && !has_libraries(&config.data_dir);
    if !config.cluster.nodes.is_empty() {
        if is_unused || is_forming(config) {
            return Ok(());
        }
        ensure!(
            config.cluster.partitions == 0,
            "{dir} has the data of a standalone server, but a partitioned store must start empty. Use another --data-dir, and \
             copy the data with `kvcli export --db all` and `kvcli import`"
        );
        bail!(
            "{dir} has the data of a standalone server. To make it the cluster's data, run `kvd cluster init` with this node's \
             address, and start it again. To join without that data, use an empty --data-dir"
        );
    }

    if is_unused {
        refuse_wiped_member(config)?;
    }
    if !config.cluster.join.is_empty() {
        ensure!(is_unused, "{dir} contains data that joining would replace: use an empty --data-dir");
        return Ok(());
    }

    ensure!(
        config.cluster.address.is_none(),
        "{dir} does not belong to a cluster member: run `kvd cluster init` to create a cluster from it, or use --join with an \
         empty directory. To run a standalone server, omit --cluster (cluster.address)"
    );
    ensure!(
        config.cluster.partitions == 0,
        "--partitions (cluster.partitions) needs a cluster: list its nodes with --nodes, or run `kvd cluster init` first"
    );
    Ok(())
}

/// Removes a store that was never written to. A system service creates such a store as soon as it is installed.
fn remove_unused(disk: &dyn Disk) -> io::Result<()> {
    let is_data = |name: &String| name.ends_with(".journal") || name.ends_with(".snapshot");
    disk.list()?.iter().filter(|name| is_data(name)).try_for_each(|name| disk.remove(name))
}
