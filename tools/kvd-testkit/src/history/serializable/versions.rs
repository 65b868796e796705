//! Indexes the versions of each key by writer and revision, and detects the anomalies that are not cycles.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::placement::takes_part;
use super::{Anomaly, Kind, Mode, Outcome, Record, Transaction, Version, outcome};

/// An index of all versions in a history. Transactions are identified by their index in the history.
#[derive(Debug)]
pub(super) struct Versions {
    chains: HashMap<u64, Chain>,
    /// Maps each key and value to its write.
    writes: HashMap<(u64, u64), Write>,
    /// For each transaction, whether it is known to have committed writes.
    is_writer: Vec<bool>,
    /// The commit revision of each transaction, taken from its response or else from its readers.
    revisions: Vec<Option<u64>>,
    /// The revisions of individual versions, by transaction and key. If revisions are store-wide, an entry here
    /// indicates an anomaly.
    of_keys: HashMap<(usize, u64), u64>,
    /// Whether revisions order only the versions of each key. If so, commits have no revision of their own.
    pub(super) is_by_key: bool,
}

#[derive(Clone, Copy, Debug)]
struct Write {
    transaction: usize,
    /// Whether this is the transaction's last write to the key.
    is_final: bool,
}

/// The versions of a key in the order of their revisions.
#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) versions: Vec<KeyVersion>,
    /// The disjoint ranges in which the key is absent, in order.
    pub(super) absences: Vec<Absence>,
    /// The earliest invocation time of a delete whose revision is unknown.
    pub(super) unplaced_delete: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeyVersion {
    pub(super) revision: u64,
    pub(super) writer: usize,
    /// The value, or `None` for a delete.
    pub(super) value: Option<u64>,
}

/// The revision range `begin..end` in which a key is absent. Repeated deletes do not split the range.
#[derive(Clone, Copy, Debug)]
pub(super) struct Absence {
    pub(super) begin: u64,
    pub(super) end: u64,
    /// The transaction that deleted the key, or `None` for the initial state.
    pub(super) deleted_by: Option<usize>,
    /// The transaction that created the key afterwards.
    pub(super) written_by: Option<usize>,
}

/// The version that a successful read observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Observed {
    /// The version at this index of the key's chain.
    Placed(usize),
    /// A version with an unknown revision, written by this transaction.
    Unplaced(usize),
    /// A read that adds no dependency, because it observed its own write or is already an anomaly.
    Nothing,
}

impl Versions {
    /// Indexes a history with store-wide revisions, and returns the anomalies found along the way.
    pub(super) fn of(history: &[Record<Transaction>]) -> (Versions, Vec<Anomaly>) {
        let mut versions = Versions::new(history, false);
        for (index, record) in history.iter().enumerate() {
            if let (Outcome::Committed { revision }, true) = (outcome(record), versions.is_writer[index]) {
                versions.revisions[index] = revision;
            }
        }
        versions.complete(history)
    }

    /// Indexes a history with per-key revisions. `written` lists the versions that the write responses reported.
    pub(super) fn by_key(history: &[Record<Transaction>], written: &[(u64, Version)]) -> (Versions, Vec<Anomaly>) {
        let mut versions = Versions::new(history, true);
        for &(key, Version { value, revision }) in written {
            let writer = versions.writes.get(&(key, value)).expect("its writer is in the history").transaction;
            versions.of_keys.extend(revision.map(|revision| ((writer, key), revision)));
        }
        versions.complete(history)
    }

    fn new(history: &[Record<Transaction>], is_by_key: bool) -> Versions {
        Versions {
            chains: HashMap::new(),
            writes: writes_of(history),
            is_writer: history.iter().map(is_answered_writer).collect(),
            revisions: vec![None; history.len()],
            of_keys: HashMap::new(),
            is_by_key,
        }
    }

    /// Adds the revisions that readers reported, and sorts the versions of each key.
    fn complete(mut self, history: &[Record<Transaction>]) -> (Versions, Vec<Anomaly>) {
        let mut found = Vec::new();
        for reader in 0..history.len() {
            found.extend(self.learn(history, reader));
        }
        found.extend(self.reused(history));
        self.build_chains(history);
        (self, found)
    }

    pub(super) fn is_writer(&self, transaction: usize) -> bool {
        self.is_writer[transaction]
    }

    pub(super) fn revision(&self, transaction: usize) -> Option<u64> {
        if self.is_writer[transaction] { self.revisions[transaction] } else { None }
    }

    pub(super) fn chains(&self) -> &HashMap<u64, Chain> {
        &self.chains
    }

    /// Returns the version that `reader` observed when it read this value.
    pub(super) fn sight(&self, reader: usize, key: u64, value: u64) -> Observed {
        let Some(&Write { transaction, is_final: true }) = self.writes.get(&(key, value)) else {
            return Observed::Nothing;
        };
        if transaction == reader || !self.is_writer[transaction] {
            return Observed::Nothing;
        }

        let Some(revision) = self.revision_of_key(transaction, key) else { return Observed::Unplaced(transaction) };
        let versions = &self.chains[&key].versions;
        let index = versions.partition_point(|version| version.revision < revision);
        // The writer can differ only if a revision was reused, and then the remaining checks are skipped.
        if versions[index].writer == transaction { Observed::Placed(index) } else { Observed::Nothing }
    }

    fn revision_of_key(&self, transaction: usize, key: u64) -> Option<u64> {
        self.of_keys.get(&(transaction, key)).copied().or(self.revision(transaction))
    }

    /// Infers the outcomes and revisions of other transactions from the reads of `reader`.
    fn learn(&mut self, history: &[Record<Transaction>], reader: usize) -> Vec<Anomaly> {
        let mut found = Vec::new();
        for &(key, version) in &history[reader].operation.reads {
            let Some(version) = version else { continue };
            let value = version.value;
            let mut report = |kind, transactions: &[usize], text: String| {
                found.push(Anomaly::direct(history, kind, transactions, text));
            };
            let Some(&Write { transaction, is_final }) = self.writes.get(&(key, value)) else {
                report(Kind::UnwrittenValue, &[reader], format!("T1 read {key} = {value}, which nobody wrote"));
                continue;
            };
            if transaction == reader {
                continue;
            }

            match outcome(&history[transaction]) {
                Outcome::Aborted => {
                    let text = format!("T1 read {key} = {value}, which T2 wrote and did not commit");
                    report(Kind::AbortedRead, &[reader, transaction], text);
                    continue;
                }
                _ if !is_final => {
                    let text = format!("T1 read {key} = {value}, which T2 overwrote before it committed");
                    report(Kind::IntermediateRead, &[reader, transaction], text);
                    continue;
                }
                Outcome::Unknown | Outcome::Committed { .. } => self.is_writer[transaction] = true,
            }

            let Some(observed) = version.revision else { continue };
            let expected = if self.is_by_key {
                *self.of_keys.entry((transaction, key)).or_insert(observed)
            } else {
                *self.revisions[transaction].get_or_insert(observed)
            };
            if expected != observed {
                let text = format!("T1 read {key} = {value} with revision {observed}, but T2 wrote it at {expected}");
                report(Kind::WrongRevision, &[reader, transaction], text);
                self.of_keys.entry((transaction, key)).or_insert(observed);
            }
        }
        found
    }

    fn reused(&self, history: &[Record<Transaction>]) -> Vec<Anomaly> {
        // Group the writers by revision, and also by key if revisions are per key.
        let mut owners: BTreeMap<(u64, Option<u64>), BTreeSet<usize>> = BTreeMap::new();
        for transaction in 0..history.len() {
            if let Some(revision) = self.revision(transaction) {
                owners.entry((revision, None)).or_default().insert(transaction);
            }
        }
        if self.is_by_key {
            for (&(transaction, key), &revision) in &self.of_keys {
                owners.entry((revision, Some(key))).or_default().insert(transaction);
            }
        }

        let shared = owners.into_iter().filter(|(_, owners)| owners.len() > 1);
        shared
            .map(|((revision, _), owners)| {
                let owners = Vec::from_iter(owners);
                Anomaly::direct(history, Kind::RevisionReused, &owners, format!("all were committed as {revision}"))
            })
            .collect()
    }

    fn build_chains(&mut self, history: &[Record<Transaction>]) {
        for (writer, record) in history.iter().enumerate() {
            if outcome(record) == Outcome::Aborted {
                continue;
            }
            for (key, value) in final_writes(&record.operation) {
                let revision = self.revision_of_key(writer, key);
                let chain = self.chains.entry(key).or_default();
                match revision {
                    Some(revision) => chain.versions.push(KeyVersion { revision, writer, value }),
                    None if value.is_none() => {
                        let first = chain.unplaced_delete.get_or_insert(record.invoked);
                        *first = record.invoked.min(*first);
                    }
                    None => {}
                }
            }
        }

        for chain in self.chains.values_mut() {
            chain.versions.sort_by_key(|version| version.revision);
            chain.absences = absences(&chain.versions);
        }
    }

    /// Finds reads that do not match the state at their reported revision.
    pub(super) fn wrong_states(&self, history: &[Record<Transaction>]) -> Vec<Anomaly> {
        let claims =
            history.iter().enumerate().filter_map(|(index, record)| Some((index, record.operation.read_revision?)));
        claims.filter_map(|(reader, revision)| self.wrong_state(history, reader, revision)).collect()
    }

    fn wrong_state(&self, history: &[Record<Transaction>], reader: usize, revision: u64) -> Option<Anomaly> {
        let record = &history[reader];
        let is_promised = record.operation.mode == Mode::Historic || takes_part(record, self.is_writer[reader]);
        if !is_promised {
            return None;
        }

        record.operation.reads.iter().find_map(|&(key, found)| {
            let chain = self.chains.get(&key)?;
            let newest = chain.versions.partition_point(|version| version.revision <= revision).checked_sub(1);
            let newest = newest.map(|index| chain.versions[index]);
            let is_right = match found.map(|version| self.sight(reader, key, version.value)) {
                Some(Observed::Placed(index)) => {
                    newest.is_some_and(|newest| newest.writer == chain.versions[index].writer)
                }
                Some(Observed::Unplaced(_) | Observed::Nothing) => true,
                None => newest.is_none_or(|newest| newest.value.is_none()) || chain.may_be_deleted(record),
            };

            let was = match newest.map(|newest| newest.value) {
                Some(Some(value)) => format!("= {value}"),
                Some(None) | None => "absent".to_owned(),
            };
            let saw = found.map_or("absent".to_owned(), |version| format!("= {version}"));
            let text =
                format!("T1 claims to have read at revision {revision}, when {key} was {was}, but read {key} {saw}");
            let writer = newest.map(|newest| newest.writer).filter(|&writer| writer != reader);
            let transactions: Vec<usize> = std::iter::once(reader).chain(writer).collect();
            (!is_right).then(|| Anomaly::direct(history, Kind::WrongState, &transactions, text))
        })
    }
}

impl Chain {
    /// Returns whether `reader` may have observed a delete with an unknown revision.
    pub(super) fn may_be_deleted(&self, reader: &Record<Transaction>) -> bool {
        self.unplaced_delete.is_some_and(|since| reader.responded.is_none_or(|responded| since <= responded))
    }
}

fn is_answered_writer(record: &Record<Transaction>) -> bool {
    matches!(outcome(record), Outcome::Committed { .. }) && !record.operation.writes.is_empty()
}

fn writes_of(history: &[Record<Transaction>]) -> HashMap<(u64, u64), Write> {
    let mut writes: HashMap<(u64, u64), Write> = HashMap::new();
    for (transaction, record) in history.iter().enumerate() {
        let last: HashMap<u64, Option<u64>> = record.operation.writes.iter().copied().collect();
        for &(key, value) in &record.operation.writes {
            let Some(value) = value else { continue };
            let write = Write { transaction, is_final: last[&key] == Some(value) };
            let other = writes.insert((key, value), write).filter(|other| other.transaction != transaction);
            assert!(
                other.is_none(),
                "{value} is written to {key} by two transactions; give each write a value of its own"
            );
        }
    }
    writes
}

/// Returns the last value that the transaction wrote to each key.
pub(super) fn final_writes(transaction: &Transaction) -> BTreeMap<u64, Option<u64>> {
    transaction.writes.iter().copied().collect()
}

fn absences(versions: &[KeyVersion]) -> Vec<Absence> {
    let mut absences = Vec::new();
    let mut open = Some(Absence { begin: 0, end: u64::MAX, deleted_by: None, written_by: None });
    for version in versions {
        match (version.value, open) {
            (Some(_), Some(absence)) => {
                absences.push(Absence { end: version.revision, written_by: Some(version.writer), ..absence });
                open = None;
            }
            (None, None) => {
                let deleted_by = Some(version.writer);
                open = Some(Absence { begin: version.revision, end: u64::MAX, deleted_by, written_by: None });
            }
            _ => {}
        }
    }

    absences.extend(open);
    absences
}
