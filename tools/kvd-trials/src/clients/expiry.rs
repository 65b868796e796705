//! A workload that checks keys with a TTL. A key must not expire early, and it may expire late only while the cluster
//! has no leader.

use std::time::{Duration, Instant};

use kvd_client::{Key, Set, Ttl};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::RoundContext;
use crate::time::pass;

/// The maximum delay of a key's expiry. It is measured from the deadline or from the end of the last outage, whichever
/// is later.
const LATE: Duration = Duration::from_millis(2_500);

/// The polling interval for a key.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A response that takes longer than this indicates that the cluster was temporarily unavailable.
const PROMPT: Duration = Duration::from_millis(400);

/// Sets keys with a TTL and checks when they expire, until the run is over. Returns the number of keys.
pub(crate) fn ask(ground: &RoundContext, partition: usize, id: u32) -> Result<u64, String> {
    let mut random = SmallRng::seed_from_u64(u64::from(id) << 32 | ground.clock.tick());
    let mut client = ground.rest(&[ground.any(&mut random)]);
    let (mut keys, mut steady_since) = (0, Instant::now());
    while !ground.is_over() {
        let name = ground.key(partition, &format!("e/{id}/{keys}"));
        let ttl = Duration::from_millis(random.random_range(500..3_000));
        let key = Key::new(name.as_bytes()).expect("it is short");
        let asked = Instant::now();
        let set = ground.timed(|| client.set_with(Set { ttl: Ttl::Ms(ttl.as_millis() as u64), ..Set::new(key, "1") }));
        if let Err(error) = set {
            ground.note_failure(&error);
            client = ground.rest(&[ground.any(&mut random)]);
            steady_since = Instant::now();
            ground.pause();
            continue;
        }
        keys += 1;
        let set = Instant::now();
        // The cluster's clock runs 10% slower while it is ahead of the members' clocks.
        let (first, last) = (asked + ttl, set + ttl.mul_f32(1.1));
        let (mut gone, mut has_committed) = (None::<Instant>, false);
        while !ground.is_over() && gone.is_none_or(|gone| gone.elapsed() < Duration::from_millis(500)) {
            let begun = Instant::now();
            let found = client.get(&name);
            if begun.elapsed() > PROMPT || found.is_err() {
                steady_since = Instant::now();
            }
            match found {
                Err(error) => {
                    ground.note_failure(&error);
                    client = ground.rest(&[ground.any(&mut random)]);
                }
                Ok(None) if Instant::now() + ground.expiry_tolerance < first => {
                    return Err(format!(
                        "a key expired early: its TTL is {ttl:?}, but it was gone after {:?}",
                        asked.elapsed()
                    ));
                }
                Ok(None) => _ = gone.get_or_insert_with(Instant::now),
                Ok(Some(_)) if gone.is_some() => {
                    return Err(format!("a key that was set for {ttl:?} came back after {:?}", asked.elapsed()));
                }
                Ok(Some(_)) if has_committed && begun > last.max(steady_since) + LATE => {
                    return Err(format!(
                        "a key expired late: its TTL is {ttl:?}, but it existed after {:?}",
                        set.elapsed()
                    ));
                }
                // The cluster's clock advances only while the leader can commit writes, and fast reads do not prove
                // that it can.
                Ok(Some(_)) if begun > last.max(steady_since) + LATE => {
                    let write = ground.timed(|| client.set(ground.key(partition, "e/commit"), "1"));
                    has_committed = write.inspect_err(|error| ground.note_failure(error)).is_ok();
                    steady_since = Instant::now();
                }
                Ok(Some(_)) => {}
            }
            pass(POLL_INTERVAL);
        }
    }
    Ok(keys)
}
