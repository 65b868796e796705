//! Manages the directories of a node's replicas. Each is `partitions/NUMBER` in the data directory, with the same
//! layout as a cluster member's directory.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use kvd_cluster::Peer;
use kvd_config::Config;
use kvd_engine::{Buffers, Engine};
use kvd_journal::{Disk, Error, Options, RealDisk, Redo};
use kvd_types::{Epoch, Partitions, Revision};
use rustix::fs::{AtFlags, CWD, Gid, Uid, chownat};
use rustix::process::geteuid;

use crate::context::replica_epoch;
use crate::damage::explain_damage;
use crate::data_dir::{PARTITIONS_DIR, SET_ASIDE, has_libraries};
use crate::local::settings::{engine_config, member_engine_config, options};
use crate::overrides::{read_overrides, remove_overrides};
use crate::timing::open_timed_disk;
use crate::util::{unless_missing, wall_ms};

/// The minimum share of a node-wide size limit that one replica gets.
const SHARE_BYTES_MIN: u64 = 1 << 20;

/// The total size of the current segments of all replicas, while they have little data.
const SEGMENTS_BYTES: u64 = 24 << 20;

/// Returns one partition's share of a node-wide size limit.
pub(crate) fn share(bytes: u64, partitions: Partitions) -> u64 {
    (bytes / u64::from(partitions.count())).max(SHARE_BYTES_MIN.min(bytes))
}

/// Returns the engine and journal settings of a replica.
pub(crate) fn settings(
    config: &Config,
    partitions: Partitions,
    epoch: Epoch,
    buffers: &Buffers,
) -> anyhow::Result<(kvd_engine::Config, Options)> {
    let engine = member_engine_config(config, buffers)?;
    let history_deleted_max = engine.history_deleted_max.div_ceil(partitions.count().into());
    let engine =
        kvd_engine::Config { epoch, watch_bytes: share(engine.watch_bytes, partitions), history_deleted_max, ..engine };
    let options = options(&engine, config.durability.context("a cluster member requires on-disk storage")?)?;
    Ok((engine, Options { segment_bytes: SEGMENTS_BYTES / u64::from(partitions.count()), ..options }))
}

/// Returns the size of each of the shared journal's two files. Emptying a file costs one fsync for each replica, so the size
/// grows with their number.
pub(crate) fn shared_file_bytes(partitions: Partitions) -> u64 {
    (u64::from(partitions.count()) * (96 << 10)).clamp(1 << 20, 8 << 20)
}

/// Restores the last writes of a replica from the shared journal, before the replica is opened.
pub(crate) fn restore(redo: &Redo, partition: u16, path: &Path) -> anyhow::Result<()> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(path)?);
    let restored = redo.check(&disk).and_then(|()| redo.replay(partition, &*disk));
    restored.map_err(|error| explain_damage(error, path)).with_context(|| format!("the replica in {}", path.display()))
}

pub(crate) fn path(config: &Config, partition: u16) -> PathBuf {
    config.data_dir.join(PARTITIONS_DIR).join(partition.to_string())
}

/// Returns whether `path` holds a complete replica. An interrupted copy has no snapshot.
pub fn is_replica_complete(path: &Path) -> io::Result<bool> {
    let mut files = match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        files => files?,
    };
    files.try_fold(false, |is_whole, file| {
        Ok(is_whole || file?.path().extension().is_some_and(|kind| kind == "snapshot"))
    })
}

/// Creates an empty replica directory, replacing any existing one.
pub(crate) fn create(path: &Path) -> anyhow::Result<Arc<dyn Disk>> {
    let created = remove(path).and_then(|()| path.parent().into_iter().chain([path]).try_for_each(make));
    created.with_context(|| format!("cannot create {}", path.display()))?;
    Ok(open_timed_disk(path)?)
}

/// Creates a directory durably. When run as root, it gives the directory the owner of its parent.
fn make(path: &Path) -> io::Result<()> {
    let parent = File::open(path.parent().expect("the path is inside the data directory"))?;
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Ok(()) if geteuid().is_root() => {
            let owner = parent.metadata()?;
            let user = Uid::from_raw(owner.uid());
            let group = Gid::from_raw(owner.gid());
            chownat(CWD, path, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        created => created?,
    }
    parent.sync_all()
}

/// Deletes a replica. The directory is renamed first, so that a partially deleted replica can never be started.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let dropped = path.with_extension("dropped");
    unless_missing(fs::remove_dir_all(&dropped))?;
    unless_missing(fs::rename(path, &dropped).and_then(|()| {
        File::open(path.parent().expect("the path is inside the data directory"))?.sync_all()?;
        fs::remove_dir_all(&dropped)
    }))
}

/// Moves a replica's directory aside, replacing any that was moved aside earlier, and returns the new path.
pub(crate) fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let target = path.with_extension(SET_ASIDE);
    remove(&target)?;
    fs::rename(path, &target)?;
    File::open(path.parent().expect("the path is inside the data directory"))?.sync_all()?;
    Ok(target)
}

/// Initializes an unused data directory as the first node, with the cluster address `address`. Fails if the directory
/// has data.
pub fn init_first_node(config: &Config, address: &str, partitions: Partitions) -> anyhow::Result<()> {
    let dir = config.data_dir.display();
    let buffers = Buffers::default();
    let peer = Peer { address: address.to_owned() };
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let base_config = engine_config(config, &buffers)?;
    let (node_config, options) = settings(config, partitions, base_config.epoch, &buffers)?;

    let engine = match Engine::recover(node_config.clone(), Arc::clone(&disk), options, wall_ms(), 1, &|_| {}) {
        Err(Error::Replicated { .. }) => bail!("{dir} already belongs to a cluster member: start it with `kvd start`"),
        recovered => recovered.with_context(|| format!("the data in {dir}"))?.0,
    };
    let node_epoch = engine.epoch();
    let is_unused = engine.revision() == Revision(0) && !has_libraries(&config.data_dir);
    engine.close();
    engine.finish(wall_ms())?;
    drop(engine);
    ensure!(
        is_unused,
        "{dir} contains data, but a partitioned store must start empty. Use another --data-dir, and copy the data \
         with `kvcli export --db all` and `kvcli import`"
    );

    for partition in 0..partitions.count() {
        let (engine, options) = settings(config, partitions, replica_epoch(node_epoch, partition), &buffers)?;
        kvd_cluster::bootstrap(&create(&path(config, partition))?, engine, options, peer.clone(), wall_ms())?;
    }

    // Create the node group last, so that an interrupted command can be repeated.
    kvd_cluster::bootstrap_nodes(partitions, read_overrides(config)?, &disk, node_config, options, peer, wall_ms())?;
    remove_overrides(&config.data_dir)
}
