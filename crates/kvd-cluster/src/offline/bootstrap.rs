//! Bootstraps a cluster. The first member converts its store in place, and later members start from its snapshot.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvd_engine::{Config, Engine, Member};
use kvd_journal::{
    Disk, Error, Group, Load, Options, Recovery, ReplayProgress, SharedState, Snapshot, Writer, entries_between,
};
use kvd_types::{Epoch, Partitions, Revision};

use crate::protocol::control::{
    ClusterMetadata, HardState, LogPosition, Members, OLDEST_PEER, Peer, WireVote, to_bytes,
};
use crate::protocol::entry::from_log;
use crate::protocol::layout::Layout;
use crate::protocol::libraries::LibraryHistory;
use crate::protocol::replicated::ReplicatedEntries;
use crate::raft::applier::LogApplier;

/// Converts a standalone store into the first member of a new cluster, keeping its keys, revisions and epoch. After an
/// error, the store can still start standalone and the conversion can be retried.
pub fn bootstrap(disk: &Arc<dyn Disk>, config: Config, options: Options, peer: Peer, now_ms: u64) -> Result<(), Error> {
    bootstrap_with(ClusterMetadata::default(), disk, config, options, peer, now_ms)
}

/// Works like [`bootstrap`] for a store that may have settings from CONFIG SET and function libraries, in their replicated form.
pub fn bootstrap_with_entries(
    settings: ReplicatedEntries,
    libraries: Option<&str>,
    disk: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<(), Error> {
    let mut metadata = ClusterMetadata { entries: settings, ..ClusterMetadata::default() };
    if let Some(text) = libraries {
        metadata.entries.extend(LibraryHistory::default().propose(0, text));
    }
    bootstrap_with(metadata, disk, config, options, peer, now_ms)
}

/// Bootstraps the first node of a partitioned cluster. The nodes' Raft group stores no keys and only replicates the
/// layout.
pub fn bootstrap_nodes(
    partitions: Partitions,
    settings: ReplicatedEntries,
    disk: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<(), Error> {
    let layout = Some(Layout::first(partitions, FIRST));
    let metadata = ClusterMetadata { layout, entries: settings, ..ClusterMetadata::default() };
    bootstrap_with(metadata, disk, config, options, peer, now_ms)
}

fn bootstrap_with(
    metadata: ClusterMetadata,
    disk: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<(), Error> {
    let (engine, _) = Engine::recover(config, Arc::clone(disk), options, now_ms, 1, &|_| {})?;
    let mut worker = engine.worker();

    // The first member has the lowest ID. Later members use the index of the log entry that admits them.
    let metadata = ClusterMetadata { now_ms, until_ms: now_ms, members: Members::first(FIRST, peer), ..metadata };
    let revision = engine.last().0.max(1);
    let metadata = ClusterMetadata {
        members_at: Some(LogPosition { term: 0, index: revision }),
        level: OLDEST_PEER.level,
        ..metadata
    };

    engine.make_first_snapshot(&mut worker, metadata.to_bytes(), now_ms)?;
    drop(worker);
    engine.close();
    engine.finish(now_ms)?;
    drop(engine);
    save_member_id(log(disk, options, now_ms)?, FIRST, now_ms)
}

const FIRST: u64 = 1;

/// Creates the log of a joining member in an empty directory. The member needs a snapshot before it can start.
pub(crate) fn join(disk: &Arc<dyn Disk>, options: Options, id: u64, now_ms: u64) -> Result<Writer, Error> {
    save_member_id(log(disk, options, now_ms)?, id, now_ms)?;
    log(disk, options, now_ms)
}

pub(crate) fn log(disk: &Arc<dyn Disk>, options: Options, now_ms: u64) -> Result<Writer, Error> {
    Recovery::open(Arc::clone(disk), options)?.replicate().load(&mut NoopLoader)?.resume(now_ms)
}

/// The state recovered from a single surviving member.
#[derive(Clone, Copy, Debug)]
pub struct Recovered {
    /// The term of the last log entry. The member with the highest `(term, entry)` has the most complete log.
    pub term: u64,
    pub entry: u64,
    /// The revision of the last commit.
    pub revision: Revision,
    pub keys: u64,
}

/// Creates a new cluster in the empty directory `to` from the member data in `from`, including entries not known to be
/// committed. The new cluster has one member, at `peer`, and excludes the old members.
///
/// Fails if `from` cannot be recovered or belongs to a standalone server.
pub fn recover(
    from: &Arc<dyn Disk>,
    to: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<Recovered, Error> {
    let member = Engine::recover_member(config, Arc::clone(from), options, now_ms, 1, &|_| {})?;
    let Member { engine, applied, shared, writer, .. } = member;
    let unreadable =
        |error: io::Error| Error::Damaged { file: "the log".to_owned(), offset: 0, what: error.to_string() };
    let metadata = ClusterMetadata::from_bytes(&shared.note).map_err(unreadable)?;

    let applier = LogApplier::new(engine.clone(), Arc::default(), applied, &shared, metadata, Box::new(|_| {}));
    entries_between(&**from, applied, writer.last(), &mut |entry| {
        from_log(entry).and_then(|entry| applier.apply(&entry)).map(drop).map_err(unreadable)
    })?;

    let (index, metadata) = applier.metadata();
    let term = metadata.term;
    let revision = engine.revision();
    let keys = engine.stats().totals.keys;
    let members_at = Some(LogPosition { term, index });
    let partitions = metadata.layout.as_ref().and_then(|layout| Partitions::new(layout.placement.len() as u16));
    let layout = partitions.map(|partitions| Layout::first(partitions, FIRST));
    let metadata = ClusterMetadata { members: Members::first(FIRST, peer), members_at, layout, ..metadata };

    let mut log = join(to, options, FIRST, now_ms)?;
    // The member's next vote must be newer than its log.
    let vote = Some(WireVote { term, member: FIRST, is_committed: false });
    log.save_hard_state(to_bytes(&HardState { id: FIRST, vote, ..HardState::default() }).into())?;
    let shared = SharedState { revision, note: metadata.to_bytes() };
    engine.copy_to(&mut engine.worker(), &log.snapshots(), Revision(index), shared)?;
    log.close(now_ms)?;
    Ok(Recovered { term, entry: index, revision, keys })
}

/// Returns the number of partitions, if the stopped member in `disk` is a node of a partitioned store.
pub fn partitions_of(disk: &Arc<dyn Disk>) -> Result<Option<Partitions>, Error> {
    let checked = crate::offline::check(Arc::clone(disk), &mut NoopLoader)?;
    Ok(checked.partitions.and_then(|count| Partitions::new(count as u16)))
}

fn save_member_id(mut writer: Writer, id: u64, now_ms: u64) -> Result<(), Error> {
    writer.save_hard_state(Bytes::from(to_bytes(&HardState { id, ..HardState::default() })))?;
    writer.close(now_ms)
}

/// A loader that discards everything. The data is loaded later, when the member starts.
struct NoopLoader;

impl Load for NoopLoader {
    fn begin(&mut self, _: Epoch, _: Option<&Snapshot>) -> Result<(), Error> {
        Ok(())
    }

    fn group(&mut self, _: Group, _: ReplayProgress) -> Result<(), Error> {
        Ok(())
    }
}
