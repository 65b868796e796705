//! Tests when responses are released if they do not wait for an fsync, and appends that run during an fsync.

use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex};

use kvd_engine::{Config, Engine, Position};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{Disk, DiskFile, DiskLock, Policy};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_types::{Command, Revision, Set};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::durable::life::{key, open, options, replica};

/// Writes a value of `len` bytes, and returns the position of the response, unless the write is rejected.
fn set(engine: &Engine, len: usize) -> Option<Position> {
    let mut worker = engine.worker();
    engine.execute(&mut worker, &Command::Set(Set::new(key("a"), vec![7; len]))).ok()?;
    Some(worker.position())
}

/// Stops a random workload at each call to the disk, or fails each of its writes, and then restarts the process. Returns a
/// description of the first released response that is lost.
fn find_lost_response(seed: u64) -> Option<String> {
    let options = options([Policy::Interval(5), Policy::Off][seed as usize % 2]);
    for calls in 0..60 {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options, 1).unwrap();
        if seed % 4 < 2 {
            disk.cut_power_after(calls);
        } else {
            disk.fail(Call::Write, calls, io::ErrorKind::Other);
        }

        let mut random = SmallRng::seed_from_u64(seed);
        let mut positions = Vec::new();
        for now_ms in 0..60 {
            // The disk's errors fail the journal, after which no response is released.
            match random.random_range(0..6) {
                0 => drop(engine.flush(now_ms)),
                1 => drop(engine.append(now_ms)),
                2 => engine.try_append(now_ms),
                _ => positions.extend(set(&engine, [10, 700, 9_000][random.random_range(0..3)])),
            }
        }

        let released = positions.iter().rfind(|position| engine.is_reached(**position));
        let released = released.map_or(Revision(0), |position| position.revision());
        disk.restart();
        let (report, _) = replica(&disk, options).unwrap();
        if report.last < released {
            return Some(format!("seed {seed}, call {calls}: {released} was released, and {} recovered", report.last));
        }
    }
    None
}

#[test]
fn a_released_response_survives_a_kill_at_any_call() {
    assert_eq!((0..10).find_map(find_lost_response), None);
}

#[test]
fn detects_release_before_the_append() {
    inject(Some(Fault::ReleasedBeforeAppend));
    assert!((0..10).find_map(find_lost_response).is_some());
}

#[test]
fn a_request_thread_leaves_a_large_append_to_the_appender() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Off), 1).unwrap();

    for (len, is_brief) in [(10, true), (250 << 10, true), (256 << 10, false)] {
        let position = set(&engine, len).unwrap();
        assert!(engine.is_visible(position) && !engine.is_reached(position));

        engine.try_append(0);
        assert_eq!(engine.is_reached(position), is_brief, "{len} bytes");

        engine.append(0).unwrap();
        assert!(engine.is_reached(position));
    }
}

/// A function that runs once, just before the next fsync returns.
type Hook = Arc<Mutex<Option<Box<dyn FnOnce() + Send>>>>;

/// A disk or a file with a [`Hook`].
struct Hooked<T>(T, Hook);

impl Disk for Hooked<SimDisk> {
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
        Ok(Box::new(Hooked(self.0.create(name)?, Arc::clone(&self.1))))
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.0.open(name)
    }

    fn open_to_write(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        self.0.open_to_write(name)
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

impl DiskFile for Hooked<Box<dyn DiskFile>> {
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

    fn release(&self, offset: u64) -> io::Result<()> {
        self.0.release(offset)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.truncate(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()?;
        let hook = self.1.lock().unwrap().take();
        if let Some(hook) = hook {
            hook();
        }
        Ok(())
    }

    fn check_name(&self) -> io::Result<()> {
        self.0.check_name()
    }
}

/// Appends during an fsync and after it. Returns whether every power failure then keeps what the store reports as durable.
fn keeps_durable_commits_after_an_append_during_an_fsync() -> bool {
    let options = options(Policy::Interval(1));
    let disk = SimDisk::new();
    let hook = Hook::default();
    let hooked = Arc::new(Hooked(disk.clone(), Arc::clone(&hook)));
    let (engine, _) = Engine::recover(Config::default(), hooked, options, 0, 1, &|_| {}).unwrap();

    let appender = engine.clone();
    *hook.lock().unwrap() = Some(Box::new(move || {
        let position = set(&appender, 600).unwrap();
        appender.try_append(10);
        assert!(!appender.is_reached(position), "a request thread must not write during an fsync");
        appender.append(10).unwrap();
        assert!(appender.is_reached(position));
    }));

    set(&engine, 600).unwrap();
    let flushed = engine.flush(10).unwrap();
    assert_eq!((engine.revision(), flushed.due_ms), (Revision(2), Some(11)), "the second commit needs its own fsync");

    // This record says how much of the journal is durable. Recovery reports damage if that is not true.
    set(&engine, 600).unwrap();
    engine.append(10).unwrap();

    let durable = engine.durability().unwrap().durable;
    assert!(durable >= Revision(1));
    (0..100).all(|seed| replica(&disk.after_power_cut(seed), options).unwrap().0.last >= durable)
}

#[test]
fn an_fsync_covers_only_the_commits_that_precede_it() {
    assert!(keeps_durable_commits_after_an_append_during_an_fsync());
}

#[test]
fn detects_an_fsync_that_claims_later_commits() {
    inject(Some(Fault::SyncCoversLaterAppends));
    assert!(!keeps_durable_commits_after_an_append_during_an_fsync());
}
