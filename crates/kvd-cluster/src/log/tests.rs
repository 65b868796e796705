//! Runs openraft's storage test suite against the log, and checks that a vote is fsynced before it is acknowledged.

use std::assert_matches;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::pin::pin;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _};
use kvd_failpoints::{Fault, inject_in_process};
use kvd_journal::{Disk, Options, Policy, ReserveError};
use kvd_testkit::disk::SimDisk;
use kvd_types::{Epoch, Revision};
use openraft::storage::{EntryResponder, IOFlushed, LogState, RaftLogStorage, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{EntryPayload, OptionalSend, RaftLogReader, RaftSnapshotBuilder, StorageError};

use super::{Command, Log, READ_BYTES, SharedThread};
use crate::log::Store;
use crate::offline::bootstrap::join;
use crate::protocol::control::{ControlEntry, HardState, LogPosition, WireVote, from_bytes};
use crate::protocol::replicated::ReplicatedEntries;
use crate::protocol::types::{
    Entry, LogId, Membership, Outcome, Proposal, StoredMembership, Types, Vote, payload_bytes,
};

/// A stub store for testing the log on its own.
struct Alone;

impl Store for Alone {
    fn snapshot_bytes(&self) -> u64 {
        0
    }

    fn note_appended(&self, _: u64, _: Revision) {}

    fn now_ms(&self) -> u64 {
        1
    }
}

fn open(disk: &SimDisk) -> Log {
    let options = Options { epoch: Epoch(1), entropy: 1, segment_bytes: 1 << 16, policy: Policy::Off };
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let writer = join(&disk, options, 1, 1).unwrap();
    Log::start(writer, disk, None, 16 << 20, Box::new(Alone), None).unwrap()
}

/// Adapts the log to openraft's test suite. The suite counts indexes from 0 and may start a log anywhere, whereas a
/// real log follows a snapshot and starts at 1 or later.
#[derive(Clone)]
struct Shifted {
    log: Log,
    /// The number of filler entries before the first real entry, because a journal cannot have gaps.
    fillers: u64,
}

fn filler(term: u64, index: u64) -> Entry {
    Entry { log_id: LogId::new_term_index(term, index), payload: EntryPayload::Blank }
}

fn shift(id: &LogId, by: i64) -> LogId {
    let LogPosition { term, index } = LogPosition::from(id);
    LogPosition { term, index: index.checked_add_signed(by).expect("from 0 on") }.into()
}

fn back(mut entry: Entry) -> Entry {
    entry.log_id = shift(&entry.log_id, -1);
    entry
}

impl RaftLogReader<Types> for Shifted {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let (start, end) = super::storage::bounds(&range);
        let found = self.log.try_get_log_entries(start.max(self.fillers) + 1..end.saturating_add(1)).await?;
        Ok(found.into_iter().map(back).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        self.log.read_vote().await
    }
}

impl RaftLogStorage<Types> for Shifted {
    type LogReader = Shifted;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let LogState { last_purged_log_id, last_log_id } = self.log.get_log_state().await?;
        let back = |id: LogId| shift(&id, -1);
        Ok(LogState { last_purged_log_id: last_purged_log_id.map(back), last_log_id: last_log_id.map(back) })
    }

    async fn get_log_reader(&mut self) -> Shifted {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.log.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(committed.map(|id| shift(&id, 1))).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.read_committed().await?.map(|id| shift(&id, -1)))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries: Vec<Entry> = entries.into_iter().collect();
        if let Some(first) = entries.first().map(|first| first.log_id.index())
            && self.log.get_log_state().await?.last_log_id.is_none()
        {
            self.fillers = first;
            entries.splice(0..0, (0..first).map(|index| filler(0, index)));
        }

        for entry in &mut entries {
            entry.log_id = shift(&entry.log_id, 1);
        }
        self.log.append(entries, callback).await
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        self.log.truncate_after(last_log_id.map(|id| shift(&id, 1))).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // Append fillers for the entries that a snapshot would cover beyond the end of the log.
        let LogPosition { term, index } = LogPosition::from(&log_id);
        let next = self.log.get_log_state().await?.last_log_id.map_or(0, |last| last.index());
        self.log.append((next..=index).map(|index| filler(term, index + 1)), IOFlushed::noop()).await?;
        self.log.purge(shift(&log_id, 1)).await
    }
}

/// A state machine that only tracks the last applied entry and the membership.
#[derive(Clone, Default)]
struct Counter {
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Shared with the snapshot builders.
    snapshot: Arc<Mutex<Option<SnapshotMetaOf<Types>>>>,
}

impl RaftSnapshotBuilder<Types> for Counter {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        let meta = SnapshotMetaOf::<Types> { last_log_id: self.applied, last_membership: self.membership.clone() };
        *self.snapshot.lock().unwrap() = Some(meta.clone());
        Ok(SnapshotOf::<Types, ()> { meta, snapshot: () })
    }
}

impl RaftStateMachine<Types> for Counter {
    type SnapshotData = ();
    type SnapshotBuilder = Counter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            self.applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            if let Some(responder) = responder {
                responder.send(Outcome::Done);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Counter {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        *self.snapshot.lock().unwrap() = Some(meta.clone());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(self.snapshot.lock().unwrap().clone().map(|meta| SnapshotOf::<Types, ()> { meta, snapshot: () }))
    }
}

struct Builder;

impl StoreBuilder<Types, Shifted, Counter> for Builder {
    async fn build(&self) -> Result<((), Shifted, Counter), StorageError<Types>> {
        Ok(((), Shifted { log: open(&SimDisk::new()), fillers: 0 }, Counter::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn vote_is_fsynced_before_it_is_acknowledged() {
    assert_eq!(votes_after_power_cuts().await, [Some(VOTE); 10]);

    inject_in_process(Some(Fault::VoteNotSynced));
    let votes = votes_after_power_cuts().await;
    inject_in_process(None);
    assert!(votes.contains(&None), "the test must detect a vote that was not fsynced: {votes:?}");
}

const VOTE: WireVote = WireVote { term: 3, member: 2, is_committed: false };

/// Returns the vote that survives each of ten simulated power failures right after the vote was acknowledged.
async fn votes_after_power_cuts() -> [Option<WireVote>; 10] {
    let disk = SimDisk::new();
    let mut log = open(&disk);
    log.save_vote(&VOTE.into()).await.unwrap();

    let options = Options { epoch: Epoch(1), entropy: 2, segment_bytes: 1 << 16, policy: Policy::Off };
    std::array::from_fn(|seed| {
        let disk: Arc<dyn Disk> = Arc::new(disk.after_power_cut(seed as u64));
        let writer = crate::offline::bootstrap::log(&disk, options, 1).unwrap();
        let hard_state: HardState = from_bytes(writer.hard_state().unwrap()).unwrap();
        assert_eq!(hard_state.id, 1);
        hard_state.vote
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_does_not_skip_purged_entries() {
    let mut log = open(&SimDisk::new());
    log.append((1..=5).map(|index| filler(1, index)), IOFlushed::noop()).await.unwrap();
    log.purge(LogId::new_term_index(1, 2)).await.unwrap();

    assert_eq!(log.limited_get_log_entries(2, 6).await.unwrap().len(), 0);
    assert_eq!(log.limited_get_log_entries(3, 6).await.unwrap().len(), 3);
}

fn proposal(term: u64, index: u64, bytes: usize) -> Entry {
    let control = ControlEntry::ChangeEntries(ReplicatedEntries::from([(String::new(), Some("x".repeat(bytes)))]));
    let payload = EntryPayload::Normal(Proposal::new(control.entry([]), None));
    Entry { log_id: LogId::new_term_index(term, index), payload }
}

fn total_bytes(entries: &[Entry]) -> usize {
    entries.iter().map(payload_bytes).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_of_openraft_is_bounded_in_bytes() {
    let mut log = open(&SimDisk::new());
    let appended: Vec<Entry> = (1..=10).map(|index| proposal(1, index, 1 << 20)).collect();
    log.append(appended.clone(), IOFlushed::noop()).await.unwrap();

    let replayed = log.try_get_log_entries(1..11).await.unwrap();
    let applied: Vec<Entry> = log.entries_stream(1..11).await.try_collect().await.unwrap();
    let replicated = log.limited_get_log_entries(1, 11).await.unwrap();
    assert_eq!([replayed.len(), applied.len(), replicated.len()], [10, 10, 3]);
    assert_eq!(total_bytes(&replicated), total_bytes(&appended[..3]));
    for entries in [replayed, applied, replicated] {
        assert!(total_bytes(&entries) <= READ_BYTES);
    }

    let whole: Vec<Entry> = log.stream(1, 11).try_collect().await.unwrap();
    assert_eq!(total_bytes(&whole), total_bytes(&appended));
}

/// A follower can acknowledge an entry before its leader has written it.
#[tokio::test(flavor = "multi_thread")]
async fn an_entry_has_its_position_before_it_is_written() {
    const ENTRY_BYTES: u64 = 10_000;
    let mut log = open(&SimDisk::new());
    let entry = |index| proposal(1, index, ENTRY_BYTES as usize);
    let positions =
        |log: &Log| [0, 1, 2, 3].map(|index| (log.position_of(index).unwrap() + ENTRY_BYTES / 2) / ENTRY_BYTES);
    log.append([entry(1)], IOFlushed::noop()).await.unwrap();
    assert!(log.wait_for(1));

    // The writer thread runs this callback, and so writes nothing until it returns.
    let (resume, resumed) = channel();
    log.send(Command::EnsureSpace(Box::new(move || resumed.recv().unwrap())));
    log.append([entry(2), entry(3)], IOFlushed::noop()).await.unwrap();
    assert_eq!(positions(&log), [0, 1, 2, 3]);

    resume.send(()).unwrap();
    assert!(log.wait_for(3));
    assert_eq!(positions(&log), [0, 1, 2, 3]);
    assert_eq!(log.position_of(3), Some(log.space().written_bytes()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_allocation_fails_however_late_its_task_runs() {
    let disk = SimDisk::new();
    let log = open(&disk);
    disk.set_capacity(disk.used());

    let (resume, resumed) = channel();
    log.send(Command::EnsureSpace(Box::new(move || resumed.recv().unwrap())));
    let mut allocation = pin!(log.allocate(3 << 20));
    assert_matches!(allocation.as_mut().now_or_never(), None);

    resume.send(()).unwrap();
    log.ensure_space();
    log.ensure_space();
    assert_matches!(allocation.now_or_never(), Some(Err(ReserveError::DiskFull { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_outline_follows_truncations_and_purges() {
    let id = LogId::new_term_index;
    let membership = Entry { log_id: id(2, 5), payload: EntryPayload::Membership(Membership::default()) };
    let mut log = open(&SimDisk::new());

    let first = [filler(1, 1), proposal(1, 2, 1), proposal(1, 3, 1), proposal(2, 4, 1), membership, proposal(2, 6, 1)];
    log.append(first, IOFlushed::noop()).await.unwrap();
    log.append([filler(3, 7), proposal(3, 8, 1)], IOFlushed::noop()).await.unwrap();
    log.truncate_after(Some(id(2, 6))).await.unwrap();
    log.append([proposal(2, 7, 1), proposal(4, 8, 1)], IOFlushed::noop()).await.unwrap();
    log.purge(id(1, 2)).await.unwrap();

    let entries = log.try_get_log_entries(..).await.unwrap();
    let ids: Vec<LogId> = entries.iter().map(|entry| entry.log_id).collect();
    assert_eq!(ids, [id(1, 3), id(2, 4), id(2, 5), id(2, 6), id(2, 7), id(4, 8)]);

    let memberships = entries.iter().filter(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
    assert_eq!(Vec::from_iter(memberships.map(|entry| entry.log_id)), [id(2, 5)]);
    assert_eq!(log.get_key_log_ids(id(1, 3)..=id(4, 8)).await.unwrap(), [id(1, 3), id(2, 7), id(4, 8)]);
}

#[test]
fn a_replica_that_starts_on_a_full_disk_resumes_without_a_command() {
    let options = Options { epoch: Epoch(1), entropy: 2, segment_bytes: 1 << 16, policy: Policy::Off };
    let simulated = SimDisk::new();
    let disk: Arc<dyn Disk> = Arc::new(simulated.clone());
    join(&disk, options, 1, 1).unwrap().close(1).unwrap();
    simulated.set_capacity(simulated.used());

    let writer = crate::offline::bootstrap::log(&disk, options, 1).unwrap();
    assert!(writer.space().is_full());
    let thread = SharedThread::start().unwrap();
    let log = Log::start(writer, disk, None, 1 << 20, Box::new(Alone), Some((0, &thread))).unwrap();

    simulated.set_capacity(1 << 30);
    let deadline = Instant::now() + Duration::from_secs(30);
    while log.is_full() {
        assert!(Instant::now() < deadline, "the log stays full");
        std::thread::yield_now();
    }

    log.close();
    thread.stop();
}
