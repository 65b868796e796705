//! Opens the directory of a stopped server for the offline tools. After a power failure, the last writes of a replica can be only
//! in its node's shared journal, so the tools must read that too.

use std::path::Path;
use std::sync::Arc;

use kvd_journal::{Disk, Error, RealDisk, Redo};

use crate::data_dir::replica_of;

/// A directory that is open for reading.
pub struct OfflineDir {
    pub disk: Arc<dyn Disk>,
    /// Set if the directory may lack its last writes, because the shared journal is missing or damaged.
    pub gap: Option<Error>,
}

impl OfflineDir {
    /// Opens any data directory without changing it.
    pub fn open(dir: &Path) -> Result<OfflineDir, Error> {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir)?);
        let Some((node, partition)) = replica_of(dir) else {
            return Ok(OfflineDir { gap: gap_without_node(&disk), disk });
        };
        let redo = Redo::read(&RealDisk::open(node)?)?;
        Ok(OfflineDir { gap: redo.check(&disk).err(), disk: redo.overlay(partition, disk)? })
    }
}

/// Opens a member's directory for writing. If it is a replica, this first restores its last writes from the shared journal.
pub(crate) fn open_restored(dir: &Path) -> Result<Arc<dyn Disk>, Error> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir)?);
    if let Some((node, partition)) = replica_of(dir) {
        let redo = Redo::read(&RealDisk::open(node)?)?;
        redo.check(&disk)?;
        let _lock = kvd_journal::lock_shared(&*disk)?;
        redo.replay(partition, &*disk)?;
    } else if let Some(gap) = gap_without_node(&disk) {
        return Err(gap);
    }
    Ok(disk)
}

/// Detects a replica that was moved out of its node's directory after a crash. The caller finds any other damage itself.
fn gap_without_node(disk: &Arc<dyn Disk>) -> Option<Error> {
    Redo::missing().check(disk).err().filter(|error| matches!(error, Error::Missing { .. }))
}
