//! A deterministic simulated disk for crash tests. It keeps a *live* image, which a process reads, and a *durable*
//! image, which survives a power cut. Any subset of the unsynced changes may also survive. The disk can fail the Nth
//! call, have unreadable ranges, and run out of space.
//!
//! | Operation | State after a power cut |
//! |---|---|
//! | write | each page reflects a prefix of its writes, or is torn between two such states at sector boundaries |
//! | allocate, truncate | the old or the new length |
//! | release space | as after writing zeros; the space can be reused |
//! | sync a file | its contents and length are durable |
//! | create, rename, remove | each change survives or is lost independently of the others |
//! | sync the directory | its entries are durable |
//! | failed sync | the earlier writes are lost, even if a later sync succeeds |

mod image;

use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use image::{Image, Write};
use kvd_journal::{Disk, DiskFile, DiskLock};
use rustix::io::Errno;

/// A kind of I/O call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Lock,
    List,
    Create,
    Open,
    Rename,
    Remove,
    Truncate,
    SyncDir,
    Size,
    Read,
    Write,
    Allocate,
    Release,
    Sync,
}

/// The error that an injected failure returns.
#[derive(Clone, Copy, Debug)]
pub enum Failure {
    Kind(ErrorKind),
    /// An OS error that has no matching `ErrorKind`.
    System(Errno),
}

impl From<ErrorKind> for Failure {
    fn from(kind: ErrorKind) -> Failure {
        Failure::Kind(kind)
    }
}

impl From<Errno> for Failure {
    fn from(error: Errno) -> Failure {
        Failure::System(error)
    }
}

impl From<Failure> for io::Error {
    fn from(failure: Failure) -> io::Error {
        match failure {
            Failure::Kind(kind) => kind.into(),
            Failure::System(error) => error.into(),
        }
    }
}

/// The page and sector sizes of a disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Geometry {
    /// The unit of writeback.
    pub page: usize,
    /// The largest unit that is written atomically.
    pub sector: usize,
}

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    image: Image,
    locked: bool,
    calls: u64,
    bytes_read: u64,
    /// The index of the call during which the power is cut.
    cut_at: Option<u64>,
    dead: bool,
    /// Whether an injected failure has occurred.
    failed: bool,
    /// The pending injected failures: the kind of call, the number of such calls to skip first, and the error.
    faults: Vec<(Call, u64, Failure)>,
    /// The unreadable byte ranges, by inode.
    spoilt: Vec<(usize, Range<u64>)>,
}

/// The outcome of an I/O call.
enum CallOutcome {
    Done,
    /// The power is cut during the call.
    Cut,
    /// The power was cut before the call.
    Dead,
    Fails(Failure),
}

impl SimDisk {
    /// Creates an empty disk with 4 KiB pages and 512-byte sectors.
    pub fn new() -> SimDisk {
        SimDisk::with_geometry(Geometry { page: 4096, sector: 512 })
    }

    /// Creates an empty disk. The page size must be a multiple of the sector size.
    pub fn with_geometry(geometry: Geometry) -> SimDisk {
        assert!(geometry.page.is_multiple_of(geometry.sector), "the page size must be a multiple of the sector size");
        SimDisk::of(Image::new(geometry))
    }

    fn of(image: Image) -> SimDisk {
        let state = State {
            image,
            locked: false,
            calls: 0,
            bytes_read: 0,
            cut_at: None,
            dead: false,
            failed: false,
            faults: Vec::new(),
            spoilt: Vec::new(),
        };
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    pub fn calls(&self) -> u64 {
        self.state().calls
    }

    pub fn bytes_read(&self) -> u64 {
        self.state().bytes_read
    }

    /// Cuts the power after `calls` more calls. The effect of the interrupted call may be lost, like any unsynced
    /// change.
    pub fn cut_power_after(&self, calls: u64) {
        let mut state = self.state();
        state.cut_at = Some(state.calls + calls);
    }

    /// Returns whether the power has been cut.
    pub fn is_dead(&self) -> bool {
        self.state().dead
    }

    /// Returns whether an injected failure has occurred.
    pub fn has_failed(&self) -> bool {
        self.state().failed
    }

    /// Makes the `nth` call of this kind from now fail, counted from 0.
    pub fn fail(&self, call: Call, nth: u64, failure: impl Into<Failure>) {
        self.state().faults.push((call, nth, failure.into()));
    }

    /// Makes every later read that overlaps this range of the file fail.
    pub fn make_unreadable(&self, name: &str, bytes: Range<u64>) {
        let mut state = self.state();
        let inode = state.image.inode(name).expect("the file exists");
        state.spoilt.push((inode, bytes));
    }

    pub fn set_capacity(&self, bytes: u64) {
        self.state().image.capacity = bytes;
    }

    /// Truncates a file to `len` bytes, as another program might.
    pub fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        let inode = self.state().image.inode(name)?;
        self.file(inode).truncate(len)
    }

    /// Returns the used disk space in bytes, rounded up to full pages for each file.
    pub fn used(&self) -> u64 {
        self.state().image.used()
    }

    /// Returns the disk as it is after a power cut. `seed` selects which unsynced changes survive.
    #[must_use]
    pub fn after_power_cut(&self, seed: u64) -> SimDisk {
        SimDisk::of(self.state().image.after_power_cut(seed))
    }

    /// Simulates a process restart. Unsynced changes remain visible but do not become durable.
    pub fn restart(&self) {
        let mut state = self.state();
        state.dead = false;
        state.failed = false;
        state.locked = false;
        state.cut_at = None;
        state.faults.clear();
    }

    /// Returns an independent copy of the disk that preserves its unsynced changes, as after a process kill.
    #[must_use]
    pub fn fork(&self) -> SimDisk {
        SimDisk::of(self.state().image.clone())
    }

    /// Returns an independent copy of the disk in which the current contents of all files are durable.
    #[must_use]
    pub fn copy(&self) -> SimDisk {
        SimDisk::of(self.state().image.settled())
    }

    /// Returns the sorted names of all files.
    pub fn names(&self) -> Vec<String> {
        self.state().image.names()
    }

    pub fn bytes(&self, name: &str) -> Vec<u8> {
        self.state().image.file(name).expect("the file exists").clone()
    }

    /// Creates a durable file with these contents.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        self.state().image.put(name, bytes);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no call panics")
    }

    /// Runs an I/O call that does not modify the disk.
    fn look<T>(&self, call: Call, run: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state();
        match state.fate(call) {
            CallOutcome::Done => run(&mut state),
            CallOutcome::Cut | CallOutcome::Dead => Err(power_cut()),
            CallOutcome::Fails(kind) => Err(kind.into()),
        }
    }

    /// Runs an I/O call that modifies the disk. If the power is cut during the call, the change may still survive.
    fn change<T>(&self, call: Call, run: impl FnOnce(&mut Image) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.state();
        match state.fate(call) {
            CallOutcome::Done => run(&mut state.image),
            CallOutcome::Cut => run(&mut state.image).and_then(|_| Err(power_cut())),
            CallOutcome::Dead => Err(power_cut()),
            CallOutcome::Fails(kind) => Err(kind.into()),
        }
    }

    fn file(&self, inode: usize) -> Box<dyn DiskFile> {
        Box::new(SimFile { disk: self.clone(), inode })
    }
}

impl Default for SimDisk {
    fn default() -> Self {
        SimDisk::new()
    }
}

impl State {
    fn fate(&mut self, call: Call) -> CallOutcome {
        if self.dead {
            return CallOutcome::Dead;
        }

        let at = self.calls;
        self.calls += 1;
        if self.cut_at == Some(at) {
            self.dead = true;
            return CallOutcome::Cut;
        }

        let mut failure = None;
        self.faults.retain_mut(|(faulty_call, before, kind)| {
            if *faulty_call != call {
                return true;
            }
            let is_due = *before == 0;
            *before = before.saturating_sub(1);
            if is_due {
                failure = Some(*kind);
            }
            !is_due
        });
        self.failed |= failure.is_some();
        failure.map_or(CallOutcome::Done, CallOutcome::Fails)
    }
}

fn power_cut() -> io::Error {
    io::Error::other("the power is cut")
}

impl Disk for SimDisk {
    fn location(&self) -> String {
        "sim".to_owned()
    }

    fn lock(&self) -> io::Result<Box<dyn DiskLock>> {
        self.look(Call::Lock, |state| {
            if std::mem::replace(&mut state.locked, true) {
                return Err(ErrorKind::WouldBlock.into());
            }
            Ok(Box::new(SimLock(self.clone())) as Box<dyn DiskLock>)
        })
    }

    /// Takes the exclusive lock, because no test needs two concurrent readers.
    fn lock_shared(&self) -> io::Result<Box<dyn DiskLock>> {
        self.lock()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.look(Call::List, |state| Ok(state.image.names()))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.change(Call::Create, |image| image.create(name)).map(|inode| self.file(inode))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.look(Call::Open, |state| state.image.inode(name)).map(|inode| self.file(inode))
    }

    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.open(name)
    }

    fn free_bytes(&self) -> u64 {
        let state = self.state();
        state.image.capacity.saturating_sub(state.image.used())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(Call::Rename, |image| image.rename(from, to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(Call::Remove, |image| image.remove(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.state();
        match state.fate(Call::SyncDir) {
            CallOutcome::Done => {
                state.image.sync_names();
                Ok(())
            }
            CallOutcome::Cut | CallOutcome::Dead => Err(power_cut()),
            CallOutcome::Fails(kind) => {
                state.image.forget_unsynced_names();
                Err(kind.into())
            }
        }
    }
}

struct SimFile {
    disk: SimDisk,
    inode: usize,
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        self.disk.look(Call::Size, |state| Ok(state.image.live(self.inode).len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk.look(Call::Read, |state| {
            let wanted = offset..offset + buffer.len() as u64;
            let is_hit = |(inode, spoilt): &(usize, Range<u64>)| {
                *inode == self.inode && spoilt.start < wanted.end && wanted.start < spoilt.end
            };
            if state.spoilt.iter().any(is_hit) {
                return Err(Errno::IO.into());
            }

            let bytes = state.image.live(self.inode);
            let from = bytes.get(offset as usize..).and_then(|rest| rest.get(..buffer.len()));
            buffer.copy_from_slice(from.ok_or(ErrorKind::UnexpectedEof)?);
            state.bytes_read += buffer.len() as u64;
            Ok(())
        })
    }

    fn write_at(&self, offset: u64, parts: &mut [IoSlice<'_>]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for part in parts.iter() {
            bytes.extend_from_slice(part);
        }

        let mut state = self.disk.state();
        let failure = match state.fate(Call::Write) {
            CallOutcome::Done => None,
            CallOutcome::Dead => return Err(power_cut()),
            CallOutcome::Cut => Some(power_cut()),
            CallOutcome::Fails(kind) => {
                // A failed write is applied partially.
                bytes.truncate(bytes.len() / 2);
                Some(kind.into())
            }
        };

        state.image.write(self.inode, Write { offset: offset as usize, bytes })?;
        failure.map_or(Ok(()), Err)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.disk.change(Call::Allocate, |image| image.allocate(self.inode, len as usize))
    }

    fn release(&self, offset: u64) -> io::Result<()> {
        self.disk.change(Call::Release, |image| {
            image.release(self.inode, offset);
            Ok(())
        })
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.disk.change(Call::Truncate, |image| {
            image.truncate(self.inode, len);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        match state.fate(Call::Sync) {
            CallOutcome::Done => {
                state.image.sync(self.inode);
                Ok(())
            }
            CallOutcome::Cut | CallOutcome::Dead => Err(power_cut()),
            CallOutcome::Fails(kind) => {
                state.image.forget_unsynced(self.inode);
                Err(kind.into())
            }
        }
    }

    fn check_name(&self) -> io::Result<()> {
        self.disk.state().image.check_name(self.inode)
    }
}

struct SimLock(SimDisk);

impl DiskLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.0.state().locked = false;
    }
}

#[cfg(test)]
mod tests;
