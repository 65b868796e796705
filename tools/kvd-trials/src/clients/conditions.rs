//! A REST workload of conditional sets, conditional deletes and reads that records revisions.

use std::collections::BTreeMap;

use kvd_client::{Condition as If, Delete, Error, Etag, Key, Set};
use kvd_testkit::history::linearizable::{Condition, KeyOperation, Operation, WriteResult};
use kvd_testkit::history::{Process, Record, Version};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{RoundContext, unique};

const KEYS: u64 = 3;

pub(super) fn name(context: &RoundContext, partition: usize, key: u64) -> String {
    context.key(partition, &format!("c/{key}"))
}

/// Sends random requests until the run is over, and returns their history.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Vec<Record<KeyOperation>> {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut process = Process::new(id, || context.clock.tick());
    let mut client = context.rest(&[context.any(&mut random)]);
    let mut seen: BTreeMap<u64, Etag> = BTreeMap::new();

    for count in 0.. {
        if context.is_over() {
            break;
        }

        let key = random.random_range(0..KEYS);
        let value = unique(id, count);
        let name = name(context, partition, key);
        let request_key = Key::new(name.as_bytes()).expect("it is short");
        let (condition, request_condition) = match (random.random_range(0..4), seen.get(&key)) {
            (0, _) => (Condition::Absent, If::Absent),
            (1, Some(tag)) => (Condition::Revision(tag.revision.0), If::AnyOf(vec![*tag])),
            _ => (Condition::Always, If::Always),
        };

        let invocation = process.invoke();
        let (operation, error) = match random.random_range(0..6) {
            0 | 1 => {
                let set = Set { condition: request_condition, ..Set::new(request_key, value.to_string()) };
                let set = context.timed(|| client.set_with(set)).map(|written| written.etag.map(|tag| tag.revision.0));
                let (answer, error) = classify(set);
                (answer.map(|answer| Operation::Set { value, condition, answer }), error)
            }
            2 => {
                let deleted = context
                    .timed(|| client.delete_with(Delete { condition: request_condition, ..Delete::new(request_key) }));
                let (answer, error) = match deleted {
                    Ok(deleted) if !deleted.found => (Some(WriteResult::Refused), None),
                    deleted => classify(deleted.map(|deleted| Some(deleted.revision.0))),
                };
                (answer.map(|answer| Operation::Delete { condition, answer }), error)
            }
            _ => match client.get(&name) {
                Ok(found) => {
                    let found = found.map(|found| {
                        let tag = found.meta.etag.expect("it is committed");
                        seen.insert(key, tag);
                        let value = std::str::from_utf8(&found.bytes).ok().and_then(|value| value.parse().ok());
                        Version { value: value.expect("nobody else writes there"), revision: Some(tag.revision.0) }
                    });
                    (Some(Operation::Get { found, at_least: None }), None)
                }
                Err(error) => (None, Some(error)),
            },
        };

        match (operation, &error) {
            (Some(operation), None) => process.respond(invocation, KeyOperation { key, operation }),
            (Some(operation), Some(_)) => process.give_up(invocation, KeyOperation { key, operation }),
            // The request had no effect, so it is not recorded.
            (None, _) => {}
        }
        if let Some(error) = error {
            context.note_failure(&error);
            client = context.rest(&[context.any(&mut random)]);
        }
        context.pause();
    }
    process.into_records()
}

/// Classifies a write's result. Returns the response to record, unless the write certainly failed, and the error,
/// unless it was a failed precondition.
fn classify(written: Result<Option<u64>, Error>) -> (Option<WriteResult>, Option<Error>) {
    match written {
        Ok(revision) => (Some(WriteResult::Done { revision }), None),
        Err(error) if error.code() == Some("precondition-failed") => (Some(WriteResult::Refused), None),
        Err(error) if error.outcome_is_unknown() => (Some(WriteResult::Refused), Some(error)),
        Err(error) => (None, Some(error)),
    }
}
