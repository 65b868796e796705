//! Records one history of single-key and multi-key operations across all partitions, and checks that it is strictly
//! serializable. Revisions come from ETags and order only the versions of each key. RESP replies have no revisions, so
//! the checker infers them from REST reads.

use kvd_client::{Etag, OpResult, Txn};
use kvd_testkit::history::serializable::{self, Outcome, Transaction};
use kvd_testkit::history::{Process, Record, Version, merge};
use rand::RngExt;
use rand::seq::SliceRandom as _;

use super::session::{PAUSE, Session};
use crate::clients::transactions::{transaction, version};
use crate::clients::{RoundContext, unique};
use crate::systems::{Client as _, Failure};

/// The maximum number of keys in a request.
const KEYS_MAX: usize = 4;

/// The operations that a client has recorded.
#[derive(Default)]
pub(super) struct History {
    records: Vec<Record<Transaction>>,
    /// The keys and versions that the write responses reported.
    written: Vec<(u64, Version)>,
}

/// The versions that a request read, and the ETags of the keys that it wrote.
type Answer = (Vec<Option<Version>>, Vec<Option<Etag>>);

/// The keys that a request reads, those that it writes, and their new value.
struct Request<'a> {
    reads: &'a [u64],
    writes: &'a [u64],
    value: u64,
}

fn names(context: &RoundContext) -> Vec<String> {
    super::keys(context, "h/", KEYS_MAX.max(context.active.len() + 1))
}

/// Sends random requests until the run is over, and returns their history.
pub(super) fn ask(context: &RoundContext, id: u32) -> History {
    let names = names(context);
    let mut history = History::default();
    let mut keys = Vec::from_iter(0..names.len() as u64);
    Session::repeat(context, id, PAUSE, |session, turn| {
        keys.shuffle(&mut session.random);
        let count = if session.random.random_ratio(1, 3) { 1 } else { session.random.random_range(2..=KEYS_MAX) };
        let keys = &keys[..count];
        let (reads, writes) = match session.random.random_range(0..5) {
            0 | 1 => (keys, &[][..]),
            2 => (&[][..], keys),
            3 => (keys, keys),
            // Write skew can occur only if a transaction reads keys that it does not write.
            _ => keys.split_at(keys.len() / 2),
        };

        let request = Request { reads, writes, value: unique(id, turn) };
        history.record(context, id, &request, || request.send(session, &names)).map(|()| true)
    });
    history
}

impl Request<'_> {
    fn send(&self, session: &mut Session, names: &[String]) -> Result<Answer, Failure> {
        let names_of = |keys: &[u64]| keys.iter().map(|key| names[*key as usize].clone()).collect::<Vec<_>>();
        let reads = names_of(self.reads);
        let writes = names_of(self.writes);
        let value = self.value.to_string();
        let number = |value: &[u8]| String::from_utf8_lossy(value).parse().expect("nobody else writes there");
        let untagged = |value: Option<String>| Some(Version { value: number(value?.as_bytes()), revision: None });
        let by_redis = session.random.random_ratio(1, 3);

        Ok(match (&reads[..], &writes[..]) {
            ([key], []) if by_redis => (vec![untagged(session.resp.get(key)?)], Vec::new()),
            ([key], []) => {
                let found = session.rest.get(key)?.map(|found| tagged(number(&found.bytes), found.meta.etag));
                (vec![found], Vec::new())
            }
            (_, []) if by_redis => (session.resp.get_many(&reads)?.into_iter().map(untagged).collect(), Vec::new()),
            (_, []) => {
                (session.rest.get_many(&reads)?.items.iter().map(|item| version(&item.found)).collect(), Vec::new())
            }
            ([], [key]) if by_redis => session.resp.command(vec!["SET", key, &value]).map(|_| Answer::default())?,
            ([], [key]) => (Vec::new(), vec![session.rest.set(key, value)?.etag]),
            ([], _) => {
                let items = session.set_many(&writes, &value)?.into_iter().flat_map(|answer| answer.items);
                (Vec::new(), items.map(|item| item.etag).collect())
            }
            _ => {
                let txn = reads.iter().fold(Txn::new(), Txn::get);
                let txn = writes.iter().fold(txn, |txn, key| txn.set(key, value.clone()));
                let mut answer = Answer::default();
                for result in session.rest.transaction(&txn)?.results {
                    match result {
                        OpResult::Got(item) => answer.0.push(version(&item.found)),
                        OpResult::Set(item) => answer.1.push(item.etag),
                        other => panic!("unexpected result for a get or set: {other:?}"),
                    }
                }
                answer
            }
        })
    }
}

fn tagged(value: u64, tag: Option<Etag>) -> Version {
    Version { value, revision: tag.map(|tag| tag.revision.0) }
}

impl History {
    fn record(
        &mut self,
        context: &RoundContext,
        id: u32,
        request: &Request<'_>,
        send: impl FnOnce() -> Result<Answer, Failure>,
    ) -> Result<(), Failure> {
        let mut process = Process::new(id, || context.clock.tick());
        let writes = request.writes.iter().map(|key| (*key, Some(request.value))).collect();

        let invocation = process.invoke();
        let outcome = send();

        match &outcome {
            Ok((found, tags)) => {
                assert_eq!(found.len(), request.reads.len(), "each read has a result");
                let reads = request.reads.iter().copied().zip(found.iter().copied()).collect();
                process.respond(invocation, transaction(Outcome::Committed { revision: None }, None, reads, writes));
                let versions = tags.iter().map(|tag| tagged(request.value, *tag));
                self.written.extend(request.writes.iter().copied().zip(versions));
            }
            Err(Failure::Refused(_)) => {
                process.respond(invocation, transaction(Outcome::Aborted, None, Vec::new(), writes))
            }
            Err(Failure::Unknown(_)) => {
                process.give_up(invocation, transaction(Outcome::Unknown, None, Vec::new(), writes))
            }
        }
        self.records.extend(process.into_records());
        outcome.map(drop)
    }
}

/// Checks the clients' histories. A final read of all keys detects whether the last writes were lost.
pub(super) fn check(context: &RoundContext, clients: impl IntoIterator<Item = History>) -> Result<(), String> {
    let names = names(context);
    let mut last = History::default();
    let request = Request { reads: &Vec::from_iter(0..names.len() as u64), writes: &[], value: 0 };
    let read = |session: &mut Session| last.record(context, 0, &request, || request.send(session, &names));
    Session::retry(context, "read the keys of the history", read)?;
    check_histories(clients.into_iter().chain([last]))
}

fn check_histories(clients: impl IntoIterator<Item = History>) -> Result<(), String> {
    let (records, written): (Vec<_>, Vec<_>) =
        clients.into_iter().map(|history| (history.records, history.written)).unzip();
    serializable::check_by_key(&merge(records), &written.concat()).map_err(|anomalies| anomalies.to_string())
}

#[cfg(test)]
mod tests {
    use kvd_client::{Epoch, Revision};

    use super::*;
    use crate::systems::System;

    /// The revisions at which keys 0 and 1 are set to 1 and then to 2. Each key has an independent sequence.
    const REVISIONS: [[u64; 2]; 2] = [[7, 3], [9, 7]];

    /// Checks a history of two writes and a read that returns `found`. `second` is the outcome of the second write.
    fn read_after(second: Result<(), Failure>, found: [Option<u64>; 2]) -> Result<(), String> {
        let context = RoundContext::new(System::Kvd, None, Vec::new(), 0);
        let mut history = History::default();
        let tag = |value: u64, key: usize| {
            Some(Etag { epoch: Epoch(1), revision: Revision(REVISIONS[value as usize - 1][key]) })
        };

        for (value, outcome) in [(1, Ok(())), (2, second)] {
            let answer = || outcome.clone().map(|()| (Vec::new(), vec![tag(value, 0), tag(value, 1)]));
            assert_eq!(history.record(&context, 1, &Request { reads: &[], writes: &[0, 1], value }, answer), outcome);
        }

        let found = [0, 1].map(|key| found[key].map(|value| tagged(value, tag(value, key))));
        let request = Request { reads: &[0, 1], writes: &[], value: 0 };
        history.record(&context, 2, &request, || Ok((found.to_vec(), Vec::new()))).unwrap();
        check_histories([history])
    }

    #[test]
    fn torn_stale_and_aborted_reads_are_detected() {
        let unknown = Err(Failure::Unknown(String::new()));
        let refused = Err(Failure::Refused(String::new()));
        for (second, found, is_right) in [
            (Ok(()), [Some(2), Some(2)], true),
            (Ok(()), [Some(2), Some(1)], false),
            (Ok(()), [Some(1), Some(2)], false),
            (Ok(()), [Some(2), None], false),
            (Ok(()), [Some(1), Some(1)], false),
            (unknown.clone(), [Some(1), Some(1)], true),
            (unknown.clone(), [Some(2), Some(2)], true),
            (unknown.clone(), [Some(2), Some(1)], false),
            (unknown, [Some(2), None], false),
            (refused.clone(), [Some(1), Some(1)], true),
            (refused, [Some(2), Some(2)], false),
        ] {
            let checked = read_after(second.clone(), found);
            assert_eq!(checked.is_ok(), is_right, "{second:?}, {found:?}: {checked:?}");
        }
    }
}
