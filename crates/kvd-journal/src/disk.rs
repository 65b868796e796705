//! The file system interface that the journal uses, and its durability guarantees. Tests implement it with a simulated
//! disk that can lose power.

use std::io::{self, IoSlice};
use std::ops::Range;

/// A directory of files. File names are relative to it and contain no `/`.
///
/// Creating, renaming or removing a file is durable after [`sync_dir`](Disk::sync_dir), and its contents are durable
/// after [`DiskFile::sync`]. Until then, a power failure can lose any of these changes independently.
///
/// Callers distinguish errors by [`io::ErrorKind`], such as `StorageFull` and `PermissionDenied`.
pub trait Disk: Send + Sync {
    /// Returns the directory's path, for messages.
    fn location(&self) -> String;

    /// Locks the directory exclusively until the guard is dropped. Fails with `WouldBlock` if it is already locked.
    fn lock(&self) -> io::Result<Box<dyn DiskLock>>;

    /// Takes a shared lock, which excludes [`lock`](Disk::lock) until the guard is dropped. Needs no write access.
    /// Fails with `WouldBlock` if the directory is locked exclusively.
    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>>;

    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a file for reading and writing. Fails with `AlreadyExists` if it exists.
    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file read-only.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Opens a file for reading and writing.
    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the free disk space in bytes, or `u64::MAX` if it is unknown.
    fn free_bytes(&self) -> u64;

    /// Fsyncs the directory, which makes its file names durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// An open file. Offsets and lengths are in bytes.
pub trait DiskFile: Send + Sync {
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` starting at `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Writes `parts` consecutively, starting at `offset`.
    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()>;

    /// Extends the file to `len` bytes of zeros and preallocates their disk space.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Prepares a preallocated range that has not been written, so that later writes to it can be fsynced faster. The range
    /// still reads as zeros.
    fn initialize(&self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Starts writing a range to the disk without waiting for it. This makes nothing durable, but shortens the next fsync.
    fn start_writeback(&self, _range: Range<u64>) {}

    /// Frees the disk space from `offset` to the end by punching a hole, which reads as zeros. The length is unchanged.
    /// Fails with `Unsupported` if the file system cannot do this.
    fn release(&self, offset: u64) -> io::Result<()>;

    /// Truncates the file to `len` bytes.
    fn truncate(&self, len: u64) -> io::Result<()>;

    /// Makes the file's contents and length durable.
    fn sync(&self) -> io::Result<()>;

    /// Fails if the file has been unlinked, in which case anything written to it would be lost.
    fn check_name(&self) -> io::Result<()>;
}

/// A guard that releases a directory lock when dropped.
pub trait DiskLock: Send + Sync {}
