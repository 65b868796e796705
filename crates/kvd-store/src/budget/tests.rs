//! Tests a budget against a simulated process, with a paused clock.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use kvd_engine::Buffers;
use kvd_types::scratch;
use tokio::time::{Instant, sleep, timeout};

use super::account::{Account, Charge};
use super::claims::{Claims, Delegation, claim};
use super::sizes::{SMALL_BYTES, Sizes, TURN_BYTES_MAX};
use super::{Budget, Process, Purpose, ROOM_TIMEOUT, SETTLE_TIMEOUT};

const MIB: usize = 1 << 20;

/// A full server. Its clients share 18 MiB, and the process has free memory for 60 MiB.
const FULL: Sizes = Sizes {
    memory_max: 120 * MIB,
    bound: 202 * MIB,
    evictable: 0,
    resident: 130 * MIB,
    stored: 120 * MIB,
    held_elsewhere: 0,
};
const SHARED_BYTES: usize = 18 * MIB;

/// A budget, and the resident memory that it measures.
struct Server {
    budget: &'static Budget,
    process: Arc<Process>,
    resident: Arc<AtomicUsize>,
}

impl Server {
    fn full() -> Server {
        let resident = Arc::new(AtomicUsize::new(FULL.resident));
        let measured = Arc::clone(&resident);
        let process = Process::new(move |_| measured.load(Ordering::Relaxed)); // Relaxed: one thread
        let budget = Box::leak(Box::new(Budget::new(Buffers::default(), &process)));
        budget.observe(FULL);
        Server { budget, process, resident }
    }

    fn set_resident(&self, resident: usize) {
        self.resident.store(resident, Ordering::Relaxed); // Relaxed: one thread
        self.budget.observe(Sizes { resident, ..FULL });
    }

    fn account(&self) -> Arc<Account> {
        Account::new(self.budget, None)
    }

    /// Returns a new client's reservation, which must need no wait.
    #[track_caller]
    fn reserved(&self, bytes: usize) -> Charge {
        let mut charge = self.account().charge_for_work();
        assert!(charge.try_reserve(bytes));
        charge
    }
}

#[tokio::test(start_paused = true)]
async fn work_under_a_lock_passes_the_queue_but_needs_free_memory() {
    let server = Server::full();
    let _loan = server.reserved(20 * MIB);

    let mut first = server.account().charge_for_work();
    assert_eq!(first.reserve_now(40 * MIB), Ok(()));
    let refusal = server.account().charge_for_work().reserve_now(40 * MIB).unwrap_err();
    assert_eq!((refusal.needed_bytes, refusal.free_bytes), (40 * MIB, 20 * MIB));

    server.set_resident(FULL.bound);
    assert_eq!(server.account().charge_for_work().reserve_now(FULL.assured_loan_bytes()), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn one_client_at_a_time_exceeds_the_shared_part() {
    let server = Server::full();
    let shared = server.reserved(SHARED_BYTES);
    let loan = server.reserved(30 * MIB);

    let mut third = server.account().charge();
    let mut reserving = Box::pin(third.reserve(30 * MIB));
    assert!(timeout(Duration::from_secs(60), &mut reserving).await.is_err());
    assert_eq!(server.budget.stats().waiting, 1);
    assert!(shared.account().blocks_others() && loan.account().blocks_others());

    drop(loan);
    assert_eq!(reserving.await, Ok(()));
    assert_eq!(server.budget.stats().held_bytes, SHARED_BYTES + 30 * MIB);
    assert!(!shared.account().blocks_others());
}

#[test]
fn small_work_passes_an_exhausted_budget() {
    let server = Server::full();
    let mut stalled = server.account().charge();
    stalled.set(2 * SHARED_BYTES);
    let _loan = server.reserved(2 * MIB);
    assert_eq!(server.budget.turn_bytes(), SMALL_BYTES);

    let mut charge = server.account().charge();
    assert!(charge.try_reserve(SMALL_BYTES));
    assert!(!charge.try_reserve(TURN_BYTES_MAX + 1));
    assert!(!charge.account().blocks_others());

    drop(stalled);
    assert_eq!(server.budget.turn_bytes(), TURN_BYTES_MAX);
}

#[tokio::test(start_paused = true)]
async fn short_work_passes_the_waiters_that_hold_the_shared_part() {
    let server = Server::full();
    let mut waiter = server.reserved(SHARED_BYTES);
    let _loan = server.reserved(30 * MIB);
    let mut waiting = Box::pin(waiter.reserve(SHARED_BYTES + 2 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());

    let _response = server.reserved(MIB / 2);
    let _second_response = server.reserved(MIB / 2);

    // All short work shares one turn.
    assert!(!server.account().charge_for_work().try_reserve(MIB / 2));
}

#[tokio::test(start_paused = true)]
async fn ordinary_input_passes_large_requests() {
    let server = Server::full();
    let _running = (server.reserved(SHARED_BYTES), server.reserved(30 * MIB));
    let mut waiter = server.account().charge();
    let mut waiting = Box::pin(waiter.reserve(10 * MIB));
    assert!(waiting.as_mut().now_or_never().is_none());

    let mut growing: Vec<_> = (0..8).map(|_| server.account().charge()).collect();
    for charge in &mut growing {
        while charge.try_reserve(charge.bytes() + (32 << 10)) {}
    }

    // Each request gives its part of the reserve back.
    for _ in 0..100 {
        assert!(server.account().charge().try_reserve(100_000));
    }
    assert!(!server.account().charge_for_backlog().try_reserve(100_000));
}

#[tokio::test(start_paused = true)]
async fn a_lone_request_that_almost_fits_fails_promptly() {
    let server = Server::full();
    server.set_resident(150 * MIB);

    let mut charge = server.account().charge_for_work();
    assert!(timeout(2 * SETTLE_TIMEOUT, charge.reserve(41 * MIB)).await.expect("nothing is being freed").is_err());
}

#[tokio::test(start_paused = true)]
async fn a_cache_evicts_for_large_work() {
    let server = Server::full();
    server.budget.observe(Sizes { evictable: 60 * MIB, ..FULL });

    let mut charge = server.account().charge_for_work();
    let mut reserving = Box::pin(charge.reserve(80 * MIB));
    assert!(reserving.as_mut().now_or_never().is_none());
    assert_eq!(server.budget.buffers.limited_bytes(), 32 << 20);

    server.set_resident(110 * MIB);
    assert_eq!(reserving.await, Ok(()));
    drop(charge);
    assert_eq!(server.budget.buffers.bytes(), 0);
}

#[test]
fn memory_that_moves_to_another_charge_stays_in_the_reserve() {
    let server = Server::full();
    let _running = (server.reserved(SHARED_BYTES), server.reserved(30 * MIB));

    let keep = |_| {
        let mut reservation = server.account().charge();
        reservation.try_reserve(MIB / 2).then(|| {
            let mut kept = reservation.account().charge();
            kept.set(MIB / 2);
            kept
        })
    };
    let kept: Vec<_> = (0..10).filter_map(keep).collect();
    assert_eq!(kept.len(), 4);
}

#[test]
fn the_exempt_amount_belongs_to_the_worker() {
    let server = Server::full();
    let allowance = Arc::default();

    let mut charges: Vec<_> =
        (0..100).map(|_| Account::new(server.budget, Some(Arc::clone(&allowance))).charge()).collect();
    for charge in &mut charges {
        charge.set(64 << 10);
    }

    assert_eq!(server.budget.stats().held_bytes, 100 * (64 << 10) - MIB);
    assert!(charges.iter().all(|charge| charge.account().held_bytes() == 64 << 10));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_cannot_fit_alone_fails_at_once() {
    let server = Server::full();
    let mut charge = server.account().charge();

    let error = charge.reserve(61 * MIB).now_or_never().unwrap().unwrap_err();

    assert_eq!((error.needed_bytes, error.free_bytes), (61 * MIB, 60 * MIB));
    assert_eq!(server.budget.stats().held_bytes, 0);
    server.reserved(60 * MIB);
}

#[tokio::test(start_paused = true)]
async fn large_work_waits_near_the_bound_whatever_the_charges_say() {
    let server = Server::full();
    let mut charge = server.account().charge();
    server.set_resident(195 * MIB);

    let mut reserving = Box::pin(charge.reserve(MIB));
    assert!(timeout(ROOM_TIMEOUT / 2, &mut reserving).await.is_err());

    server.set_resident(FULL.resident);
    assert_eq!(timeout(Duration::from_millis(50), reserving).await, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_waits_for_room_needs_the_memory_of_other_budgets() {
    let server = Server::full();
    let other_budget = Box::leak(Box::new(Budget::new(Buffers::default(), &server.process)));
    let mut idle = Account::new(other_budget, None).charge();
    idle.set(10 * MIB);
    server.set_resident(180 * MIB);
    server.budget.observe(Sizes { resident: 180 * MIB, held_elsewhere: 10 * MIB, ..FULL });
    assert!(!idle.account().blocks_others());

    let mut charge = server.account().charge();
    let mut reserving = Box::pin(charge.reserve(15 * MIB));
    assert!(timeout(ROOM_TIMEOUT / 2, &mut reserving).await.is_err());

    assert!(idle.account().blocks_others());
}

#[tokio::test(start_paused = true)]
async fn a_lasting_shortage_does_not_stop_the_server() {
    // The process has no free memory at all, or too little for the requests.
    for (resident, wait) in [(195 * MIB, ROOM_TIMEOUT), (189 * MIB, SETTLE_TIMEOUT)] {
        let server = Server::full();
        server.set_resident(resident);
        let start = Instant::now();

        for _ in 0..3 {
            assert_eq!(server.account().charge().reserve(2 * MIB).await, Ok(()));
        }

        assert!((wait..2 * wait).contains(&start.elapsed()));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_recent_futile_wait_lets_a_borrower_skip_its_own() {
    let server = Server::full();
    let has_waited = async || {
        let start = Instant::now();
        server.set_resident(189 * MIB);
        assert_eq!(server.account().charge().reserve(2 * MIB).await, Ok(()));
        server.set_resident(FULL.resident);
        start.elapsed() >= SETTLE_TIMEOUT
    };

    assert!(has_waited().await);
    assert!(!has_waited().await);
    sleep(ROOM_TIMEOUT).await;
    assert!(has_waited().await);
}

#[tokio::test(start_paused = true)]
async fn a_borrower_that_grows_in_small_steps_stops_at_the_margin() {
    let server = Server::full();
    let mut loan = server.reserved(30 * MIB);

    assert!(loan.try_reserve_for(31 * MIB, 0));
    server.set_resident(190 * MIB);
    assert!(!loan.try_reserve_for(32 * MIB, 0));
}

#[tokio::test(start_paused = true)]
async fn a_refused_attempt_is_repeated_after_a_wait() {
    let server = Server::full();
    let others = (server.reserved(SHARED_BYTES), server.reserved(30 * MIB));
    let account = server.account();

    let mut outcomes = Vec::new();
    let release = async {
        sleep(Duration::from_secs(1)).await;
        drop(others);
    };
    let (result, ()) = tokio::join!(account.bounded(async || outcomes.push(claim(3 * MIB))), release);

    assert_eq!(outcomes, [false, true]);
    assert!(account.held_bytes() >= 6 * MIB);
    drop(result.unwrap());
    assert_eq!(account.held_bytes(), 0);
}

#[test]
fn a_thread_that_outlasts_its_attempt_causes_no_retry() {
    let server = Server::full();
    let claims = Claims::new(server.account().charge_for_work(), usize::MAX);
    let too_much = |()| (scratch::reserve(100 * MIB).is_ok(), scratch::confirm().is_ok());

    let abandoned = Delegation::new(Arc::clone(&claims)).metered(too_much);
    assert_eq!(abandoned(()), (false, false));
    assert_eq!(claims.refusal(), None);

    let delegation = Delegation::new(claims);
    assert_eq!(delegation.metered(too_much)(()), (false, false));
    assert!(delegation.is_refused());
}

/// Clients hold memory while they wait for more, with one or two charges, and some give up at a random time.
#[tokio::test(start_paused = true)]
async fn random_clients_all_finish_within_the_budget() {
    const CHARGE_BYTES_MAX: usize = 10 * MIB;

    for seed in 0..200 {
        let server = Server::full();
        let grow = async |account: &Arc<Account>, mut random: fastrand::Rng| {
            let mut charge = account.charge();
            charge.reserve(random.usize(..TURN_BYTES_MAX)).await.unwrap();
            while charge.bytes() < CHARGE_BYTES_MAX && random.u8(..4) > 0 {
                let bytes = random.usize(charge.bytes().max(TURN_BYTES_MAX) + 1..=CHARGE_BYTES_MAX);
                charge.reserve(bytes).await.unwrap();

                let held_bytes = server.budget.stats().held_bytes;
                assert!(
                    held_bytes <= SHARED_BYTES + 2 * CHARGE_BYTES_MAX + Purpose::Held.reserve_bytes(),
                    "seed {seed}: {held_bytes} bytes"
                );
                sleep(Duration::from_millis(random.u64(..5))).await;
            }
        };
        let client = async |mut random: fastrand::Rng| {
            let account = server.account();
            for _ in 0..5 {
                let patience = Duration::from_millis(if random.u8(..5) == 0 { random.u64(..50) } else { 1 << 30 });
                let charges = (0..random.usize(1..=2)).map(|_| grow(&account, random.fork()));
                let is_cancelled = timeout(patience, join_all(charges)).await.is_err();
                assert!(!is_cancelled || patience.as_secs() == 0, "seed {seed}: a client waits forever");
            }
        };

        let mut random = fastrand::Rng::with_seed(seed);
        join_all((0..20).map(|_| client(random.fork()))).await;

        let stats = server.budget.stats();
        assert_eq!((stats.held_bytes, stats.waiting, server.budget.buffers.bytes()), (0, 0, 0), "seed {seed}");
        assert_eq!(server.budget.change(|state| state.reserved_bytes), [0; 3], "seed {seed}");
        assert!(stats.waits > 0, "seed {seed}");
        server.reserved(60 * MIB);
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_cannot_fit_starts_only_when_it_is_alone() {
    let server = Server::full();
    let stalled = server.reserved(16 * MIB);

    let mut charge = server.account().charge_for_data();
    let mut insisting = Box::pin(charge.insist(100 * MIB));
    assert!(timeout(ROOM_TIMEOUT / 2, &mut insisting).await.is_err());
    assert!(stalled.account().blocks_others());

    drop(stalled);
    timeout(Duration::from_millis(100), insisting).await.expect("no other client has anything to release");
    assert_eq!(charge.bytes(), 100 * MIB);
}

#[tokio::test(start_paused = true)]
async fn work_that_cannot_fit_does_not_wait_forever() {
    let server = Server::full();
    let _slow_reader = server.reserved(16 * MIB);

    let mut charge = server.account().charge_for_data();
    timeout(ROOM_TIMEOUT + Duration::from_secs(1), charge.insist(100 * MIB)).await.expect("the wait is bounded");
    assert_eq!(charge.bytes(), 100 * MIB);
}

#[tokio::test(start_paused = true)]
async fn requests_whose_bodies_fit_share_one_wait_for_their_refusal() {
    let server = Server::full();
    let start = Instant::now();

    let request = async |_| {
        let mut body = server.account().charge();
        body.reserve(50 * MIB).await.unwrap();
        server.set_resident(180 * MIB);
        assert!(body.account().charge_for_data().reserve(15 * MIB).await.is_err());
        server.set_resident(FULL.resident);
    };
    join_all((0..10).map(request)).await;

    assert!((SETTLE_TIMEOUT..2 * ROOM_TIMEOUT).contains(&start.elapsed()), "{:?}", start.elapsed());
}
