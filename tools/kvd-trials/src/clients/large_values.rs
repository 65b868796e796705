//! Sets and gets of large values, which share their batches with the other clients' small writes. A leader splits a batch at
//! 1 MiB, so the sizes are on both sides of that limit.

use std::time::Duration;

use kvd_testkit::history::linearizable::{self, Condition, KeyOperation, Operation, WriteResult};
use kvd_testkit::history::{Process, Record, Version, merge};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::{RoundContext, unique};
use crate::systems::Failure;
use crate::time::pass;

const SIZES_KIB: [usize; 6] = [200, 400, 700, 1_000, 1_100, 3_000];

/// The length of each line of a value.
const LINE_BYTES: usize = 1_024;

/// The longest pause between a client's writes. It limits the size of the members' logs, which are in memory.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The only key of the history.
const KEY: u64 = 0;

/// Writes a value through one member and reads the key through another, until the round is over. Fails if a read returns a
/// damaged value.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Result<Vec<Record<KeyOperation>>, String> {
    let mut random = SmallRng::seed_from_u64(u64::from(id) << 32 | context.clock.tick());
    let mut process = Process::new(id, || context.clock.tick());
    let name = context.key(partition, "large");

    for count in (0..).take_while(|_| !context.is_over()) {
        let value = unique(id, count);
        let items = [(name.clone(), encode(value))];
        let set = |answer| KeyOperation {
            key: KEY,
            operation: Operation::Set { value, condition: Condition::Always, answer },
        };

        let mut writer = context.system.client(context.any(&mut random));
        let invocation = process.invoke();
        let outcome = context.timed(|| writer.set(&items)).remove(0);
        match outcome.inspect_err(|failure| context.note_failure(failure)) {
            Ok(()) => process.respond(invocation, set(WriteResult::Done { revision: None })),
            Err(Failure::Unknown(_)) => process.give_up(invocation, set(WriteResult::Refused)),
            // Rejected writes are not recorded, so the checker reports any read that returns their value.
            Err(Failure::Refused(_)) => {}
        }

        let mut reader = context.system.client(context.any(&mut random));
        let invocation = process.invoke();
        match reader.get(&name) {
            Ok(text) => {
                let found = text.as_deref().map(decode).transpose()?.map(|value| Version { value, revision: None });
                process.respond(
                    invocation,
                    KeyOperation { key: KEY, operation: Operation::Get { found, at_least: None } },
                );
            }
            Err(failure) => context.note_failure(&failure),
        }
        pass(PAUSE_MAX.mul_f32(random.random()));
    }
    Ok(process.into_records())
}

/// Checks that the key is linearizable. Returns the number of acknowledged writes.
pub(crate) fn check(clients: Vec<Result<Vec<Record<KeyOperation>>, String>>) -> Result<usize, String> {
    let history = merge(clients.into_iter().collect::<Result<Vec<_>, _>>()?);
    linearizable::check(&history).map_err(|violation| format!("large values: {violation}"))?;

    let is_acknowledged = |record: &&Record<KeyOperation>| {
        matches!(record.operation.operation, Operation::Set { answer: WriteResult::Done { .. }, .. })
    };
    Ok(history.iter().filter(is_acknowledged).count())
}

/// Returns the text that stands for a number. Each line names the number and its own position, so that a part of another
/// value, or a part in the wrong place, is detected.
fn encode(value: u64) -> String {
    let lines = *SIZES_KIB.choose(&mut SmallRng::seed_from_u64(value)).expect("there are sizes");
    let padding = "v".repeat(LINE_BYTES);

    let mut text = String::with_capacity(lines * LINE_BYTES);
    for line in 0..lines {
        let label = format!("{value} {line} ");
        text += &label;
        text += &padding[label.len()..];
    }
    text
}

fn decode(text: &str) -> Result<u64, String> {
    let value = text.split(' ').next().and_then(|number| number.parse().ok());
    let intact = value.filter(|value| encode(*value) == text);
    intact.ok_or_else(|| format!("a large value is damaged: it has {} bytes, and begins with {text:.40}", text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_and_mixed_values_are_damaged() {
        let text = encode(7);
        let mixed = [&text[..LINE_BYTES], &encode(8)[LINE_BYTES..2 * LINE_BYTES], &text[2 * LINE_BYTES..]].concat();

        assert_eq!(decode(&text), Ok(7));
        assert!(decode(&text[..text.len() - LINE_BYTES]).is_err());
        assert!(decode(&mixed).is_err());
    }
}
