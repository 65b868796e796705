//! A REST workload of multi-key reads, writes and transactions within one partition.

use kvd_client::{Error, Key, OpResult, Set, Txn};
use kvd_testkit::history::serializable::{Mode, Outcome, Transaction};
use kvd_testkit::history::{Process, Record, Version};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{RoundContext, unique};

const KEYS: u64 = 5;

pub(super) type Reads = Vec<(u64, Option<Version>)>;

pub(super) fn version(found: &Option<kvd_client::Found>) -> Option<Version> {
    let found = found.as_ref()?;
    let value = std::str::from_utf8(&found.value).ok()?.parse().ok()?;
    Some(Version { value, revision: found.meta.etag.map(|tag| tag.revision.0) })
}

pub(super) fn transaction(
    outcome: Outcome,
    read_revision: Option<u64>,
    reads: Reads,
    writes: Vec<(u64, Option<u64>)>,
) -> Transaction {
    Transaction { mode: Mode::OneShot, outcome, read_revision, reads, writes }
}

/// Sends random transactions until the run is over, and returns their history.
pub(crate) fn ask(context: &RoundContext, partition: usize, id: u32) -> Vec<Record<Transaction>> {
    let mut random = SmallRng::seed_from_u64(id.into());
    let mut process = Process::new(id, || context.clock.tick());
    let mut client = context.rest(&[context.any(&mut random)]);
    let name = |key: &u64| context.key(partition, &format!("t/{key}"));

    for count in 0.. {
        if context.is_over() {
            break;
        }

        let mut keys: Vec<u64> = (0..3).map(|_| random.random_range(0..KEYS)).collect();
        keys.sort_unstable();
        keys.dedup();
        let value = unique(id, count);
        let all_writes = || keys.iter().map(|key| (*key, Some(value))).collect::<Vec<_>>();

        let invocation = process.invoke();
        let (result, writes): (Result<Transaction, Error>, _) = match random.random_range(0..3) {
            0 => {
                let names: Vec<String> = keys.iter().map(name).collect();
                let set =
                    |name: &String| Set::new(Key::new(name.clone().into_bytes()).expect("short"), value.to_string());
                let written = client.set_many(names.iter().map(set).collect());
                let revision = |written: kvd_client::MultiSetAnswer<'_>| Some(written.revision.0);
                let result = written.map(|written| {
                    transaction(Outcome::Committed { revision: revision(written) }, None, Vec::new(), all_writes())
                });
                (result, all_writes())
            }
            1 => {
                let read = client.get_many(&keys.iter().map(name).collect::<Vec<_>>());
                let result = read.map(|read| {
                    let reads = keys.iter().zip(&read.items).map(|(key, item)| (*key, version(&item.found))).collect();
                    transaction(Outcome::Committed { revision: None }, Some(read.revision.0), reads, Vec::new())
                });
                (result, Vec::new())
            }
            _ => {
                let (written, read) = keys.split_first().expect("the list is not empty");
                let gets = read.iter().fold(Txn::new(), |txn, key| txn.get(name(key)));
                let answer = client.transaction(&gets.set(name(written), value.to_string()));
                let writes = vec![(*written, Some(value))];
                let result = answer.map(|answer| {
                    let found = answer.results.iter().filter_map(|result| match result {
                        OpResult::Got(item) => Some(version(&item.found)),
                        _ => None,
                    });
                    let reads = read.iter().copied().zip(found).collect();
                    let outcome = Outcome::Committed { revision: Some(answer.revision.0) };
                    transaction(outcome, None, reads, writes.clone())
                });
                (result, writes)
            }
        };

        match result {
            Ok(transaction) => process.respond(invocation, transaction),
            Err(error) => {
                context.note_failure(&error);
                if error.outcome_is_unknown() {
                    process.give_up(invocation, transaction(Outcome::Unknown, None, Vec::new(), writes));
                }
                client = context.rest(&[context.any(&mut random)]);
            }
        }
        context.pause();
    }
    process.into_records()
}
