//! Tests a disk that fails or fills up under a running store: which writes are rejected, which have an unknown outcome,
//! what keeps working, and that the store resumes once space is freed.

use std::io::ErrorKind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use kvd_engine::{Config, Engine, Pause, Schedule, Worker};
use kvd_failpoints::{Fault, inject};
use kvd_journal::{Disk, Error as JournalError, Policy};
use kvd_testkit::disk::{Call, SimDisk};
use kvd_types::*;
use rustix::io::Errno;

use crate::durable::life::{compare, key, open, open_with, options, replica};
use crate::durable::start::Busy;

fn set(engine: &Engine, worker: &mut Worker, name: &str, len: usize) -> Result<Revision, Error> {
    let command = Command::Set(Set::new(key(name), vec![7; len]));
    match engine.execute(worker, &command)? {
        Reply::Set { revision, .. } => Ok(revision),
        other => panic!("{other:?}"),
    }
}

fn exists(engine: &Engine, worker: &mut Worker, name: &str) -> bool {
    engine.get_with(worker, name.as_bytes(), |found| found.is_some())
}

/// A waker that counts its wake-ups.
#[derive(Default)]
struct Woken(AtomicUsize);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed); // only one thread accesses the counter
    }
}

/// Simulates a flusher that follows the contract: it runs after each commit, and at the time that the previous flush
/// returned.
#[test]
fn commits_are_synced_within_the_fsync_interval() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Interval(1000)), 1).unwrap();
    let mut worker = engine.worker();
    let mut due_ms = None;
    let mut waiting = Vec::new();

    for now_ms in 1..20_000 {
        // Write rarely, so that some commits arrive soon after an fsync and must wait for the next one.
        if now_ms % 883 == 0 {
            waiting.push((now_ms, set(&engine, &mut worker, "a", 1).unwrap()));
        } else if due_ms != Some(now_ms) {
            continue;
        }

        due_ms = engine.flush(now_ms).unwrap().due_ms;
        let durable = engine.durability().unwrap().durable;
        waiting.retain(|(_, revision)| *revision > durable);
        assert_eq!(due_ms.is_some(), !waiting.is_empty());
        assert!(waiting.iter().all(|(since_ms, _)| due_ms <= Some(since_ms + 1000)), "{waiting:?}, {due_ms:?}");
    }
}

#[test]
fn response_waits_for_fsync_and_is_woken() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    let revision = set(&engine, &mut worker, "a", 1).unwrap();
    assert_eq!(worker.position().revision(), revision);
    assert!(!exists(&engine, &mut worker, "a"), "the write is not durable yet");

    let woken = Arc::new(Woken::default());
    let waker = Waker::from(Arc::clone(&woken));
    let mut context = Context::from_waker(&waker);
    let mut response = pin!(engine.reached(worker.position()));
    let mut cancelled = Box::pin(engine.reached(worker.position()));
    for _ in 0..2 {
        assert_eq!(response.as_mut().poll(&mut context), Poll::Pending);
        assert_eq!(cancelled.as_mut().poll(&mut context), Poll::Pending);
    }
    drop(cancelled);

    assert_eq!(engine.flush(1).unwrap().commits, 1);
    // Relaxed: only one thread accesses the counter.
    assert_eq!(woken.0.load(Ordering::Relaxed), 1, "only the remaining waiter is woken, and only once");
    assert_eq!(response.as_mut().poll(&mut context), Poll::Ready(Ok(())));
    assert_eq!(engine.wait(revision.into()), Ok(()));
    assert!(exists(&engine, &mut worker, "a"));
    assert_eq!(worker.position().revision(), revision, "a successful get does not change the position");
}

#[test]
fn rejected_writes_wait_for_fsync_but_reads_do_not() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    let revision = set(&engine, &mut worker, "a", 1).unwrap();

    let run = |worker: &mut Worker, command| (engine.execute(worker, &command).is_ok(), worker.position().revision());
    assert_eq!(run(&mut worker, Command::Get { key: key("a") }), (true, Revision(0)));
    let absent = Set { condition: Condition::Absent, ..Set::new(key("a"), "") };
    assert_eq!(run(&mut worker, Command::Set(absent)), (false, revision));
    assert_eq!(run(&mut worker, Command::Delete(Delete::new(key("b")))), (true, revision));
    let deletes = vec![Delete::new(key("a")), Delete::new(key("b"))];
    assert_eq!(run(&mut worker, Command::MultiDelete { deletes, require_all: true }), (false, revision));
    assert_eq!(run(&mut worker, Command::MultiSet { sets: Vec::new() }), (false, Revision(0)));

    assert_eq!(engine.update().unwrap().position().revision(), revision);
    assert_eq!(engine.view().unwrap().revision(), Revision(0));
}

#[test]
fn failed_fsync_rejects_writes_but_serves_reads() {
    for call in [Call::Sync, Call::Write] {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
        let mut worker = engine.worker();
        set(&engine, &mut worker, "a", 1).unwrap();
        engine.flush(1).unwrap();

        let unknown = set(&engine, &mut worker, "b", 1).unwrap();
        disk.fail(call, 0, ErrorKind::Other);
        assert!(matches!(engine.flush(2), Err(JournalError::Io { .. })));
        assert_eq!(engine.wait(unknown.into()), Err(Error::OutcomeUnknown));

        assert_eq!(set(&engine, &mut worker, "c", 1), Err(Error::JournalFailed));
        assert_eq!(worker.position().revision(), Revision(0), "the rejection does not depend on any data");
        let clear = engine.execute(&mut worker, &Command::Clear);
        assert_eq!(clear, Err(Error::JournalFailed));
        assert!(exists(&engine, &mut worker, "a"));
        assert!(!exists(&engine, &mut worker, "b"), "readers must not see writes that can be lost");
        assert!(engine.durability().unwrap().failure.is_some());
        assert!(engine.flush(3).is_err() && engine.mark(3).is_err(), "the fsync must not be retried");

        engine.close();
        assert!(engine.finish(4).is_err(), "the shutdown must not count as clean");
        drop((engine, worker));
        disk.restart();

        let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
        assert!(exists(&engine, &mut engine.worker(), "a"));
        assert!(!exists(&engine, &mut engine.worker(), "c"), "the write was rejected");
    }
}

#[test]
fn detects_readers_seeing_writes_that_can_be_lost() {
    let is_visible = || {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
        let mut worker = engine.worker();
        set(&engine, &mut worker, "a", 1).unwrap();
        disk.fail(Call::Sync, 0, ErrorKind::Other);
        engine.flush(1).unwrap_err();
        exists(&engine, &mut worker, "a")
    };

    assert!(!is_visible());
    inject(Some(Fault::FailureShowsAll));
    assert!(is_visible(), "the injected bug must be detected");
}

#[test]
fn failed_directory_fsync_during_a_snapshot_rejects_writes() {
    // Fail the directory fsync that makes the first snapshot file durable, or the directory fsync before the second
    // snapshot purges old files.
    for nth in [0, 2] {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
        let mut worker = engine.worker();
        set(&engine, &mut worker, "before", 1).unwrap();
        engine.flush(0).unwrap();
        let snapshot = |worker: &mut Worker| {
            let mut run = engine.begin_snapshot(worker)?.unwrap();
            while run.advance(worker, 64)? {}
            run.finish(0)
        };

        disk.fail(Call::SyncDir, nth, ErrorKind::Other);
        if nth > 0 {
            snapshot(&mut worker).unwrap();
            set(&engine, &mut worker, "between", 1).unwrap();
        }

        let error = snapshot(&mut worker).unwrap_err();
        assert_eq!(error.code(), "journal-failed", "{error}");

        assert!(engine.durability().unwrap().failure.is_some_and(|cause| cause.contains("fsync the directory")));
        assert_eq!(set(&engine, &mut worker, "after", 1), Err(Error::JournalFailed));
        assert!(snapshot(&mut worker).is_err());
        assert!(exists(&engine, &mut worker, "before"), "reads must still work");
    }
}

#[test]
fn panic_in_the_journal_writer_fails_the_journal() {
    let is_due = Arc::new(AtomicBool::new(false));
    let due = Arc::clone(&is_due);
    let meanwhile = Arc::new(move || {
        let is_due = due.load(Ordering::Relaxed); // Relaxed: the threads never run concurrently.
        assert!(!is_due, "simulated bug");
    });
    let busy = Busy { disk: SimDisk::new(), meanwhile };
    let (engine, _) =
        Engine::recover(Config::default(), Arc::new(busy.clone()), options(Policy::Always), 0, 1, &|_| {}).unwrap();
    let mut worker = engine.worker();

    set(&engine, &mut worker, "a", 1).unwrap();
    engine.flush(1).unwrap();
    let unknown = set(&engine, &mut worker, "b", 1).unwrap();

    is_due.store(true, Ordering::Relaxed); // Relaxed: the threads never run concurrently.
    let flusher_engine = engine.clone();
    std::thread::spawn(move || flusher_engine.flush(2)).join().unwrap_err();
    is_due.store(false, Ordering::Relaxed); // Relaxed: the threads never run concurrently.

    assert_eq!(engine.wait(unknown.into()), Err(Error::OutcomeUnknown));
    assert_eq!(set(&engine, &mut worker, "c", 1), Err(Error::JournalFailed));
    assert!(exists(&engine, &mut worker, "a") && !exists(&engine, &mut worker, "b"));
    assert!(engine.durability().unwrap().failure.is_some());

    engine.close();
    assert!(engine.finish(3).is_err(), "the shutdown must not count as clean");
    drop((engine, worker));
    let (engine, _) = open(&busy.disk, options(Policy::Always), 1).unwrap();
    assert!(exists(&engine, &mut engine.worker(), "a"));
}

#[test]
fn snapshot_supersedes_a_damaged_segment() {
    // Damage either a record or the file header. The purge reads that header to decide which files it can delete.
    for damage in [5000..5001, 0..1] {
        let disk = SimDisk::new();
        let options = kvd_journal::Options { segment_bytes: 1 << 20, ..options(Policy::Always) };
        let (engine, _) = open(&disk, options, 1).unwrap();
        let mut worker = engine.worker();
        let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
        let mut snapshot = |name: &str| {
            set(&engine, &mut worker, name, 4000).unwrap();
            schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 0).unwrap().unwrap().purged
        };
        assert_eq!(snapshot("before").damaged, []);

        let damaged = disk.names().into_iter().rfind(|name| name.ends_with(".journal")).unwrap();
        disk.make_unreadable(&damaged, damage);
        let purged = snapshot("at once");
        assert!(purged.damaged.iter().any(|(file, _)| *file == damaged), "{purged:?}");

        let killed = disk.fork();
        killed.remove(&damaged).unwrap();
        let (other, _) = open(&killed, options, 1).unwrap();
        assert!(exists(&other, &mut other.worker(), "before") && exists(&other, &mut other.worker(), "at once"));
        assert_eq!(snapshot("later").removed.last(), Some(&damaged));
    }
}

#[test]
fn snapshot_replaces_externally_deleted_files() {
    let files = |disk: &SimDisk, suffix: &str| {
        disk.names().into_iter().filter(|name| name.ends_with(suffix)).collect::<Vec<_>>()
    };
    let remove = |disk: &SimDisk, names: &[String]| {
        for name in names {
            disk.remove(name).unwrap();
        }
    };
    let cut = |disk: &SimDisk, name: &String| disk.truncate(name, 0).unwrap();
    let faults: [&dyn Fn(&SimDisk); 5] = [
        &|disk| remove(disk, &files(disk, ".journal")[..1]),
        &|disk| remove(disk, &files(disk, ".snapshot")),
        &|disk| {
            for name in &files(disk, ".snapshot") {
                cut(disk, name);
            }
        },
        &|disk| cut(disk, files(disk, ".journal").last().unwrap()),
        &|disk| disk.remove(files(disk, ".journal").last().unwrap()).unwrap(),
    ];

    for (number, fault) in faults.into_iter().enumerate() {
        let disk = SimDisk::new();
        // Segments that are kept for watches would make up for the lost snapshots.
        let config = Config { watch_bytes: 0, ..Config::default() };
        let (engine, _) = open_with(config, &disk, options(Policy::Always), 0, 1).unwrap();
        let mut worker = engine.worker();
        let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);

        let snapshots = if [1, 2].contains(&number) { 3 } else { 0 };
        for round in 0..=snapshots {
            for number in 0..20 {
                set(&engine, &mut worker, &format!("{round} {number}"), 400).unwrap();
            }
            if round < snapshots {
                schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 0).unwrap().unwrap();
            }
        }
        engine.flush(1).unwrap();
        assert!(!schedule.is_due(&engine, 1_000));

        fault(&disk);
        assert!(schedule.is_due(&engine, 2_000));
        let result = schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 1).unwrap().unwrap();
        assert!(!result.purged.damaged.is_empty());
        assert!(!schedule.is_due(&engine, 3_000));

        let (other, _) = open(&disk.fork(), options(Policy::Always), 1).unwrap();
        assert_eq!(other.stats().totals.keys, 20 * (snapshots + 1));
    }
}

#[test]
fn deleted_segment_is_detected_without_writes() {
    for policy in [Policy::Always, Policy::Off] {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(policy), 1).unwrap();
        engine.flush(1).unwrap();
        engine.mark(1).unwrap();
        engine.mark(2).unwrap();

        for name in disk.names() {
            disk.remove(&name).unwrap();
        }
        assert!(engine.lost_file().is_none(), "the store has no data yet");
        assert_eq!(disk.names().len(), 1, "the journal continues in a new segment");
    }
}

#[test]
fn writes_after_a_deleted_segment_are_not_durable_until_a_snapshot() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
    set(&engine, &mut worker, "before", 1).unwrap();
    engine.flush(1).unwrap();

    for name in disk.names() {
        disk.remove(&name).unwrap();
    }
    assert!(engine.lost_file().is_some());
    for name in ["during", "after"] {
        set(&engine, &mut worker, name, 1).unwrap();
        engine.flush(2).unwrap();
        assert!(!exists(&engine, &mut worker, name), "recovery would not find this write");
        assert!(open(&disk.fork(), options(Policy::Always), 1).is_err());
    }

    assert!(schedule.is_due(&engine, 1_000));
    schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 2).unwrap().unwrap();
    engine.flush(3).unwrap();
    assert!(!schedule.is_due(&engine, 2_000));

    set(&engine, &mut worker, "later", 1).unwrap();
    engine.flush(4).unwrap();
    let (other, _) = open(&disk.fork(), options(Policy::Always), 1).unwrap();
    for name in ["before", "during", "after", "later"] {
        assert!(exists(&engine, &mut worker, name) && exists(&other, &mut other.worker(), name), "{name}");
    }
}

#[test]
fn full_disk_rejects_writes_accepts_deletes_and_recovers() {
    for policy in [Policy::Always, Policy::Interval(1)] {
        let disk = SimDisk::new();
        let (engine, _) = open(&disk, options(policy), 1).unwrap();
        let mut worker = engine.worker();

        disk.set_capacity(disk.used());
        let mut count = 0;
        let refused = loop {
            match set(&engine, &mut worker, "a", 100) {
                Ok(_) => count += 1,
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, Error::DiskFull { .. }), "{refused}");
        assert!(count > 5 && engine.durability().unwrap().is_full);
        assert!(matches!(set(&engine, &mut worker, "refused", 1000), Err(Error::DiskFull { .. })));

        engine.execute(&mut worker, &Command::Delete(Delete::new(key("a")))).expect("space is reserved for deletes");
        engine.flush(5).unwrap();
        assert!(!exists(&engine, &mut worker, "a") && !exists(&engine, &mut worker, "refused"));

        disk.set_capacity(u64::MAX);
        engine.flush(6).unwrap();
        assert!(!engine.durability().unwrap().is_full);
        set(&engine, &mut worker, "b", 1000).unwrap();

        engine.close();
        engine.finish(7).unwrap();
        drop((engine, worker));
        let (report, state) = replica(&disk, options(policy)).unwrap();
        assert!(report.clean && report.cut.is_none(), "{report:?}");
        assert_eq!(state.keys().collect::<Vec<_>>(), [b"b"]);
    }
}

#[test]
fn unwritten_commit_has_an_unknown_outcome_until_space_is_freed() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    let in_flight = set(&engine, &mut worker, "in flight", 1).unwrap();

    disk.fail(Call::Write, 0, ErrorKind::StorageFull);
    engine.flush(1).unwrap();
    assert_eq!(engine.wait(in_flight.into()), Err(Error::OutcomeUnknown), "waiters must be released");
    assert!(!exists(&engine, &mut worker, "in flight"));
    assert!(matches!(set(&engine, &mut worker, "refused", 1), Err(Error::DiskFull { .. })));
    let durability = engine.durability().unwrap();
    assert!(durability.is_full && matches!(durability.pause, Some(Pause::Unwritten(_))), "{durability:?}");

    engine.flush(2).unwrap();
    assert_eq!((engine.wait(in_flight.into()), engine.durability().unwrap().pause), (Ok(()), None));

    let after = set(&engine, &mut worker, "after", 1).unwrap();
    engine.flush(3).unwrap();
    assert_eq!(engine.wait(after.into()), Ok(()));
    let (other, _) = open(&disk.after_power_cut(1), options(Policy::Always), 1).unwrap();
    assert_eq!(other.stats().totals.keys, 2);
}

#[test]
fn pause_reason_is_set_before_waiters_are_woken() {
    struct PauseProbe(Engine, AtomicBool);
    impl Wake for PauseProbe {
        fn wake(self: Arc<Self>) {
            let has_reason = matches!(self.0.durability().unwrap().pause, Some(Pause::Unwritten(_)));
            self.1.store(has_reason, Ordering::Relaxed); // only one thread accesses the flag
        }
    }

    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let in_flight = set(&engine, &mut engine.worker(), "in flight", 1).unwrap();
    let probe = Arc::new(PauseProbe(engine.clone(), AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&probe));
    let reached = pin!(engine.reached(in_flight.into()));
    assert!(reached.poll(&mut Context::from_waker(&waker)).is_pending());

    disk.fail(Call::Write, 0, ErrorKind::StorageFull);
    engine.flush(1).unwrap();
    assert!(probe.1.load(Ordering::Relaxed)); // only one thread accesses the flag
}

#[test]
fn running_out_of_file_descriptors_rejects_writes_temporarily() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();

    for nth in 0..10 {
        disk.fail(Call::Create, nth, Errno::MFILE);
    }
    assert_eq!(set(&engine, &mut worker, "refused", 100_000), Err(Error::Shortage));
    let pause = engine.durability().unwrap().pause;
    assert!(matches!(&pause, Some(Pause::System(reason)) if reason.contains("LimitNOFILE")), "{pause:?}");
    engine.execute(&mut worker, &Command::Delete(Delete::new(key("refused")))).unwrap();

    disk.restart();
    set(&engine, &mut worker, "after", 100_000).unwrap();
    engine.flush(1).unwrap();
    assert!(engine.durability().unwrap().pause.is_none() && exists(&engine, &mut worker, "after"));
}

#[test]
fn start_on_a_full_disk_serves_reads_and_accepts_writes_once_space_is_freed() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    set(&engine, &mut engine.worker(), "before", 1).unwrap();
    engine.flush(1).unwrap();
    drop(engine);

    disk.restart();
    disk.set_capacity(0);
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();
    let mut schedule = Schedule::new(u64::MAX, Duration::MAX, 0);
    assert!(exists(&engine, &mut worker, "before"));
    assert!(matches!(engine.durability().unwrap().pause, Some(Pause::Space(_))));
    assert!(matches!(set(&engine, &mut worker, "refused", 1), Err(Error::DiskFull { .. })));

    // A little free space is not enough for a snapshot, because the journal has not recorded the current revision yet.
    disk.set_capacity(disk.used() + 4096);
    let refused = schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 0).unwrap_err();
    assert!(matches!(refused, JournalError::DiskFull { .. }), "{refused}");
    open(&disk.fork(), options(Policy::Always), 1).unwrap();

    disk.set_capacity(u64::MAX);
    engine.flush(2).unwrap();
    let after = set(&engine, &mut worker, "after", 1).unwrap();
    engine.flush(3).unwrap();
    assert_eq!((engine.wait(after.into()), engine.durability().unwrap().pause), (Ok(()), None));

    schedule.take_snapshot(&engine, &mut worker, &|| true, &|| 0).unwrap().unwrap();
    engine.close();
    engine.finish(4).unwrap();
    let (report, state) = replica(&disk, options(Policy::Always)).unwrap();
    assert!(report.clean && state.len() == 2, "{report:?}");
}

#[test]
fn commit_above_the_journal_size_limit_is_rejected() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    let mut worker = engine.worker();

    // All keys share one buffer, so the value is never copied.
    let value = bytes::Bytes::from(vec![0; 60 << 20]);
    let set = |number: usize| Set::new(Key::new(format!("{number}").into_bytes()).unwrap(), value.clone());
    let sets = (0..40).map(set).collect();

    let refused = engine.execute(&mut worker, &Command::MultiSet { sets }).unwrap_err();
    assert!(matches!(refused, Error::LimitExceeded(_)), "{refused}");
    assert_eq!(engine.stats().revision, Revision(0));
}

#[test]
fn large_and_small_commits_can_alternate() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Interval(100)), 1).unwrap();
    let mut worker = engine.worker();
    for round in 0..20 {
        set(&engine, &mut worker, "a", 100_000).unwrap();
        set(&engine, &mut worker, "b", 10).unwrap();
        engine.flush(round).unwrap();
    }

    engine.close();
    engine.finish(21).unwrap();
    drop((engine, worker));

    let (report, state) = replica(&disk, options(Policy::Always)).unwrap();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    assert_eq!(report.last, Revision(40));
    compare(&engine, &mut engine.worker(), &state, 21).unwrap();
}

#[test]
fn idle_store_can_restart_on_a_full_disk_and_serve_reads() {
    let disk = SimDisk::new();
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    set(&engine, &mut engine.worker(), "a", 1).unwrap();
    engine.flush(0).unwrap();
    drop(engine);

    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    engine.mark(1).unwrap();
    drop(engine);

    // Simulate other processes filling the disk, including any space that the journal segment releases.
    disk.set_capacity(0);
    let (engine, _) = open(&disk, options(Policy::Always), 1).unwrap();
    assert_eq!(engine.stats().totals.keys, 1);
    assert!(matches!(set(&engine, &mut engine.worker(), "b", 1), Err(Error::DiskFull { .. })));
}
