//! Opens a cluster member's store from its data directory, or copies it from another member when joining.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use kvd_cluster::{OnTokens, Peer, PeerPool, Recovered};
use kvd_engine::{Buffers, Engine, Loading};
use kvd_journal::{Disk, Error, Options, RealDisk};
use tracing::info;

use super::clock::Clock;
use super::member::{self, Member};
use super::network_wait;
use super::partitions::Node;
use super::store::{Loaded, Opened, engine_config, options};
use crate::damage::explain;
use kvd_config::{Config, Fsync};

/// Returns the path of the cluster secret file, which may not exist.
pub(crate) fn secret_file(config: &Config) -> PathBuf {
    config.cluster.secret_file.clone().unwrap_or_else(|| config.data_dir.join(member::SECRET_FILE))
}

/// Fails if the cluster secret file exists but no join address is configured. This is called when the data directory is
/// empty: a member whose data was wiped would otherwise start as a standalone server, and accept writes that its
/// cluster never sees.
pub(super) fn refuse_wiped_member(config: &Config) -> anyhow::Result<()> {
    let secret = secret_file(config);
    ensure!(
        !config.cluster.join.is_empty() || !secret.exists(),
        "expected the data of a cluster member in {}, because the cluster secret {} exists, but found no data. To join or rejoin \
         the cluster, start with --join HOST:PORT of a running member (or set cluster.join), and with --cluster if this \
         member had that flag. To create a new cluster, run `kvd cluster init` first. To run a standalone server, {}",
        config.data_dir.display(),
        secret.display(),
        if config.cluster.secret_file.is_some() {
            "remove the setting cluster.secret_file"
        } else {
            "remove that file"
        }
    );
    Ok(())
}

/// Converts a stopped standalone server's store into the first member of a cluster, with the cluster address `address`.
/// Fails if the data is unusable or already belongs to a member.
pub(crate) fn init_cluster(config: &Config, address: &str) -> anyhow::Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let engine = engine_config(config, &Buffers::default())?;
    let durability = config.durability.context("a cluster member requires on-disk storage")?;
    let (options, peer) = (options(&engine, durability)?, Peer { address: address.to_owned() });
    match kvd_cluster::bootstrap(&disk, engine, options, peer, member::wall_ms()) {
        Err(Error::Replicated { location }) => {
            bail!("{location} already belongs to a cluster member: start it with `kvd start`")
        }
        founded => founded.with_context(|| format!("the data in {}", config.data_dir.display())),
    }
}

/// Creates a new cluster from a member's data in `from`. The first member uses the configured data directory and the
/// cluster address `address`. Fails if `from` has no usable member data, or if the target already has a store.
pub(crate) fn recover(config: &Config, from: &Path, address: &str) -> anyhow::Result<Recovered> {
    let (old, new): (Arc<dyn Disk>, Arc<dyn Disk>) =
        (Arc::new(RealDisk::open(from)?), Arc::new(RealDisk::open(&config.data_dir)?));
    let engine = engine_config(config, &Buffers::default())?;
    let durability = config.durability.context("a cluster member requires on-disk storage")?;
    let (options, peer) = (options(&engine, durability)?, Peer { address: address.to_owned() });
    let recovered = kvd_cluster::recover(&old, &new, engine, options, peer, member::wall_ms());
    recovered.map_err(|error| explain(error, from)).with_context(|| format!("the data in {}", from.display()))
}

/// The parameters for opening a member's store.
pub(super) struct MemberOpener<'c> {
    pub(super) config: &'c Config,
    pub(super) engine: kvd_engine::Config,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) options: Options,
    pub(super) on_tokens: OnTokens,
    /// A callback that reports what startup is currently waiting for.
    pub(super) show: &'c dyn Fn(&str),
}

/// An opened store and its running cluster member.
pub(super) struct OpenedMember {
    engine: Engine,
    member: Member,
    node: Option<Arc<Node>>,
}

impl MemberOpener<'_> {
    /// Opens the store, joining the cluster first if needed. `joins` means that the directory has no data, except for
    /// leftovers of an interrupted start.
    pub(super) fn member(
        self,
        now_ms: u64,
        joins: bool,
        tell: &(dyn Fn(Loading) + Sync),
    ) -> anyhow::Result<OpenedMember> {
        let MemberOpener { config, engine, disk, options, on_tokens, show } = self;
        let (links, runtime) = (member::links(config)?, member::runtime()?);
        let join = || {
            runtime.block_on(network_wait::before_joining(config, show))?;
            let (carrier, members) = (Arc::new(PeerPool::new(links.clone(), None)), &config.cluster.join);
            info!(?members, "joining the cluster");
            let joined =
                runtime.block_on(kvd_cluster::join(carrier, members, &disk, options, member::wall_ms(), || {}));
            joined.context(
                "cannot join the cluster. Check that the address is the one given to `kvd cluster init`, that a \
                 quorum is running, and that this server has a copy of the cluster secret",
            )
        };
        if joins || !config.cluster.join.is_empty() && !has_snapshot(&*disk)? {
            join()?;
        }
        let opened = Engine::recover_member(engine, Arc::clone(&disk), options, now_ms, config.workers, tell);
        let opened = opened.map_err(|error| explain(error, &config.data_dir));
        let opened = opened.with_context(|| format!("the data in {}", config.data_dir.display()))?;
        let engine = opened.engine.clone();
        let member = Member::start(opened, disk, links, config, runtime, on_tokens)?;
        match Node::new(config, &member) {
            Ok(node) => Ok(OpenedMember { engine, member, node }),
            Err(error) => {
                member.shutdown();
                Err(error)
            }
        }
    }
}

fn has_snapshot(disk: &dyn Disk) -> anyhow::Result<bool> {
    let names = disk.list().with_context(|| format!("cannot read {}", disk.location()))?;
    Ok(names.iter().any(|name| name.ends_with(".snapshot")))
}

impl OpenedMember {
    /// Converts the opened member into an `Opened` store, the type that standalone servers also use.
    pub(super) fn opened(self, clock: Clock, config: &Config) -> Opened {
        let is_ignored = config.durability.is_some_and(|durability| durability.fsync != Fsync::default());
        let ignored = "storage.fsync is ignored, because it only applies to a standalone server";
        let warnings = if is_ignored { vec![ignored.to_owned()] } else { Vec::new() };
        let OpenedMember { engine, member, node } = self;
        let totals = engine.stats().totals;
        let loaded = Loaded { keys: totals.keys, bytes: totals.key_bytes + totals.value_bytes };
        let (keys, bytes, revision) = (loaded.keys, loaded.bytes, engine.revision().0);
        info!(keys, bytes, revision, "loaded the latest snapshot; applying the log next");
        Opened { engine, clock: clock.shared(), member: Some(member), node, written_ms: 0, loaded, warnings }
    }
}
