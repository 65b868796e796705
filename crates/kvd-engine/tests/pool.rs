//! Tests stores that share a memory limit.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use kvd_engine::{Buffers, Config, Engine, MemoryPolicy, MemoryPool};
use kvd_types::{Command, Delete, Error, Key, Reply, Revision, Set};

const POOL_BYTES: u64 = 4 << 20;
const SHARE_BYTES: u64 = POOL_BYTES / 4;
const WATCH_BYTES: u64 = 256 << 10;

fn open_two(memory_policy: MemoryPolicy) -> [Engine; 2] {
    let memory_pool = Some(MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default()));
    let config = Config { memory_pool, memory_bytes_max: SHARE_BYTES, memory_policy, ..Config::default() };
    [Engine::open(config.clone()), Engine::open(config)]
}

fn open_in(pool: MemoryPool) -> Engine {
    Engine::open(Config { memory_pool: Some(pool), memory_bytes_max: SHARE_BYTES, ..Config::default() })
}

fn set(engine: &Engine, number: u64, len: usize) -> Result<Reply, Error> {
    let key = Key::new(number.to_string().into_bytes()).unwrap();
    engine.execute(&mut engine.worker(), &Command::Set(Set::new(key, vec![0; len])))
}

fn fill(engine: &Engine) {
    let refusal = (0..).find_map(|number| set(engine, number, 1_000).err());
    assert!(matches!(refusal, Some(Error::MemoryFull { max: POOL_BYTES, .. })), "{refusal:?}");
}

fn settled_bytes(engine: &Engine) -> u64 {
    while engine.maintain(&mut engine.worker()) {}
    engine.stats().totals.memory_bytes()
}

#[test]
fn one_store_can_use_the_whole_pool() {
    let [large, small] = open_two(MemoryPolicy::Reject);
    fill(&large);
    assert!(settled_bytes(&large).abs_diff(POOL_BYTES) < 10_000);
    assert!(matches!(set(&small, 0, 20_000), Err(Error::MemoryFull { .. })));
    assert!(small.is_refusing_for_memory());

    drop(large);
    assert!(!small.is_refusing_for_memory());
    set(&small, 0, 2 * SHARE_BYTES as usize).unwrap();
}

#[test]
fn buffers_do_not_make_a_cache_wait_for_other_stores() {
    let buffers = Buffers::default();
    let pool = MemoryPool::new(POOL_BYTES, WATCH_BYTES, buffers.clone());
    pool.set_other_nodes(0, true);
    let config = Config {
        memory_pool: Some(pool),
        memory_bytes_max: SHARE_BYTES,
        memory_policy: MemoryPolicy::Evict,
        ..Config::default()
    };
    let engine = Engine::open(config);
    engine.withhold_memory(POOL_BYTES - SHARE_BYTES);
    buffers.add(POOL_BYTES / 2);

    for number in 0..1_000 {
        set(&engine, number, 1_000).unwrap();
    }
    assert!(settled_bytes(&engine) <= SHARE_BYTES / 2);
}

#[test]
fn withheld_memory_stays_unused() {
    let [engine, _] = open_two(MemoryPolicy::Reject);
    engine.withhold_memory(POOL_BYTES / 2);
    fill(&engine);
    assert!(settled_bytes(&engine).abs_diff(POOL_BYTES / 2) < 10_000);
}

#[test]
fn memory_that_is_reserved_for_a_loading_store_counts_once() {
    let pool = MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default());
    let reservation = pool.reservation();
    reservation.reserve(POOL_BYTES / 2);
    let serving = open_in(pool);
    let loading = open_in(reservation.pool());
    set(&loading, 0, POOL_BYTES as usize / 4).unwrap();
    settled_bytes(&loading);

    fill(&serving);
    assert!(settled_bytes(&serving).abs_diff(POOL_BYTES / 2) < 10_000);
}

#[test]
fn a_reservation_outlives_its_store() {
    let pool = MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default());
    let reservation = pool.reservation();
    let serving = open_in(pool);
    let closed = open_in(reservation.pool());
    set(&closed, 0, POOL_BYTES as usize / 2).unwrap();
    let closed_bytes = settled_bytes(&closed);
    drop(closed);

    fill(&serving);
    assert!((settled_bytes(&serving) + closed_bytes).abs_diff(POOL_BYTES) < 10_000);

    let reopened = open_in(reservation.pool());
    set(&reopened, 0, POOL_BYTES as usize / 4).unwrap();
    settled_bytes(&reopened);
    assert!(matches!(set(&serving, u64::MAX, 100_000), Err(Error::MemoryFull { .. })));

    reservation.reserve(0);
    set(&serving, u64::MAX, 100_000).unwrap();
}

#[test]
fn a_store_in_service_counts_in_addition_to_the_withheld_memory() {
    let [engine, other] = open_two(MemoryPolicy::Reject);
    engine.withhold_memory(POOL_BYTES / 2);
    set(&other, 0, POOL_BYTES as usize / 4).unwrap();
    let other_bytes = settled_bytes(&other);

    fill(&engine);
    assert!((settled_bytes(&engine) + other_bytes).abs_diff(POOL_BYTES / 2) < 10_000);
}

#[test]
fn a_cache_takes_its_share_back_from_a_larger_one() {
    let [large, small] = open_two(MemoryPolicy::Evict);
    for number in 0..5_000 {
        set(&large, number, 1_000).unwrap();
    }
    assert!(settled_bytes(&large) > POOL_BYTES * 9 / 10);

    for number in 0..900 {
        set(&small, number, 1_000).unwrap();
        settled_bytes(&large);
    }
    assert_eq!(small.stats().totals.keys, 900);
    assert!(settled_bytes(&small) + settled_bytes(&large) <= POOL_BYTES);
}

/// Opens two stores that keep history. The second one has been maintained, and then nearly fills the pool.
fn open_two_with_history() -> [Engine; 2] {
    let memory_pool = Some(MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default()));
    let config = Config { memory_pool, memory_bytes_max: SHARE_BYTES, history: 1, ..Config::default() };
    let [writer, other] = [Engine::open(config.clone()), Engine::open(config)];

    settled_bytes(&other);
    for number in 0..38 {
        set(&other, number, 100_000).unwrap();
    }
    [writer, other]
}

fn start_large_write(engine: &Engine) -> Receiver<Result<Reply, Error>> {
    let engine = engine.clone();
    let (sender, receiver) = channel();
    thread::spawn(move || sender.send(set(&engine, 0, SHARE_BYTES as usize)));
    receiver
}

#[test]
fn a_write_waits_until_other_stores_have_dropped_their_history() {
    let [writer, other] = open_two_with_history();
    for number in 0..38 {
        let key = Key::new(number.to_string().into_bytes()).unwrap();
        other.execute(&mut other.worker(), &Command::Delete(Delete::new(key))).unwrap();
    }

    let write = start_large_write(&writer);
    assert_eq!(write.recv_timeout(Duration::from_millis(1_500)), Err(RecvTimeoutError::Timeout));

    settled_bytes(&other);
    write.recv().unwrap().unwrap();
}

#[test]
fn a_write_waits_while_a_loading_store_overfills_the_pool_with_its_history() {
    let pool = MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default());
    let reservation = pool.reservation();
    let config = Config { memory_pool: Some(pool), memory_bytes_max: SHARE_BYTES, history: 1, ..Config::default() };
    let writer = Engine::open(config);
    set(&writer, 1, 100_000).unwrap();
    reservation.reserve(POOL_BYTES + SHARE_BYTES);

    let write = start_large_write(&writer);
    assert_eq!(write.recv_timeout(Duration::from_millis(500)), Err(RecvTimeoutError::Timeout));

    reservation.reserve(0);
    write.recv().unwrap().unwrap();
}

#[test]
fn a_write_is_refused_once_other_stores_have_nothing_to_drop() {
    for is_closed in [false, true] {
        let [writer, other] = open_two_with_history();
        if is_closed {
            other.close();
        }

        let started = Instant::now();
        let write = start_large_write(&writer);
        let written = loop {
            if !is_closed {
                settled_bytes(&other);
            }
            if let Ok(written) = write.recv_timeout(Duration::from_millis(10)) {
                break written;
            }
        };
        assert!(matches!(written, Err(Error::MemoryFull { .. })), "{written:?}");
        assert!(started.elapsed() < Duration::from_secs(5), "the write waited for the whole timeout");
    }
}

/// Writes `count` values of 1,000 bytes to one key, and returns the revision of the first.
fn burst(engine: &Engine, count: usize) -> Revision {
    // A store without a journal retains commits from its first watch on.
    let first = Revision(engine.watch(None).unwrap().position().0 + 1);
    for _ in 0..count {
        set(engine, 0, 1_000).unwrap();
        engine.flush(0).unwrap();
    }
    first
}

fn retained_bytes(engine: &Engine) -> u64 {
    engine.stats().totals.watch_bytes
}

#[test]
fn the_stores_retain_the_newest_commits_of_the_pool() {
    let [idle, busy] = open_two(MemoryPolicy::Reject);
    let old = burst(&idle, 200);
    assert!(retained_bytes(&idle) > SHARE_BYTES / 8 && idle.watch(Some(old)).is_ok());

    let new = burst(&busy, 200);
    assert!(busy.watch(Some(new)).is_ok() && idle.watch(Some(old)).is_err());
    assert!((retained_bytes(&idle) + retained_bytes(&busy)).abs_diff(WATCH_BYTES) <= 16 << 10);

    burst(&busy, 100);
    assert!(busy.watch(Some(new)).is_err());
    assert_eq!(retained_bytes(&idle), 0);
    assert!(idle.watch(Some(Revision(idle.revision().0 + 1))).is_ok(), "a watch that was up to date cannot resume");
}

#[test]
fn a_lower_limit_drops_the_commits_beyond_an_eighth_of_the_pool() {
    let pool = MemoryPool::new(POOL_BYTES, u64::MAX, Buffers::default());
    let engine = open_in(pool.clone());
    burst(&engine, 1_000);
    assert!(retained_bytes(&engine).abs_diff(POOL_BYTES / 8) <= 16 << 10);

    pool.set_limit(POOL_BYTES / 2);
    assert!(retained_bytes(&engine).abs_diff(POOL_BYTES / 16) <= 16 << 10);
}

#[test]
fn retained_commits_count_towards_the_pool_until_a_write_needs_their_memory() {
    let [watched, other] = open_two(MemoryPolicy::Reject);
    burst(&watched, 300);
    settled_bytes(&watched);
    set(&other, 0, (POOL_BYTES - WATCH_BYTES / 2) as usize).unwrap();
    assert!(retained_bytes(&watched) < WATCH_BYTES / 2);

    let [watched, other] = open_two(MemoryPolicy::Reject);
    burst(&watched, 300);
    settled_bytes(&watched);
    fill(&other);
    assert!(settled_bytes(&other).abs_diff(POOL_BYTES - WATCH_BYTES) < 32 << 10);
}

#[test]
fn a_busy_cache_keeps_its_keys_although_its_commits_exceed_its_share() {
    let share_bytes = POOL_BYTES / 32;
    let memory_pool = Some(MemoryPool::new(POOL_BYTES, WATCH_BYTES, Buffers::default()));
    let memory_policy = MemoryPolicy::Evict;
    let config = Config { memory_pool, memory_bytes_max: share_bytes, memory_policy, ..Config::default() };
    let [busy, large] = [Engine::open(config.clone()), Engine::open(config)];
    for number in 0..5_000 {
        set(&large, number, 1_000).unwrap();
    }
    for number in 0..20 {
        set(&busy, number, 1_000).unwrap();
    }

    burst(&busy, 300);
    assert!(settled_bytes(&busy) > share_bytes);
    assert_eq!(busy.stats().totals.keys, 20);
    assert!(settled_bytes(&large) + settled_bytes(&busy) < POOL_BYTES + (32 << 10));
}
