//! A disk that times the fsyncs of journal segments. The journal cannot do this itself, because it reads no clock.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use kvd_journal::{Disk, DiskFile, DiskLock, Error, RealDisk};

use super::FSYNCS;
use super::histogram::micros;

struct TimedDisk(RealDisk);

struct TimedFile(Box<dyn DiskFile>);

/// Opens the data directory of a store or of a replica.
pub(crate) fn open_timed_disk(path: &Path) -> Result<Arc<dyn Disk>, Error> {
    Ok(Arc::new(TimedDisk(RealDisk::open(path)?)))
}

/// Times a journal segment, which is created as `journal.new` and then renamed to `NUMBER.journal`. Snapshots are not timed,
/// because no write waits for their fsyncs.
fn timed(name: &str, file: Box<dyn DiskFile>) -> Box<dyn DiskFile> {
    if name.contains("journal") { Box::new(TimedFile(file)) } else { file }
}

impl Disk for TimedDisk {
    fn location(&self) -> String {
        self.0.location()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock()
    }

    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>> {
        self.0.lock_shared()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.0.list()
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(timed(name, self.0.create(name)?))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.0.open(name)
    }

    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(timed(name, self.0.open_to_write(name)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name)
    }

    fn free_bytes(&self) -> u64 {
        self.0.free_bytes()
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.0.sync_dir()
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default method would bypass the real file")]
impl DiskFile for TimedFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.0.write_at(offset, parts)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len)
    }

    fn initialize(&self, range: Range<u64>) -> io::Result<()> {
        self.0.initialize(range)
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.0.start_writeback(range);
    }

    fn release(&self, offset: u64) -> io::Result<()> {
        self.0.release(offset)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }

    fn sync(&self) -> io::Result<()> {
        let started = Instant::now();
        let synced = self.0.sync();
        FSYNCS.record(micros(started.elapsed()), 1);
        synced
    }

    fn check_name(&self) -> io::Result<()> {
        self.0.check_name()
    }
}
