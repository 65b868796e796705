//! Opens the store: in memory, from its data directory, or by copying it from a cluster. The data decides the mode.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use kvd_cluster::OnTokens;
use kvd_config::{Config, Fsync};
use kvd_engine::{Buffers, Engine};
use kvd_journal::{Disk, Error};
use kvd_types::Revision;
use tokio::runtime::Runtime;
use tracing::info;

use super::Backend;
use crate::damage::explain_damage;
use crate::data_dir::{PARTITIONS_DIR, has_file};
use crate::local::clock::Clock;
use crate::local::recovery::{Progress, log_recovery, recover_engine};
use crate::local::settings::{engine_config, options};
use crate::local::storage::Storage;
use crate::partitioned::node::Node;
use crate::replicated::bootstrap::{MemberOpener, refuse_wiped_member};
use crate::replicated::member::Member;
use crate::timing::open_timed_disk;

/// The segment size for the node group, which has no keys.
const NODES_SEGMENT_BYTES: u64 = 1 << 20;

/// The inputs that the server provides to open its store.
pub struct OpenHooks<'a> {
    /// The memory of the server's buffers, which counts towards the store's limit.
    pub buffers: &'a Buffers,
    /// Receives a progress message periodically.
    pub show: &'a (dyn Fn(&str) + Sync),
    /// Receives the cluster's replicated tokens and settings whenever they change.
    pub on_tokens: OnTokens,
    /// Waits on the given runtime until the network is ready for joining a cluster.
    pub wait_for_network: &'a dyn Fn(&Runtime) -> anyhow::Result<()>,
}

impl Backend {
    /// Opens the store, which takes time proportional to its size.
    pub fn open(config: &Config, hooks: OpenHooks<'_>) -> anyhow::Result<Backend> {
        let OpenHooks { buffers, show, on_tokens, wait_for_network } = hooks;
        // Start the clock before the data is loaded, which can take a while.
        let (clock, begun, progress) = (Clock::start(), Instant::now(), Progress::new(show));
        let (engine, dir) = (engine_config(config, buffers)?, config.data_dir.display());
        let Some(durability) = config.durability else {
            return Ok(Backend::standalone(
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
            let opener = MemberOpener {
                config,
                engine: engine.clone(),
                disk: Arc::clone(&disk),
                options,
                on_tokens,
                wait_for_network,
            };
            let member = opener.open(clock.start_ms, joins, &|loading| progress.report(loading))?;
            let storage = Storage::new(config, member.cluster().engine().clone(), clock.shared(), buffers.clone());
            Backend::of_member(config, Arc::new(storage), member)
        };
        if !has_file(&*disk, ".journal")? {
            if joins {
                return open_member(true, clock);
            }
            refuse_wiped_member(config)?;
        }
        let recovered = recover_engine(&engine, &disk, options, (clock.start_ms, config.workers), &progress);
        if let Err(Error::Replicated { .. }) = recovered {
            return open_member(false, clock);
        }
        // Treat a store that was never written to like an empty directory, because a system service creates such a store as
        // soon as it is installed.
        let is_unused = recovered.as_ref().is_ok_and(|(engine, _)| engine.revision() == Revision(0));
        if is_unused {
            refuse_wiped_member(config)?;
        }
        if joins && !matches!(recovered, Err(Error::Damaged { .. } | Error::Missing { .. })) {
            ensure!(is_unused, "{dir} contains data that joining would replace: use an empty --data-dir");
            drop(recovered);
            remove_unused(&*disk).with_context(|| format!("cannot empty {dir}"))?;
            return open_member(true, clock);
        }
        ensure!(
            config.cluster.address.is_none() || recovered.is_err(),
            "{dir} does not belong to a cluster member: run `kvd cluster init` to create a cluster from it, or use --join \
             with an empty directory. To run a standalone server, omit --cluster (cluster.address)"
        );
        let what = match &recovered {
            Err(Error::MemoryFull { .. }) => format!("--max-memory (memory.max) is too small for the data in {dir}"),
            _ => format!("the data in {dir}"),
        };
        let (engine, report) = recovered.map_err(|error| explain_damage(error, &config.data_dir)).context(what)?;
        let storage = Storage { written_ms: report.now_ms, ..Storage::new(config, engine, clock, buffers.clone()) };
        let warnings = log_recovery(&report, &storage, begun.elapsed());
        Ok(Backend::standalone(storage, warnings))
    }

    fn standalone(storage: Storage, warnings: Vec<String>) -> Backend {
        Backend { storage: Arc::new(storage), member: None, node: None, warnings, threads: Mutex::default() }
    }

    fn of_member(config: &Config, storage: Arc<Storage>, member: Member) -> anyhow::Result<Backend> {
        let node = Node::new(config, &storage, &member).inspect_err(|_| member.shutdown())?;
        let ((keys, bytes), revision) = (storage.loaded, storage.engine.revision().0);
        info!(keys, bytes, revision, "loaded the latest snapshot; applying the log next");
        let is_ignored = config.durability.is_some_and(|durability| durability.fsync != Fsync::default());
        let warning =
            is_ignored.then(|| "storage.fsync is ignored, because it only applies to a standalone server".to_owned());
        Ok(Backend {
            storage,
            member: Some(Arc::new(member)),
            node,
            warnings: Vec::from_iter(warning),
            threads: Mutex::default(),
        })
    }
}

/// Removes a store that was never written to. A system service creates such a store as soon as it is installed.
fn remove_unused(disk: &dyn Disk) -> io::Result<()> {
    let is_data = |name: &String| name.ends_with(".journal") || name.ends_with(".snapshot");
    disk.list()?.iter().filter(|name| is_data(name)).try_for_each(|name| disk.remove(name))
}
