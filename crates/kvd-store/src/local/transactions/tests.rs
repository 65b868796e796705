//! Tests the idle timeout, and that retained commit outcomes use bounded memory.

use kvd_engine::Config;

use super::outcomes::{MEMORY_SHARE, OUTCOME_KEPT};
use super::*;

/// Opens and commits `count` transactions in sequence.
fn commit(transactions: &Arc<Transactions>, engine: &Engine, count: usize) -> Vec<TransactionKey> {
    let mut worker = engine.worker();
    let mut commit = || {
        let name = transactions.begin(engine, Mode::ReadWrite, None, Owner::default()).unwrap().name;
        let Ok(Committing::Leased(lease)) = transactions.commit(name) else { panic!("expected an open transaction") };
        lease.into_commit()(engine, &mut worker).unwrap();
        name
    };
    (0..count).map(|_| commit()).collect()
}

#[test]
fn commit_outcomes_are_counted_bounded_and_expired() {
    const MEMORY_BYTES: usize = 1 << 20;
    let engine = Engine::open(Config::default());
    let buffers = Buffers::default();
    let transactions = Arc::new(Transactions::new(&Limits::DEFAULT, Some(MEMORY_BYTES), buffers.clone()));
    commit(&transactions, &engine, 10);
    assert_eq!(buffers.bytes(), 10 * OVERHEAD_BYTES as u64);

    let ids = commit(&transactions, &engine, 1_000);
    assert_eq!(buffers.bytes(), (MEMORY_BYTES / MEMORY_SHARE) as u64, "outcomes stay within their share");
    assert!(matches!(transactions.commit(ids[999]), Ok(Committing::Ended(_))), "the newest are kept");
    assert!(transactions.commit(ids[0]).is_err());

    transactions.sweep(Instant::now() + 2 * OUTCOME_KEPT);
    assert_eq!(buffers.bytes(), 0);
}

#[test]
fn transaction_is_not_idle_while_its_request_arrives() {
    let engine = Engine::open(Config::default());
    let limits = Limits::DEFAULT;
    let transactions = Transactions::new(&limits, None, Buffers::default());
    let name = transactions.begin(&engine, Mode::ReadWrite, None, Owner::default()).unwrap().name;
    let later = Instant::now() + 2 * limits.transaction_idle_timeout;

    let arrival = transactions.note_arrival(name);
    transactions.sweep(later);
    assert_eq!(transactions.open(), 1);

    drop(arrival);
    transactions.sweep(later);
    assert_eq!(transactions.open(), 0);
}
