//! One watch of the keys of `conditions`, in all partitions. Marks tell where it begins and ends: a mark is one key in each
//! partition, which is written until the watch has told of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvd_client::{WatchEvent, WatchOptions, Watched};
use kvd_testkit::history::Record;
use kvd_testkit::history::linearizable::{Answer, KeyOperation, Operation};

use super::{Ground, conditions};
use crate::time::until;

const BEGIN: &str = "c/begin";
const END: &str = "c/end";

/// Longer than a watch takes to find a member again.
const PATIENCE: Duration = Duration::from_secs(70);

/// After so long a mark is written again.
const REPEAT: Duration = Duration::from_millis(250);

/// A key, and its value if it has one from then on.
type Change = (String, Option<String>);

/// What a watch has told of one partition.
#[derive(Clone, Default)]
pub(crate) struct Told {
    /// By their revisions: keys, and their values if they have one.
    commits: Vec<(u64, Vec<Change>)>,
    /// Where something may be missing: behind so many commits, since what came next was not kept any more.
    gaps: Vec<usize>,
}

/// A watch on a thread of its own. No scope waits for that thread, so a watch that hangs is a flaw and not a run without end.
pub(crate) struct Watcher {
    ground: Arc<Ground>,
    /// Has a message when the first mark was told, and is closed when the thread ends.
    marked: Receiver<()>,
    thread: JoinHandle<Result<Vec<Told>, String>>,
}

impl Watcher {
    /// Returns when the watch is open in all partitions.
    ///
    /// # Errors
    /// The watch tells nothing.
    pub(crate) fn begin(ground: &Arc<Ground>) -> Result<Watcher, String> {
        let (shared, (has_begun, marked)) = (Arc::clone(ground), mpsc::channel());
        let thread = thread::spawn(move || watch(&shared, &has_begun));
        let watcher = Watcher { ground: Arc::clone(ground), marked, thread };
        watcher.mark(BEGIN)?;
        Ok(watcher)
    }

    /// Returns what the watch has told, by partition.
    ///
    /// # Errors
    /// The watch has failed, or hangs.
    pub(crate) fn end(self) -> Result<Vec<Told>, String> {
        self.mark(END)?;
        self.thread.join().expect("it does not panic")
    }

    fn mark(&self, name: &str) -> Result<(), String> {
        let client = self.ground.rest(&self.ground.addresses);
        until(PATIENCE, || {
            for partition in self.ground.active.iter().copied() {
                let written = client.set(self.ground.key(partition, name), "1");
                written.map_err(|error| format!("nothing can be written: {error}"))?;
            }
            match self.marked.recv_timeout(REPEAT) {
                Ok(()) | Err(RecvTimeoutError::Disconnected) => Ok(()),
                Err(RecvTimeoutError::Timeout) => Err(format!("a watch does not tell of {name} in all partitions")),
            }
        })
    }
}

fn watch(ground: &Ground, has_begun: &Sender<()>) -> Result<Vec<Told>, String> {
    let client = ground.rest(&ground.addresses);
    let open = || client.watch(WatchOptions { prefix: format!("{}c/", ground.prefix).into_bytes(), from: None });
    let mark =
        |name| -> BTreeSet<String> { ground.active.iter().map(|partition| ground.key(*partition, name)).collect() };
    let (mut begin, mut end) = (mark(BEGIN), mark(END));
    let (mut watch, mut told) = (open(), vec![Told::default(); ground.all().len()]);
    let note_gap = |told: &mut [Told]| told.iter_mut().for_each(|told| told.gaps.push(told.commits.len()));
    while !end.is_empty() {
        let commit = match watch.next().expect("it has no end") {
            Ok(Watched::Commit(commit)) => commit,
            Ok(Watched::Lagged(_)) => {
                note_gap(&mut told);
                continue;
            }
            Err(error) if error.code() == Some("snapshot-too-old") => {
                note_gap(&mut told);
                watch = open();
                continue;
            }
            Err(error) if error.is_retryable() => {
                ground.note_failure(&error);
                continue;
            }
            Err(error) => return Err(format!("the watch can't go on: {error}")),
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let events = commit.events.iter().filter_map(|event| match event {
            WatchEvent::Set { key, value, .. } => Some((text(key.as_bytes()), Some(text(value)))),
            WatchEvent::Removed { key, .. } => Some((text(key.as_bytes()), None)),
            // The end of the run before. It names no partition.
            WatchEvent::Cleared => None,
        });
        let events: Vec<Change> = events.collect();
        let Some((key, _)) = events.first() else { continue };
        if begin.remove(key) && begin.is_empty() {
            has_begun.send(()).map_err(|_| "nobody waits for the watch")?;
        }
        end.remove(key);
        told[ground.partition_of(key)].commits.push((commit.revision.0, events));
    }
    Ok(told)
}

/// Whether the watch has told each commit of a partition once, in order, as it was acknowledged.
pub(crate) fn check(
    ground: &Ground,
    partition: usize,
    told: &Told,
    history: &[Record<KeyOperation>],
) -> Result<(), String> {
    if let Some(pair) = told.commits.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
        return Err(format!("a watch told of revision {} after {}", pair[1].0, pair[0].0));
    }
    let by_revision: BTreeMap<u64, _> = told.commits.iter().map(|(revision, events)| (*revision, events)).collect();
    // Between the last commit before a gap and the first behind it anything may be missing.
    let unknown = told.gaps.iter().map(|at| {
        let before = at.checked_sub(1).map_or(0, |before| told.commits[before].0);
        before..told.commits.get(*at).map_or(u64::MAX, |behind| behind.0)
    });
    let unknown: Vec<_> = unknown.collect();
    for record in history {
        let KeyOperation { key, operation: Operation::Set { value, answer, .. } } = record.operation else { continue };
        let (Some(_), Answer::Done { revision: Some(revision) }) = (record.responded, answer) else { continue };
        if unknown.iter().any(|gap| gap.contains(&revision)) {
            continue;
        }
        let expected = (conditions::name(ground, partition, key), Some(value.to_string()));
        if !by_revision.get(&revision).is_some_and(|events| events.contains(&expected)) {
            return Err(format!("a watch did not tell that {} was set at revision {revision}", expected.0));
        }
    }
    Ok(())
}
