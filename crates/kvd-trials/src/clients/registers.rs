//! A few keys that several clients set and get, in any system.

use kvd_testkit::history::linearizable::{Answer, Condition, KeyOperation, Operation};
use kvd_testkit::history::{Process, Record, Version};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Ground, unique};
use crate::systems::Failure;

const KEYS: u64 = 4;

/// Asks until the run is over, and tells what was answered.
pub(crate) fn ask(ground: &Ground, partition: usize, id: u32) -> Vec<Record<KeyOperation>> {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut process = Process::new(id, || ground.clock.tick());
    let mut client = ground.which.client(ground.any(&mut random));
    for count in 0.. {
        if ground.is_over() {
            break;
        }
        let (key, value) = (random.random_range(0..KEYS), unique(id, count));
        let name = ground.key(partition, &format!("r/{key}"));
        let invocation = process.invoke();
        let failure = if random.random_range(0..3) == 0 {
            let set = |answer| Operation::Set { value, condition: Condition::Always, answer };
            let outcome = client.set(&[(name, value.to_string())]).remove(0);
            match &outcome {
                Ok(()) => {
                    process.respond(invocation, KeyOperation { key, operation: set(Answer::Done { revision: None }) })
                }
                Err(Failure::Unknown(_)) => {
                    process.give_up(invocation, KeyOperation { key, operation: set(Answer::Refused) });
                }
                // Should a reader see it all the same, nobody has written it.
                Err(Failure::Refused(_)) => {}
            }
            outcome.err()
        } else {
            let found = client.get(&name);
            if let Ok(found) = &found {
                let found = found
                    .as_ref()
                    .map(|value| Version { value: value.parse().expect("nobody else writes there"), revision: None });
                process.respond(invocation, KeyOperation { key, operation: Operation::Get { found, at_least: None } });
            }
            found.err()
        };
        if let Some(failure) = failure {
            ground.note_failure(&failure);
            client = ground.which.client(ground.any(&mut random));
        }
        ground.pause();
    }
    process.into_records()
}
