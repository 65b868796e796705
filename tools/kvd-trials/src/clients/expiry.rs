//! A workload that checks keys with a TTL. A key must not expire early, and it may expire late only while the cluster
//! has no leader.

use std::time::{Duration, Instant};

use kvd_client::{Key, Set, Ttl};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{CLOCK_TICK, RoundContext};
use crate::time::pass;

/// The maximum delay of a key's expiry. It is measured from the deadline or from the end of the last outage, whichever
/// is later.
const LATE: Duration = Duration::from_millis(2_500);

/// The polling interval for a key.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A response that takes longer than this indicates that the cluster was temporarily unavailable.
const PROMPT: Duration = Duration::from_millis(400);

/// A value of this length is replicated as a delta when its TTL changes.
const VALUE_BYTES: usize = 300;

/// Sets keys with a TTL and checks when they expire, until the run is over. Returns the number of keys.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Result<u64, String> {
    let mut random = SmallRng::seed_from_u64(u64::from(id) << 32 | context.clock.tick());
    let mut client = context.rest(&[context.any(&mut random)]);
    let mut keys = 0;
    let mut steady_since = Instant::now();

    // Each attempt has its own key, because a write that has failed can still be applied later, with its own TTL.
    for attempt in (0_u64..).take_while(|_| !context.is_over()) {
        let name = context.key(partition, &format!("e/{id}/{attempt}"));
        let ttl = Duration::from_millis(random.random_range(500..3_000));
        let key = Key::new(name.as_bytes()).expect("it is short");

        let requested_at = Instant::now();
        let value = vec![b'v'; VALUE_BYTES];
        let set =
            context.timed(|| client.set_with(Set { ttl: Ttl::Ms(ttl.as_millis() as u64), ..Set::new(key, value) }));
        // Every second key has its TTL renewed, as a session does.
        let set = set
            .and_then(|_| if keys % 2 == 1 { context.timed(|| client.expire(&name, ttl)).map(drop) } else { Ok(()) });
        if let Err(error) = set {
            context.note_failure(&error);
            client = context.rest(&[context.any(&mut random)]);
            steady_since = Instant::now();
            context.pause();
            continue;
        }

        keys += 1;
        let acknowledged_at = Instant::now();
        // The cluster's clock runs 10% slower while it is ahead of the members' clocks.
        let earliest = requested_at + ttl;
        let latest = acknowledged_at + ttl.mul_f32(1.1);

        let mut gone_since = None::<Instant>;
        let mut has_committed = false;
        while !context.is_over()
            && gone_since.is_none_or(|gone_since| gone_since.elapsed() < Duration::from_millis(500))
        {
            let start = Instant::now();
            let found = client.get(&name);
            if start.elapsed() > PROMPT || found.is_err() {
                steady_since = Instant::now();
            }

            match found {
                Err(error) => {
                    context.note_failure(&error);
                    client = context.rest(&[context.any(&mut random)]);
                }
                Ok(None) if Instant::now() + CLOCK_TICK < earliest => {
                    return Err(format!(
                        "a key expired early: its TTL is {ttl:?}, but it was gone after {:?}",
                        requested_at.elapsed()
                    ));
                }
                Ok(None) => _ = gone_since.get_or_insert_with(Instant::now),
                Ok(Some(_)) if gone_since.is_some() => {
                    return Err(format!("a key that was set for {ttl:?} came back after {:?}", requested_at.elapsed()));
                }
                Ok(Some(_)) if has_committed && start > latest.max(steady_since) + LATE => {
                    return Err(format!(
                        "a key expired late: its TTL is {ttl:?}, but it existed after {:?}",
                        acknowledged_at.elapsed()
                    ));
                }
                // The cluster's clock advances only while the leader can commit writes, and fast reads do not prove
                // that it can.
                Ok(Some(_)) if start > latest.max(steady_since) + LATE => {
                    let write = context.timed(|| client.set(context.key(partition, "e/commit"), "1"));
                    has_committed = write.inspect_err(|error| context.note_failure(error)).is_ok();
                    steady_since = Instant::now();
                }
                Ok(Some(_)) => {}
            }
            pass(POLL_INTERVAL);
        }
    }
    Ok(keys)
}
