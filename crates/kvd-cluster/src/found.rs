//! How a store becomes a member: the first one of a new cluster where it is, others with a snapshot of that.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kvd_engine::{Config, Engine, Member};
use kvd_journal::{Disk, Error, Group, Load, Options, Recovery, Share, SharedState, Snapshot, Writer, entries_between};
use kvd_types::{Epoch, Partitions, Revision};

use crate::entry::from_log;
use crate::helm::Helm;
use crate::layout::Layout;
use crate::note::{At, Ballot, Known, Members, Peer, RECORDS_LEVEL, Remembered, to_bytes};

/// Makes the store of a directory the first member of a cluster. It keeps its keys, revisions and epoch.
///
/// # Errors
/// As of [`Engine::recover`]. Whatever was changed, the store can still start alone, and this can be tried again.
pub fn found(disk: &Arc<dyn Disk>, config: Config, options: Options, peer: Peer, now_ms: u64) -> Result<(), Error> {
    found_with(None, disk, config, options, peer, now_ms)
}

/// The same for the first node of a store with partitions. The nodes' own store stays empty: they agree on the layout.
///
/// # Errors
/// As [`found`].
pub fn found_nodes(
    partitions: Partitions,
    disk: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<(), Error> {
    found_with(Some(Layout::first(partitions, FIRST)), disk, config, options, peer, now_ms)
}

fn found_with(
    layout: Option<Layout>,
    disk: &Arc<dyn Disk>,
    config: Config,
    options: Options,
    peer: Peer,
    now_ms: u64,
) -> Result<(), Error> {
    let (engine, _) = Engine::recover(config, Arc::clone(disk), options, now_ms, 1, &|_| {})?;
    let mut worker = engine.worker();
    // The first of all numbers: others are named by an entry each, which comes later.
    let known = Known { now_ms, until_ms: now_ms, members: Members::first(FIRST, peer), layout, ..Known::default() };
    let revision = engine.last().0.max(1);
    // The store may have other databases than 0 already, and its clients must not wait for an agreement on any level.
    let known = Known { members_at: Some(At { term: 0, index: revision }), level: RECORDS_LEVEL, ..known };
    engine.make_first_snapshot(&mut worker, known.to_bytes(), now_ms)?;
    drop(worker);
    engine.close();
    engine.finish(now_ms)?;
    drop(engine);
    remember(log(disk, options, now_ms)?, FIRST, now_ms)
}

/// The first member's number.
const FIRST: u64 = 1;

/// Begins the log of another member in an empty directory. It needs a snapshot of the cluster before it can start.
///
/// # Errors
/// As of [`Recovery`].
pub(crate) fn join(disk: &Arc<dyn Disk>, options: Options, id: u64, now_ms: u64) -> Result<Writer, Error> {
    remember(log(disk, options, now_ms)?, id, now_ms)?;
    log(disk, options, now_ms)
}

pub(crate) fn log(disk: &Arc<dyn Disk>, options: Options, now_ms: u64) -> Result<Writer, Error> {
    Recovery::open(Arc::clone(disk), options)?.replicate().load(&mut Nothing)?.resume(now_ms)
}

/// What a lone member had.
#[derive(Clone, Copy, Debug)]
pub struct Recovered {
    /// The newest entry of its log: that of the highest term, and of those the highest entry, has it all.
    pub term: u64,
    /// See above.
    pub entry: u64,
    /// The newest commit.
    pub revision: Revision,
    /// Keys.
    pub keys: u64,
}

/// Makes a new cluster in an empty directory of what a member has in `from`, also of what no majority was known to have. It is a
/// store of its own from then on, whose first member is reached at `peer`; the other members of `from` are none here.
///
/// # Errors
/// As of [`Engine::recover_member`]; or `from` is of a store by itself.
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
    let known = Known::from_bytes(&shared.note).map_err(unreadable)?;
    let helm = Helm::new(engine.clone(), Arc::default(), applied, &shared, known, Box::new(|_| {}));
    entries_between(&**from, applied, writer.last(), &mut |entry| {
        from_log(entry).and_then(|entry| helm.apply(&entry)).map(drop).map_err(unreadable)
    })?;
    let (index, known) = helm.known();
    let (term, revision, keys) = (known.term, engine.revision(), engine.stats().totals.keys);
    let members_at = Some(At { term, index });
    let known = Known { members: Members::first(FIRST, peer), members_at, ..known };
    let mut log = join(to, options, FIRST, now_ms)?;
    // Its next vote has to be newer than the log.
    let vote = Some(Ballot { term, member: FIRST, is_committed: false });
    log.save_hard_state(to_bytes(&Remembered { id: FIRST, vote, ..Remembered::default() }).into())?;
    let shared = SharedState { revision, note: known.to_bytes() };
    engine.copy_to(&mut engine.worker(), &log.snapshots(), Revision(index), shared)?;
    log.close(now_ms)?;
    Ok(Recovered { term, entry: index, revision, keys })
}

fn remember(mut writer: Writer, id: u64, now_ms: u64) -> Result<(), Error> {
    writer.save_hard_state(Bytes::from(to_bytes(&Remembered { id, ..Remembered::default() })))?;
    writer.close(now_ms)
}

/// What is there is read when the member starts.
struct Nothing;

impl Load for Nothing {
    fn begin(&mut self, _: Epoch, _: Option<&Snapshot>) -> Result<(), Error> {
        Ok(())
    }

    fn group(&mut self, _: Group, _: Share) -> Result<(), Error> {
        Ok(())
    }
}
