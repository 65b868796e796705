//! Watches the keys of the `conditions` workload in all partitions. Marker keys delimit the watched period: one marker
//! per partition is rewritten until the watch delivers it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use kvd_client::{WatchEvent, WatchOptions, Watched};
use kvd_testkit::history::Record;
use kvd_testkit::history::linearizable::{KeyOperation, Operation, WriteResult};

use super::{RoundContext, conditions};
use crate::time::until;

const BEGIN: &str = "c/begin";
const END: &str = "c/end";

/// An upper bound on the time that a watch needs to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(70);

/// The interval at which an undelivered marker is rewritten.
const REPEAT: Duration = Duration::from_millis(250);

/// A key and its new value, or `None` if it was removed.
type Change = (String, Option<String>);

/// The events that a watch delivered for one partition.
#[derive(Clone, Default)]
pub(crate) struct Delivered {
    /// The revision and changes of each commit.
    commits: Vec<(u64, Vec<Change>)>,
    /// The indexes in `commits` before which events may be missing because the server no longer retained them.
    gaps: Vec<usize>,
}

/// A watch on an unscoped thread, so that a hanging watch fails the run instead of blocking it.
pub(crate) struct Watcher {
    context: Arc<RoundContext>,
    /// Receives a message when the start markers have arrived, and disconnects when the thread exits.
    marked: Receiver<()>,
    thread: JoinHandle<Result<Vec<Delivered>, String>>,
}

impl Watcher {
    /// Starts the watch and waits until it delivers events from all active partitions.
    pub(crate) fn begin(context: &Arc<RoundContext>) -> Result<Watcher, String> {
        let shared = Arc::clone(context);
        let (has_begun, marked) = mpsc::channel();
        let thread = thread::spawn(move || watch(&shared, &has_begun));
        let watcher = Watcher { context: Arc::clone(context), marked, thread };
        watcher.mark(BEGIN)?;
        Ok(watcher)
    }

    /// Stops the watch and returns its events by partition. Fails if the watch failed or hangs.
    pub(crate) fn end(self) -> Result<Vec<Delivered>, String> {
        self.mark(END)?;
        self.thread.join().expect("it does not panic")
    }

    fn mark(&self, name: &str) -> Result<(), String> {
        let client = self.context.rest(&self.context.addresses);
        until(RECONNECT_TIMEOUT, || {
            for partition in self.context.active.iter().copied() {
                let written = client.set(self.context.key(partition, name), "1");
                written.map_err(|error| format!("cannot write a marker: {error}"))?;
            }
            match self.marked.recv_timeout(REPEAT) {
                Ok(()) | Err(RecvTimeoutError::Disconnected) => Ok(()),
                Err(RecvTimeoutError::Timeout) => Err(format!("the watch did not deliver {name} in all partitions")),
            }
        })
    }
}

fn watch(context: &RoundContext, has_begun: &Sender<()>) -> Result<Vec<Delivered>, String> {
    let client = context.rest(&context.addresses);
    let open = || client.watch(WatchOptions { prefix: format!("{}c/", context.prefix).into_bytes(), from: None });
    let mark =
        |name| -> BTreeSet<String> { context.active.iter().map(|partition| context.key(*partition, name)).collect() };
    let mut pending_begin = mark(BEGIN);
    let mut pending_end = mark(END);
    let mut watch = open();
    let mut delivered = vec![Delivered::default(); context.all().len()];
    let note_gap = |partitions: &mut [Delivered]| {
        for delivered in partitions {
            delivered.gaps.push(delivered.commits.len());
        }
    };

    while !pending_end.is_empty() {
        let commit = match watch.next().expect("a watch never ends") {
            Ok(Watched::Commit(commit)) => commit,
            Ok(Watched::Lagged(_)) => {
                note_gap(&mut delivered);
                continue;
            }
            Ok(other) => return Err(format!("the watch reported {other:?}")),
            Err(error) if error.code() == Some("snapshot-too-old") => {
                note_gap(&mut delivered);
                watch = open();
                continue;
            }
            Err(error) if error.is_retryable() => {
                context.note_failure(&error);
                continue;
            }
            Err(error) => return Err(format!("the watch failed: {error}")),
        };

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let events = commit.events.iter().filter_map(|event| match event {
            WatchEvent::Set { key, value, .. } => Some((text(key.as_bytes()), Some(text(value)))),
            WatchEvent::Removed { key, .. } => Some((text(key.as_bytes()), None)),
            // A clear comes from the previous round's cleanup and does not identify a partition. The watched keys are strings.
            _ => None,
        });
        let events: Vec<Change> = events.collect();
        let Some((key, _)) = events.first() else { continue };

        if pending_begin.remove(key) && pending_begin.is_empty() {
            has_begun.send(()).map_err(|_| "nobody waits for the watch")?;
        }
        pending_end.remove(key);
        delivered[context.partition_of(key)].commits.push((commit.revision.0, events));
    }
    Ok(delivered)
}

/// Checks that the watch delivered each acknowledged set in a partition exactly once and in order.
pub(crate) fn check(
    context: &RoundContext,
    partition: usize,
    delivered: &Delivered,
    history: &[Record<KeyOperation>],
) -> Result<(), String> {
    if let Some(pair) = delivered.commits.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
        return Err(format!("the watch delivered revision {} after {}", pair[1].0, pair[0].0));
    }

    let by_revision: BTreeMap<u64, _> =
        delivered.commits.iter().map(|(revision, events)| (*revision, events)).collect();
    // Any revision between the commits on either side of a gap may be missing.
    let unknown = delivered.gaps.iter().map(|at| {
        let before = at.checked_sub(1).map_or(0, |before| delivered.commits[before].0);
        before..delivered.commits.get(*at).map_or(u64::MAX, |after| after.0)
    });
    let unknown: Vec<_> = unknown.collect();

    for record in history {
        let KeyOperation { key, operation: Operation::Set { value, answer, .. } } = record.operation else { continue };
        let (Some(_), WriteResult::Done { revision: Some(revision) }) = (record.responded, answer) else { continue };
        if unknown.iter().any(|gap| gap.contains(&revision)) {
            continue;
        }
        let expected = (conditions::name(context, partition, key), Some(value.to_string()));
        if !by_revision.get(&revision).is_some_and(|events| events.contains(&expected)) {
            return Err(format!("the watch did not report that {} was set at revision {revision}", expected.0));
        }
    }
    Ok(())
}
