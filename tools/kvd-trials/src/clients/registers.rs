//! A workload of concurrent sets and gets on a few keys. It works with every system under test.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use kvd_testkit::history::linearizable::{Condition, KeyOperation, Operation, WriteResult};
use kvd_testkit::history::{Process, Record, Version};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{RoundContext, unique};
use crate::systems::{Client, Failure};
use crate::time::pass;

const KEYS: u64 = 4;

/// The average delay between the reads of an infrequent reader. It is longer than a failover.
const SELDOM: Duration = Duration::from_secs(4);

/// Sends random requests until the run is over, and returns their history.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Vec<Record<KeyOperation>> {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut process = Process::new(id, || context.clock.tick());
    let mut client = context.system.client(context.any(&mut random));

    for count in 0.. {
        if context.is_over() {
            break;
        }

        let key = random.random_range(0..KEYS);
        let value = unique(id, count);
        let name = name(context, partition, key);
        let invocation = process.invoke();

        let failure = if random.random_range(0..3) == 0 {
            let set = |answer| Operation::Set { value, condition: Condition::Always, answer };
            let outcome = context.timed(|| client.set(&[(name, value.to_string())])).remove(0);
            match &outcome {
                Ok(()) => process
                    .respond(invocation, KeyOperation { key, operation: set(WriteResult::Done { revision: None }) }),
                Err(Failure::Unknown(_)) => {
                    process.give_up(invocation, KeyOperation { key, operation: set(WriteResult::Refused) });
                }
                // Rejected writes are not recorded, so the checker reports any read that returns their value.
                Err(Failure::Refused(_)) => {}
            }
            outcome.err()
        } else {
            get(&mut *client, &name, key).map(|get| process.respond(invocation, get)).err()
        };

        if let Some(failure) = failure {
            context.note_failure(&failure);
            client = context.system.client(context.any(&mut random));
        }
        context.pause();
    }
    process.into_records()
}

/// Reads occasionally from one member over a persistent connection, to detect stale reads. A paused leader steps down
/// just after it resumes, so only requests that are already queued can get a stale value. Busy clients cannot detect
/// this, because they queue their requests before the new leader accepts a write.
pub(crate) fn ask_seldom(
    context: &RoundContext,
    partition: usize,
    id: u32,
    member: Ipv4Addr,
) -> Vec<Record<KeyOperation>> {
    let mut random = SmallRng::seed_from_u64(u64::from(id) << 32 | context.clock.tick());
    let mut process = Process::new(id, || context.clock.tick());
    let mut client = context.system.client(member);
    let mut due = Instant::now();

    while !context.is_over() {
        if Instant::now() >= due {
            let key = random.random_range(0..KEYS);
            let invocation = process.invoke();
            match get(&mut *client, &name(context, partition, key), key) {
                Ok(get) => process.respond(invocation, get),
                Err(failure) => context.note_failure(&failure),
            }
            due = Instant::now() + SELDOM.mul_f32(random.random_range(0.5..1.5));
        }
        pass(SELDOM / 16);
    }
    process.into_records()
}

fn name(context: &RoundContext, partition: usize, key: u64) -> String {
    context.key(partition, &format!("r/{key}"))
}

pub(super) fn get(client: &mut dyn Client, name: &str, key: u64) -> Result<KeyOperation, Failure> {
    let version = |value: String| Version { value: value.parse().expect("nobody else writes there"), revision: None };
    Ok(KeyOperation { key, operation: Operation::Get { found: client.get(name)?.map(version), at_least: None } })
}
