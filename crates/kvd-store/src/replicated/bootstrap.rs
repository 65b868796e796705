//! Opens a cluster member's store from its data directory, or copies it from another member when joining.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use kvd_cluster::{OnEntries, Peer, PeerPool, Recovered};
use kvd_config::Config;
use kvd_engine::{Buffers, Engine, Loading};
use kvd_journal::{Disk, Error, Options, RealDisk};
use tokio::runtime::Runtime;
use tracing::info;

use super::cluster_secret;
use super::member::{self, Member};
use crate::damage::explain_damage;
use crate::data_dir::{has_file, secret_file};
use crate::libraries::catalog::Catalog;
use crate::libraries::stored::{read_libraries, replicated_text, write_libraries};
use crate::local::settings::{member_engine_config, options};
use crate::offline::open_restored;
use crate::overrides::{read_overrides, remove_overrides};
use crate::util::wall_ms;

/// Fails if the cluster secret file exists but no join address is configured. This is called when the data directory is
/// empty: a member whose data was wiped would otherwise start as a standalone server, and accept writes that its
/// cluster never sees.
pub(crate) fn refuse_wiped_member(config: &Config) -> anyhow::Result<()> {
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
pub fn init_cluster(config: &Config, address: &str) -> anyhow::Result<()> {
    ensure!(
        !config.data_dir.join(crate::data_dir::READ_ONLY_FILE).exists(),
        "the store is read-only, and a new cluster would not keep that mode: run `kvcli access read-write` first"
    );

    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let engine = member_engine_config(config, &Buffers::default())?;
    let durability = config.durability.context("a cluster member requires on-disk storage")?;
    let options = options(&engine, durability)?;
    let peer = Peer { address: address.to_owned() };

    let settings = read_overrides(config)?;
    let catalog = read_libraries(&config.data_dir)?;
    let libraries = (!catalog.libraries().is_empty()).then(|| replicated_text(&catalog));

    let context = || format!("the data in {}", config.data_dir.display());
    match kvd_cluster::bootstrap_with_entries(settings, libraries.as_deref(), &disk, engine, options, peer, wall_ms()) {
        Err(Error::Replicated { location }) => {
            bail!("{location} already belongs to a cluster member: start it with `kvd start`")
        }
        founded => founded.with_context(context)?,
    }
    // The member's snapshot has the settings and the libraries now.
    remove_overrides(&config.data_dir)?;
    write_libraries(&config.data_dir, &Catalog::default()).with_context(context)
}

/// Creates a new cluster from a member's data in `from`. The first member uses the configured data directory and the
/// cluster address `address`. Fails if `from` has no usable member data, or if the target already has a store.
pub fn recover_cluster(config: &Config, from: &Path, address: &str) -> anyhow::Result<Recovered> {
    let old = open_restored(from).map_err(|error| explain_damage(error, from))?;
    let new: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let engine = member_engine_config(config, &Buffers::default())?;
    let durability = config.durability.context("a cluster member requires on-disk storage")?;
    let options = options(&engine, durability)?;
    let peer = Peer { address: address.to_owned() };
    let recovered = kvd_cluster::recover(&old, &new, engine, options, peer, wall_ms());
    recovered.map_err(|error| explain_damage(error, from)).with_context(|| format!("the data in {}", from.display()))
}

/// The segment size for the node group of a partitioned store, which has no keys.
pub(crate) const NODES_SEGMENT_BYTES: u64 = 1 << 20;

/// The status of a server that asks the leader to add it.
pub(crate) const JOINING: &str =
    "waiting for the cluster: joining needs a leader, and therefore a quorum of the other members";

/// The parameters for opening a member's store.
pub(crate) struct MemberOpener<'c> {
    pub config: &'c Config,
    pub engine: kvd_engine::Config,
    pub disk: Arc<dyn Disk>,
    pub options: Options,
    pub on_entries: OnEntries,
    /// Receives what the member is waiting for.
    pub show: &'c dyn Fn(&str),
    /// Waits on the given runtime until the network is ready for joining.
    pub wait_for_network: &'c dyn Fn(&Runtime) -> anyhow::Result<()>,
}

impl MemberOpener<'_> {
    /// Opens the store, joining the cluster first if needed. `joins` means that the directory has no data, except for
    /// leftovers of an interrupted start.
    pub(crate) fn open(self, now_ms: u64, joins: bool, report: &(dyn Fn(Loading) + Sync)) -> anyhow::Result<Member> {
        let MemberOpener { config, engine, disk, options, on_entries, show, wait_for_network } = self;
        let links = cluster_secret::links(config)?;

        let join = || {
            let runtime = member::runtime(member::MEMBER_THREADS)?;
            wait_for_network(&runtime)?;
            let transport = Arc::new(PeerPool::new(links.clone(), None));
            let members = &config.cluster.join;
            info!(?members, "joining the cluster");
            show(JOINING);
            let joined = runtime.block_on(kvd_cluster::join(transport, members, &disk, options, wall_ms(), || {}));
            runtime.shutdown_background();
            joined.context(
                "cannot join the cluster. Check that the address is the one given to `kvd cluster init`, that a \
                 quorum is running, and that this server has a copy of the cluster secret",
            )
        };

        let must_join = joins || !config.cluster.join.is_empty() && !has_file(&*disk, ".snapshot")?;
        let options =
            if must_join && join()? { Options { segment_bytes: NODES_SEGMENT_BYTES, ..options } } else { options };

        let opened = Engine::recover_member(engine, Arc::clone(&disk), options, now_ms, config.workers, report);
        let opened = opened.map_err(|error| explain_damage(error, &config.data_dir));
        let opened = opened.with_context(|| format!("the data in {}", config.data_dir.display()))?;
        Member::start(opened, disk, links, config, on_entries)
    }
}
