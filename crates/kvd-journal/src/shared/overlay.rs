//! A view of a replica's directory that includes the copies in the shared journal, for tools that must not change the files.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::{Disk, DiskFile, DiskLock};

/// The bytes that reads of a file must return, each with its offset.
pub(super) type Patches = Vec<(u64, Bytes)>;

pub(super) struct Overlay {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) patches: BTreeMap<String, Patches>,
}

/// A file that is open for reading.
struct PatchedFile {
    file: Box<dyn DiskFile>,
    /// The patches, ordered by offset. They do not overlap.
    patches: Patches,
}

fn read_only<T>() -> io::Result<T> {
    Err(ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for Overlay {
    fn location(&self) -> String {
        self.disk.location()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        read_only()
    }

    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>> {
        self.disk.lock_shared()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        read_only()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let file = self.disk.open(name)?;
        let mut patches = self.patches.get(name).cloned().unwrap_or_default();
        patches.sort_unstable_by_key(|(offset, _)| *offset);
        Ok(Box::new(PatchedFile { file, patches }))
    }

    fn open_to_write(&self, _: &str) -> io::Result<Box<dyn DiskFile>> {
        read_only()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        read_only()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        read_only()
    }

    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn sync_dir(&self) -> io::Result<()> {
        read_only()
    }
}

impl DiskFile for PatchedFile {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(offset, buffer)?;

        let end = offset + buffer.len() as u64;
        let first = self.patches.partition_point(|(at, bytes)| at + bytes.len() as u64 <= offset);
        for (at, bytes) in self.patches[first..].iter().take_while(|(at, _)| *at < end) {
            let from = offset.max(*at);
            let to = end.min(at + bytes.len() as u64);
            if from < to {
                buffer[(from - offset) as usize..(to - offset) as usize]
                    .copy_from_slice(&bytes[(from - at) as usize..(to - at) as usize]);
            }
        }
        Ok(())
    }

    fn write_at(&self, _: u64, _: &mut [IoSlice<'_>]) -> io::Result<()> {
        read_only()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn release(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        read_only()
    }

    fn sync(&self) -> io::Result<()> {
        read_only()
    }

    fn check_name(&self) -> io::Result<()> {
        self.file.check_name()
    }
}
