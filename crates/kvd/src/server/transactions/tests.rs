//! What commits came to must not fill the memory.

use kvd_engine::Config;

use super::*;

/// Commits so many transactions, one after the other.
fn commit(transactions: &Arc<Transactions>, engine: &Engine, count: usize) -> Vec<Name> {
    let mut worker = engine.worker();
    let mut commit = || {
        let name = transactions.begin(engine, Mode::ReadWrite, None, Owner::default()).unwrap().name;
        let Ok(Committing::Leased(lease)) = transactions.commit(name) else { panic!("it was not committed yet") };
        lease.commit(engine, &mut worker);
        name
    };
    (0..count).map(|_| commit()).collect()
}

#[test]
fn what_commits_came_to_is_counted_bounded_and_forgotten() {
    const MEMORY_BYTES: usize = 1 << 20;
    let (engine, buffers) = (Engine::open(Config::default()), Buffers::default());
    let transactions = Arc::new(Transactions::new(&Limits::DEFAULT, Some(MEMORY_BYTES), buffers.clone()));
    commit(&transactions, &engine, 10);
    assert_eq!(buffers.bytes(), 10 * OVERHEAD_BYTES as u64);

    let ids = commit(&transactions, &engine, 1_000);
    assert_eq!(buffers.bytes(), (MEMORY_BYTES / OUTCOME_SHARE) as u64, "no more than their share");
    assert!(matches!(transactions.commit(ids[999]), Ok(Committing::Ended(_))), "the newest are kept");
    assert!(transactions.commit(ids[0]).is_err());

    transactions.sweep(Instant::now() + 2 * OUTCOME_KEPT);
    assert_eq!(buffers.bytes(), 0);
}
