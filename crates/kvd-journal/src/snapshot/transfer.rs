//! Receives a snapshot file from another cluster member. The file gets its final name only after it has been fsynced
//! and verified.
//!
//! If the directory fsync of that name fails, a later fsync does not make the name durable. The next process must therefore
//! rename the file again, which is safe only while the files that it replaces still exist. An empty *marker* file shows both: it
//! exists from before the rename until the name is durable, and nothing is purged before its removal is durable too.

use std::io::IoSlice;

use kvd_types::Revision;

use super::write::UNSYNCED_BYTES_MAX;
use super::{Snapshot, Snapshots, name, revisions};
use crate::disk::DiskFile;
use crate::error::Error;
use crate::segment::{number_in, remove_leftover};

/// The temporary name of a snapshot that is being received. It differs from the name of one being written locally.
pub(super) const ARRIVING: &str = "received.new";

/// The end of a marker's name, which starts with the snapshot's revision.
const MARKER_SUFFIX: &str = ".unsynced";

fn marker_name(snapshot: Revision) -> String {
    format!("{:020}{MARKER_SUFFIX}", snapshot.0)
}

/// A snapshot that is being received from another member. Dropping it unfinished removes the file.
pub struct IncomingSnapshot {
    snapshots: Snapshots,
    file: Box<dyn DiskFile>,
    /// The number of bytes received, of which `synced` have been fsynced.
    bytes: u64,
    synced: u64,
    is_finished: bool,
}

impl Snapshots {
    /// Opens the newest snapshot whose structure is valid, if there is one.
    pub fn newest(&self) -> Result<Option<Snapshot>, Error> {
        let names = self.disk().list().map_err(Error::trying("list", &self.disk().location()))?;
        for revision in revisions(&names).into_iter().rev() {
            match Snapshot::open(self.disk(), revision) {
                Err(Error::Damaged { .. }) => {}
                opened => return opened.map(Some),
            }
        }
        Ok(None)
    }

    /// Starts receiving a snapshot from another member. Only one transfer may run at a time.
    pub fn receive(&self) -> Result<IncomingSnapshot, Error> {
        self.check()?;
        remove_leftover(self.disk(), ARRIVING)?;
        let file = self.disk().create(ARRIVING).map_err(Error::growing("create", ARRIVING, 0))?;
        Ok(IncomingSnapshot { snapshots: self.clone(), file, bytes: 0, synced: 0, is_finished: false })
    }

    /// Completes the installation that an earlier process has left unfinished, and removes all markers. `names` lists the
    /// directory, and `received` is the snapshot that has replaced the log, if there is one.
    pub(crate) fn finish_receiving(&self, names: &[String], received: Option<Revision>) -> Result<(), Error> {
        if let Some(received) = received
            && names.contains(&marker_name(received))
        {
            self.rewrite_name(received)?;
        }

        for marker in names.iter().filter(|name| number_in(name, MARKER_SUFFIX).is_some()) {
            remove_leftover(self.disk(), marker)?;
        }
        Ok(())
    }
}

impl IncomingSnapshot {
    /// Appends the next bytes of the file. After an error, drop the transfer.
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let written = self.file.write_at(self.bytes, &mut [IoSlice::new(bytes)]);
        written.map_err(Error::growing("write", ARRIVING, self.bytes + bytes.len() as u64))?;
        self.bytes += bytes.len() as u64;

        if self.bytes - self.synced >= UNSYNCED_BYTES_MAX {
            self.file.sync().map_err(Error::growing("sync", ARRIVING, self.bytes))?;
            self.synced = self.bytes;
        }
        Ok(())
    }

    /// Verifies the snapshot and installs it. The next startup loads it and continues the log after index `end`.
    ///
    /// Fails without installing it if it is damaged, belongs to another store or to a standalone server, or an I/O
    /// error occurs. If the directory fsync fails, the journal fails too.
    pub fn finish(mut self, end: Revision) -> Result<(), Error> {
        let disk = self.snapshots.disk();
        self.file.sync().map_err(Error::growing("sync", ARRIVING, self.bytes))?;

        let snapshot = Snapshot::open_as(disk, ARRIVING, end)?;
        snapshot.check()?;
        if snapshot.epoch() != self.snapshots.epoch() {
            return Err(Error::damaged(ARRIVING, 0, "it belongs to another store"));
        }
        if snapshot.shared().is_none() {
            return Err(Error::damaged(ARRIVING, 0, "it belongs to a standalone server, not to a cluster member"));
        }

        let marker = marker_name(end);
        remove_leftover(disk, &marker)?;
        disk.create(&marker).map_err(Error::growing("create", &marker, 0))?;

        let name = name(end);
        disk.rename(ARRIVING, &name).map_err(Error::growing("name", &name, self.bytes))?;
        self.is_finished = true;
        self.snapshots.sync_dir("fsync the directory entry of", &name)?;

        remove_leftover(disk, &marker).map_err(|error| self.snapshots.fail(error))?;
        self.snapshots.sync_dir("fsync the removal of", &marker)
    }
}

impl Drop for IncomingSnapshot {
    fn drop(&mut self) {
        if !self.is_finished {
            // If this fails, the next transfer or startup retries the removal and reports the error.
            let _ = self.snapshots.disk().remove(ARRIVING);
        }
    }
}
