//! Tests restarts and the flusher thread. A large store must be restored exactly from a snapshot taken under load, with
//! any number of loader threads, and concurrent writers must be acknowledged by a running flusher.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvd_engine::{Config, Engine};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{Disk, DiskFile, DiskLock, Options, Policy, RealDisk};
use kvd_testkit::disk::SimDisk;
use kvd_types::*;

use crate::durable::life::{key, open, options};

const KEYS: u64 = 20_000;

fn numbered(number: u64) -> Key<'static> {
    Key::new(number.to_le_bytes().to_vec()).unwrap()
}

/// Returns all entries sorted by key, and the size totals.
fn contents(engine: &Engine) -> (Vec<(Key<'static>, Entry)>, [u64; 3]) {
    let mut worker = engine.worker();
    let mut entries = Vec::new();
    let mut cursor = None;

    loop {
        let list = List { prefix: Key::new(b"").unwrap(), limit: 10_000, cursor, values: ListValues::Full };
        let Ok(Reply::Page(page)) = engine.execute(&mut worker, &Command::List(list)) else {
            panic!("the list command failed")
        };
        entries.extend(page.items.into_iter().map(|item| (item.key, item.entry)));
        cursor = page.cursor;
        if cursor.is_none() {
            entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
            let totals = engine.stats().totals;
            return (entries, [totals.keys, totals.key_bytes, totals.value_bytes]);
        }
    }
}

#[test]
fn store_is_restored_from_a_snapshot_taken_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open(dir.path()).unwrap());
    let options = Options { segment_bytes: 1 << 20, ..options(Policy::Interval(5)) };
    let start = |threads| {
        let progress = AtomicU64::new(0);
        let on_progress = |loading: kvd_engine::Loading| {
            progress.fetch_max(loading.entries, Ordering::Relaxed); // Relaxed: this counter publishes no other data.
        };
        let disk = Arc::clone(&disk);
        let (engine, report) = Engine::recover(Config::default(), disk, options, 1, threads, &on_progress).unwrap();

        // the loader threads have finished
        assert_eq!(
            progress.load(Ordering::Relaxed),
            report.snapshot_entries,
            "progress must reach the number of \
             snapshot entries"
        );
        (engine, report)
    };

    let (engine, _) = start(1);
    let mut worker = engine.worker();
    for number in 0..KEYS {
        let set = Set { ttl: Ttl::Ms(1 << 40), ..Set::new(numbered(number), number.to_string().into_bytes()) };
        engine.execute(&mut worker, &Command::Set(set)).unwrap();
    }
    engine.flush(2).unwrap();

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut worker = engine.worker();
            for number in (0..KEYS).cycle().take(60_000) {
                let command = match number % 3 {
                    0 => Command::Delete(Delete::new(numbered(number))),
                    1 => Command::Set(Set::new(numbered(number), "new")),
                    _ => Command::MultiSet {
                        sets: vec![Set::new(numbered(number), "x"), Set::new(numbered(KEYS + number), "y")],
                    },
                };
                engine.execute(&mut worker, &command).unwrap();
            }
            stop.store(true, Ordering::Release); // Release: pairs with the Acquire loads of `stop`.
            engine.wake_flusher();
        });

        scope.spawn(|| {
            let mut now_ms = 3;
            // Acquire: pairs with the Release store to `stop`.
            while !stop.load(Ordering::Acquire) {
                engine.sleep_until_commits(Duration::from_millis(50));
                now_ms += 1;
                engine.flush(now_ms).unwrap();
            }
        });

        let mut worker = engine.worker();
        let mut snapshots = 0;
        // Acquire: pairs with the Release store to `stop`.
        while !stop.load(Ordering::Acquire) || snapshots < 3 {
            let mut run = engine.begin_snapshot(&mut worker).unwrap().unwrap();
            assert!(engine.begin_snapshot(&mut worker).unwrap().is_none(), "only one snapshot may be in progress");
            while run.advance(&mut worker, 100).unwrap() {}
            run.finish(3).unwrap();
            snapshots += 1;
        }
    });

    let expected = contents(&engine);
    engine.close();
    engine.finish(1_000).unwrap();
    drop((engine, worker));

    for threads in [1, 4] {
        let (engine, report) = start(threads);
        assert!(report.clean && report.snapshot.is_some(), "{report:?}");
        assert_eq!(contents(&engine), expected);
        engine.close();
        engine.finish(1_000).unwrap();
    }
}

#[test]
fn a_flusher_that_waits_for_many_commits_wakes_with_the_last() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    for count in [1, 2, 7] {
        let is_woken = std::thread::scope(|scope| {
            let flusher = scope.spawn(|| engine.sleep_until_many_commits(count, Duration::from_secs(60)));
            for number in 0..count as u64 {
                engine.execute(&mut worker, &Command::Set(Set::new(numbered(number), "v"))).unwrap();
            }
            flusher.join().unwrap()
        });
        assert!(is_woken, "{count}");
        engine.flush(1).unwrap();
    }
}

#[test]
fn sleeping_flusher_wakes_to_acknowledge_concurrent_writers() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let running = AtomicBool::new(true);
    let flusher = || {
        // Acquire: pairs with the Release store to `running`.
        while running.load(Ordering::Acquire) {
            engine.sleep_until_commits(Duration::from_secs(60));
            engine.flush(1).unwrap();
        }
    };

    std::thread::scope(|scope| {
        let flusher = scope.spawn(flusher);
        let writers = [0, 1, 2].map(|writer| {
            let engine = &engine;
            scope.spawn(move || {
                let mut worker = engine.worker();
                for number in 0..300_u64 {
                    let set = Set::new(numbered(writer << 32 | number), "v");
                    engine.execute(&mut worker, &Command::Set(set)).unwrap();
                    engine.wait(worker.position()).unwrap();
                }
            })
        });

        for writer in writers {
            writer.join().unwrap();
        }
        running.store(false, Ordering::Release); // Release: pairs with the Acquire load of `running`.
        let mut worker = engine.worker();
        engine.execute(&mut worker, &Command::Set(Set::new(key("last"), ""))).unwrap();
        flusher.join().unwrap();
    });

    let copy = disk.after_power_cut(1);
    let (recovered, _) = open(&copy, options(Policy::Always), 1).unwrap();
    assert!(recovered.stats().totals.keys >= 900);
}

#[test]
fn cursor_from_before_a_restart_is_rejected() {
    let disk = SimDisk::new();
    let page = |engine: &Engine, cursor| {
        let list = List { prefix: Key::new(b"").unwrap(), limit: 1, cursor, values: ListValues::None };
        match engine.execute(&mut engine.worker(), &Command::List(list))? {
            Reply::Page(page) => Ok(page.cursor),
            other => panic!("{other:?}"),
        }
    };

    let mut cursor = None;
    for hash_key in [[1, 2], [3, 4]] {
        let config = Config { hash_key, ..Config::default() };
        let disk = Arc::new(disk.clone());
        let (engine, _) = Engine::recover(config, disk, options(Policy::Always), 0, 1, &|_| {}).unwrap();
        if cursor.is_some() {
            // The scan order has changed, so continuing with the old cursor would skip keys.
            assert_eq!(page(&engine, cursor), Err(Error::StaleCursor));
        }

        let mut worker = engine.worker();
        for number in 0..10 {
            engine.execute(&mut worker, &Command::Set(Set::new(numbered(number), ""))).unwrap();
        }
        engine.flush(1).unwrap();
        cursor = page(&engine, None).unwrap();
        assert!(cursor.is_some() && page(&engine, cursor).is_ok());
        engine.close();
        engine.finish(2).unwrap();
    }
}

/// A disk that runs a callback during each fsync of a file.
#[derive(Clone)]
pub(crate) struct Busy {
    pub(crate) disk: SimDisk,
    pub(crate) meanwhile: Arc<dyn Fn() + Send + Sync>,
}

struct BusyFile {
    file: Box<dyn DiskFile>,
    meanwhile: Arc<dyn Fn() + Send + Sync>,
}

impl Busy {
    fn busy(&self, file: std::io::Result<Box<dyn DiskFile>>) -> std::io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(BusyFile { file: file?, meanwhile: Arc::clone(&self.meanwhile) }))
    }
}

impl Disk for Busy {
    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes()
    }

    fn location(&self) -> String {
        self.disk.location()
    }

    fn lock(&self) -> std::io::Result<Box<dyn DiskLock>> {
        self.disk.lock()
    }

    fn lock_shared(&self) -> std::io::Result<Box<dyn DiskLock>> {
        self.disk.lock_shared()
    }

    fn list(&self) -> std::io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, name: &str) -> std::io::Result<Box<dyn DiskFile>> {
        self.busy(self.disk.create(name))
    }

    fn open(&self, name: &str) -> std::io::Result<Box<dyn DiskFile>> {
        self.busy(self.disk.open(name))
    }

    fn rename(&self, from: &str, to: &str) -> std::io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> std::io::Result<()> {
        self.disk.remove(name)
    }

    fn open_to_write(&self, name: &str) -> std::io::Result<Box<dyn DiskFile>> {
        self.busy(self.disk.open_to_write(name))
    }

    fn sync_dir(&self) -> std::io::Result<()> {
        self.disk.sync_dir()
    }
}

impl DiskFile for BusyFile {
    fn size(&self) -> std::io::Result<u64> {
        self.file.size()
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> std::io::Result<()> {
        self.file.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, parts: &mut [std::io::IoSlice<'_>]) -> std::io::Result<()> {
        self.file.write_at(offset, parts)
    }

    fn allocate(&self, len: u64) -> std::io::Result<()> {
        self.file.allocate(len)
    }

    fn release(&self, offset: u64) -> std::io::Result<()> {
        self.file.release(offset)
    }

    fn truncate(&self, len: u64) -> std::io::Result<()> {
        self.file.truncate(len)
    }

    fn sync(&self) -> std::io::Result<()> {
        (self.meanwhile)();
        self.file.sync()
    }

    fn check_name(&self) -> std::io::Result<()> {
        self.file.check_name()
    }
}

/// Makes a second commit during the fsync of the first commit. Returns whether the second commit is visible after that
/// fsync.
fn is_seen_too_early() -> bool {
    let engine: Arc<std::sync::OnceLock<Engine>> = Arc::default();
    let committer = Arc::clone(&engine);
    let meanwhile = Arc::new(move || {
        if let Some(engine) = committer.get() {
            engine.execute(&mut engine.worker(), &Command::Set(Set::new(key("late"), ""))).unwrap();
        }
    });
    let busy = Busy { disk: SimDisk::new(), meanwhile };
    let options = Options { segment_bytes: 1 << 20, ..options(Policy::Always) };
    let (opened, _) = Engine::recover(Config::default(), Arc::new(busy), options, 0, 1, &|_| {}).unwrap();

    let mut worker = opened.worker();
    opened.execute(&mut worker, &Command::Set(Set::new(key("first"), ""))).unwrap();
    assert!(engine.set(opened.clone()).is_ok());
    opened.flush(1).unwrap();

    assert!(opened.get_with(&mut worker, b"first", |found| found.is_some()));
    opened.get_with(&mut worker, b"late", |found| found.is_some())
}

#[test]
fn commit_made_during_an_fsync_is_not_published_by_it() {
    assert!(!is_seen_too_early());
    inject(Some(Fault::VisibleIsLast));
    assert!(is_seen_too_early(), "the injected bug must be detected");
}
