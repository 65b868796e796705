//! The files of a node's replicas: `partitions/NUMBER` in the data directory, each as the directory of a cluster's member.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use kvd_cluster::Peer;
use kvd_engine::{Buffers, Engine};
use kvd_journal::{Disk, Error, Options, RealDisk};
use kvd_types::{Epoch, Partitions, Revision};
use rustix::fs::{AtFlags, CWD, Gid, Uid, chownat};
use rustix::process::geteuid;

use crate::config::Config;
use crate::server::member::wall_ms;
use crate::server::rejoin::SET_ASIDE;
use crate::server::store::{engine_config, options};

/// In a node's data directory.
pub(crate) const PARTITIONS_DIR: &str = "partitions";

/// A replica's part of what the node's settings allow is never less than this, in bytes.
const SHARE_BYTES_MIN: u64 = 1 << 20;

/// A partition's epoch follows from the nodes' own, so that an ETag names its partition and a stray directory is noticed.
pub(crate) fn epoch(of_nodes: Epoch, partition: u16) -> Epoch {
    Epoch(of_nodes.0.wrapping_add(1 + u32::from(partition)))
}

/// One partition's part of so many bytes.
pub(super) fn share(bytes: u64, partitions: Partitions) -> u64 {
    (bytes / u64::from(partitions.count())).max(SHARE_BYTES_MIN.min(bytes))
}

/// What the store and the journal of a replica go by.
///
/// # Errors
/// The system gives no random numbers.
pub(super) fn settings(
    config: &Config,
    partitions: Partitions,
    epoch: Epoch,
    buffers: &Buffers,
) -> anyhow::Result<(kvd_engine::Config, Options)> {
    let engine = engine_config(config, buffers)?;
    let history_deleted_max = engine.history_deleted_max.div_ceil(partitions.count().into());
    let engine =
        kvd_engine::Config { epoch, watch_bytes: share(engine.watch_bytes, partitions), history_deleted_max, ..engine };
    let options = options(&engine, config.durability.context("a member keeps its data on disk")?)?;
    Ok((engine, Options { segment_bytes: share(options.segment_bytes, partitions), ..options }))
}

pub(super) fn path(config: &Config, partition: u16) -> PathBuf {
    config.data_dir.join(PARTITIONS_DIR).join(partition.to_string())
}

/// Whether a replica is there. A copy that was interrupted has no snapshot.
///
/// # Errors
/// The directory can't be read.
pub(crate) fn is_whole(path: &Path) -> io::Result<bool> {
    let mut files = match fs::read_dir(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        files => files?,
    };
    files.try_fold(false, |is_whole, file| {
        Ok(is_whole || file?.path().extension().is_some_and(|kind| kind == "snapshot"))
    })
}

/// An empty directory for a replica, in place of what is there.
///
/// # Errors
/// The system's.
pub(super) fn create(path: &Path) -> anyhow::Result<Arc<dyn Disk>> {
    let made = remove(path).and_then(|()| path.parent().into_iter().chain([path]).try_for_each(make));
    made.with_context(|| format!("can't make {}", path.display()))?;
    Ok(Arc::new(RealDisk::open(path)?))
}

/// Makes a directory that a power cut leaves. One that root makes belongs to the owner of the data.
fn make(path: &Path) -> io::Result<()> {
    let parent = File::open(path.parent().expect("it is inside of the data directory"))?;
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Ok(()) if geteuid().is_root() => {
            let owner = parent.metadata()?;
            let (user, group) = (Uid::from_raw(owner.uid()), Gid::from_raw(owner.gid()));
            chownat(CWD, path, Some(user), Some(group), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        made => made?,
    }
    parent.sync_all()
}

/// Deletes a replica. It loses its name first: half of a replica must never start again.
///
/// # Errors
/// The system's.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    let unless_gone = |done: io::Result<()>| {
        done.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    };
    let dropped = path.with_extension("dropped");
    unless_gone(fs::remove_dir_all(&dropped))?;
    unless_gone(fs::rename(path, &dropped).and_then(|()| {
        File::open(path.parent().expect("it is inside of the data directory"))?.sync_all()?;
        fs::remove_dir_all(&dropped)
    }))
}

/// Renames a replica's directory, in place of the one that was set aside before, and returns the new path.
///
/// # Errors
/// The system's.
pub(super) fn set_aside(path: &Path) -> io::Result<PathBuf> {
    let target = path.with_extension(SET_ASIDE);
    remove(&target)?;
    fs::rename(path, &target)?;
    File::open(path.parent().expect("it is inside of the data directory"))?.sync_all()?;
    Ok(target)
}

/// Makes an unused data directory that of the first node, which others reach at `address`.
///
/// # Errors
/// The directory has data, or can't be used.
pub(crate) fn found(config: &Config, address: &str, partitions: Partitions) -> anyhow::Result<()> {
    let (dir, buffers, peer) = (config.data_dir.display(), Buffers::default(), Peer { address: address.to_owned() });
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(&config.data_dir)?);
    let own = engine_config(config, &buffers)?;
    let (own, options) = settings(config, partitions, own.epoch, &buffers)?;
    let engine = match Engine::recover(own.clone(), Arc::clone(&disk), options, wall_ms(), 1, &|_| {}) {
        Err(Error::Replicated { .. }) => bail!("{dir} is of a member of a cluster already: `kvd start` starts it"),
        recovered => recovered.with_context(|| format!("the data in {dir}"))?.0,
    };
    let (of_nodes, is_unused) = (engine.epoch(), engine.revision() == Revision(0));
    engine.close();
    engine.finish(wall_ms())?;
    drop(engine);
    ensure!(
        is_unused,
        "{dir} has data, and a store with partitions begins empty. Name another --data-dir, and bring the data along by \
         `kvcli export --db all` and `kvcli import`"
    );
    for partition in 0..partitions.count() {
        let (engine, options) = settings(config, partitions, epoch(of_nodes, partition), &buffers)?;
        kvd_cluster::found(&create(&path(config, partition))?, engine, options, peer.clone(), wall_ms())?;
    }
    // Last, so that an interrupted command can be repeated.
    Ok(kvd_cluster::found_nodes(partitions, &disk, own, options, peer, wall_ms())?)
}
