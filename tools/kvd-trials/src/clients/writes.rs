//! Writes batches of unique keys. Afterwards, every acknowledged write must exist and no rejected write may exist.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::RoundContext;
use crate::systems::Failure;
use crate::time::pass;

/// The number of writes in a batch.
const BATCH: u64 = 16;

/// The delay between batches, which limits the number of keys to compare afterwards.
const PAUSE: Duration = Duration::from_millis(15);

/// The outcomes of one client's writes.
#[derive(Default)]
pub(crate) struct Written {
    pub(crate) acknowledged: BTreeMap<String, String>,
    pub(crate) refused: Vec<String>,
    pub(crate) unknown: u64,
}

/// Writes until the run is over.
pub(crate) fn write(context: &RoundContext, id: u32) -> Written {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut written = Written::default();
    let mut client = context.system.client(context.any(&mut random));

    for batch in 0.. {
        if context.is_over() {
            break;
        }

        let item = |count| (format!("{}w/{id}/{count}", context.prefix), format!("{id}:{count}"));
        let items: Vec<_> = (batch * BATCH..(batch + 1) * BATCH).map(item).collect();
        let outcomes = client.set(&items);

        let mut has_failed = false;
        for ((key, value), outcome) in items.into_iter().zip(outcomes) {
            has_failed |= outcome.as_ref().inspect_err(|failure| context.note_failure(failure)).is_err();
            match outcome {
                Ok(()) => drop(written.acknowledged.insert(key, value)),
                Err(Failure::Refused(_)) => written.refused.push(key),
                Err(Failure::Unknown(_)) => written.unknown += 1,
            }
        }

        if has_failed {
            client = context.system.client(context.any(&mut random));
        } else {
            context.note_answer();
        }
        pass(PAUSE);
    }
    written
}
