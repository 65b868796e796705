//! Crash recovery: locks the directory, loads a snapshot, replays the journal and starts a new segment. Each stage is a
//! separate type, so none can be skipped:
//!
//! ```text
//! Recovery::open -> load (newest intact snapshot, then the journal) -> Replayed::resume -> Writer
//! ```

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvd_failpoints::failpoint;
use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskLock};
use crate::error::Error;
use crate::group::Group;
use crate::read::{self, SegmentEnd, Source};
use crate::record::Kind;
use crate::report::{Jump, Report, TornTail};
use crate::segment::{self, HEADER_BYTES, HardState, Header};
use crate::snapshot::{self, Snapshot, Snapshots};
use crate::start::Start;
use crate::writer::{Options, Policy, Writer};

/// Receives the contents of a directory during recovery. An error from either method aborts [`Recovery::load`], which
/// returns it.
pub trait Load {
    /// Starts an empty store with this epoch and loads the snapshot's entries, if there is a snapshot. A repeated call
    /// means that the previous snapshot was damaged, and everything loaded so far must be discarded.
    fn begin(&mut self, epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error>;

    /// Applies the next commits according to the [replay rule](crate#the-rule-of-replay).
    fn group(&mut self, group: Group, replayed: ReplayProgress) -> Result<(), Error>;

    /// Called after the last group of the snapshot's tail. This is the last chance to report that the snapshot is damaged, so
    /// that recovery falls back to an older snapshot.
    fn end_tail(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

/// The progress of a replay in journal bytes. The total includes the unused space of the last segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayProgress {
    /// The bytes replayed so far.
    pub bytes: u64,
    pub bytes_total: u64,
}

/// A locked directory whose snapshot and segments have been selected. Nothing has been modified yet.
pub struct Recovery {
    disk: Arc<dyn Disk>,
    lock: Arc<dyn DiskLock>,
    options: Options,
    names: Vec<String>,
    /// The revisions of the snapshots not yet tried, in ascending order.
    older: Vec<Revision>,
    plan: Plan,
    report: Report,
    /// The format version for new files.
    format: u32,
}

/// The files that recovery will read.
struct Plan {
    epoch: Epoch,
    snapshot: Option<Snapshot>,
    /// The segments to replay, oldest first. Empty in a new directory.
    chain: Vec<Header>,
}

/// A directory that has been fully replayed. Nothing has been modified yet.
pub struct Replayed {
    disk: Arc<dyn Disk>,
    lock: Arc<dyn DiskLock>,
    options: Options,
    names: Vec<String>,
    epoch: Epoch,
    /// The last segment and the state of its end.
    tail: Option<(Header, SegmentEnd)>,
    /// Whether the log ends before the snapshot, because the snapshot came from another member.
    is_replaced: bool,
    report: Report,
    /// The format version for new files.
    format: u32,
    /// A cluster member's Raft hard state.
    hard_state: Option<HardState>,
}

/// The result of checking a directory without starting from it.
pub struct Checked {
    pub epoch: Epoch,
    pub report: Report,
    /// Damaged older snapshots, each with a description. Startup does not read them while the newest is intact, but
    /// they are its fallback.
    pub older_damaged: Vec<(String, String)>,
    /// The ID and vote of a cluster member.
    pub hard_state: Option<Bytes>,
}

/// Checks whether a server could start from the directory, and reports what it would load. Changes nothing and needs no
/// write access.
pub fn check(disk: Arc<dyn Disk>, target: &mut dyn Load) -> Result<Checked, Error> {
    check_as(disk, target, |recovery| recovery)
}

/// Like [`check`], for the directory of a cluster member.
pub fn check_member(disk: Arc<dyn Disk>, target: &mut dyn Load) -> Result<Checked, Error> {
    check_as(disk, target, Recovery::replicate)
}

fn check_as(disk: Arc<dyn Disk>, target: &mut dyn Load, configure: fn(Recovery) -> Recovery) -> Result<Checked, Error> {
    let lock = lock_shared(&*disk)?;
    // The options only matter for writing, so these are placeholders.
    let options = Options { epoch: Epoch(0), entropy: 0, segment_bytes: 0, policy: Policy::Off };
    let recovery = configure(Recovery::of(Arc::clone(&disk), lock, options)?);
    let Replayed { epoch, report, hard_state, .. } = recovery.load(target)?;

    let names = disk.list().map_err(Error::trying("list", &disk.location()))?;
    let mut older_damaged = Vec::new();
    for older in snapshot::revisions(&names).into_iter().filter(|older| Some(*older) < report.snapshot) {
        match Snapshot::open(&*disk, older).and_then(|snapshot| snapshot.check()) {
            Err(Error::Damaged { file, what, .. }) => older_damaged.push((file, what)),
            checked => checked?,
        }
    }

    Ok(Checked { epoch, report, older_damaged, hard_state: hard_state.map(|(_, state)| state) })
}

impl Snapshots {
    /// Checks that the files needed for a restart have not been removed or truncated by another program. Do not call
    /// this while a snapshot is being written.
    pub fn check_files(&self) -> Result<(), Error> {
        let _purging = self.lock_purging();
        check_files(self.disk())
    }
}

/// Locks the directory for reading, which keeps a server from starting there. Fails if a server is already using it.
pub fn lock_shared(disk: &dyn Disk) -> Result<Arc<dyn DiskLock>, Error> {
    locked(disk, disk.lock_shared())
}

/// Locks the directory exclusively, for writing.
pub(crate) fn lock(disk: &dyn Disk) -> Result<Arc<dyn DiskLock>, Error> {
    locked(disk, disk.lock())
}

impl Recovery {
    /// Locks the directory, and selects the newest snapshot that appears intact and the segments after it. Fails
    /// without changing anything if the directory is in use, damaged or of a newer format.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<Recovery, Error> {
        let lock = lock(&*disk)?;
        Recovery::of(disk, lock, options)
    }

    /// Makes new files keep history: commits get timestamps, and snapshots include older versions.
    #[must_use]
    pub fn keep_history(mut self) -> Recovery {
        self.format = self.format.max(crate::FORMAT_HISTORY);
        self
    }

    /// Makes the journal a [Raft log](crate#a-replicated-log).
    #[must_use]
    pub fn replicate(mut self) -> Recovery {
        self.format = crate::FORMAT_REPLICATED;
        self
    }

    fn of(disk: Arc<dyn Disk>, lock: Arc<dyn DiskLock>, options: Options) -> Result<Recovery, Error> {
        let names = disk.list().map_err(Error::trying("list", &disk.location()))?;
        let mut older = snapshot::revisions(&names);
        let mut report = Report::default();
        let plan = plan(&*disk, &names, &mut older, options.epoch, &mut report)?;
        Ok(Recovery { disk, lock, options, names, older, plan, report, format: crate::FORMAT_PLAIN })
    }

    /// Passes the newest intact snapshot to `target`, followed by all later commits in revision order.
    ///
    /// Fails on damage, on an I/O error, or if a member's directory is opened as standalone. The caller must then
    /// discard what `target` received. Nothing is changed on disk.
    pub fn load(mut self, target: &mut dyn Load) -> Result<Replayed, Error> {
        if is_replicated(&self.plan.chain) && self.format < crate::FORMAT_REPLICATED {
            return Err(Error::Replicated { location: self.disk.location() });
        }

        let tail_batches = loop {
            match self.load_snapshot(target) {
                Err(Error::Damaged { file, what, .. }) if self.plan.is_snapshot(&file) => {
                    self.report.snapshots_damaged.push((file, what));
                    let epoch = self.options.epoch;
                    self.plan = plan(&*self.disk, &self.names, &mut self.older, epoch, &mut self.report)?;
                }
                loaded => break loaded?,
            }
        };

        self.report.batches = tail_batches;
        self.replay(target)
    }

    /// Loads the snapshot's entries and tail, and returns the number of batches in the tail.
    fn load_snapshot(&self, target: &mut dyn Load) -> Result<u64, Error> {
        let Plan { epoch, snapshot, .. } = &self.plan;
        target.begin(*epoch, snapshot.as_ref())?;

        let mut batches = 0;
        for group in snapshot.iter().flat_map(Snapshot::tail) {
            let group = group?;
            // Validate now: `target` may decode the group later, when it is too late to fall back to an older snapshot.
            group.check()?;
            batches += group.commits_count();
            target.group(group, ReplayProgress::default())?;
        }

        target.end_tail()?;
        Ok(batches)
    }

    /// Replays the journal, starting after the snapshot's revision.
    fn replay(mut self, target: &mut dyn Load) -> Result<Replayed, Error> {
        let Plan { epoch, snapshot, chain } = self.plan;
        let report = &mut self.report;
        let start = snapshot.as_ref().map_or(Revision(0), Snapshot::revision);
        report.now_ms = snapshot.as_ref().map_or(0, Snapshot::now_ms);
        report.segments = chain.len() as u64;

        let ends = || chain[1.min(chain.len())..].iter().map(|next| next.previous_end);
        let bytes_total = ends().sum::<u64>() + chain.last().map_or(0, |last| last.size);
        let mut bytes_before = 0;

        let mut last = chain.first().map_or(Revision(0), |header| header.base);
        report.jumps = match snapshot.as_ref().and_then(Snapshot::past) {
            Some(past) => past.jumps.clone(),
            None if last > Revision(0) => vec![Jump::unknown_before(last)],
            None => Vec::new(),
        };

        let mut tail = None;
        let mut hard_state = None;
        let limits = read::valid_through(chain.iter());
        for ((header, until), last_valid) in chain.iter().zip(ends().map(Some).chain([None])).zip(limits) {
            if header.base > last_valid {
                // The entire segment was truncated.
                bytes_before += until.unwrap_or_default();
                continue;
            }

            let name: Arc<str> = header.name().into();
            let mut source = Source::open(&*self.disk, &name)?;
            if last != header.base {
                let what = format!("it starts after revision {}, but the previous segment ends at {last}", header.base);
                return Err(Error::damaged(&name, 0, what));
            }
            if until.is_none() {
                header.check_end(source.len())?;
            }

            // The last revision before the current record.
            let mut before = last;
            let end = read::segment(&mut source, header, HEADER_BYTES, until, &mut last, &mut |offset, head, body| {
                report.now_ms = head.now_ms;
                report.journal_bytes += head.record_bytes();
                if head.kind == Kind::Group {
                    before = Revision(head.revision.0 + u64::from(head.count.saturating_sub(1)));
                    let group = Group::new(&name, offset, head, Revision(start.0 + 1)..=last_valid, body);
                    report.batches += group.commits_count();
                    target.group(group, ReplayProgress { bytes: bytes_before + offset, bytes_total })?;
                } else if head.kind == Kind::Resume && head.revision > before {
                    let jump = Jump { from: before, to: head.revision };
                    // The snapshot may already list this jump.
                    if report.jumps.last().is_none_or(|previous| previous.to < jump.to) {
                        report.jumps.push(jump);
                    }
                    before = jump.to;
                } else if head.kind == Kind::HardState {
                    // Copy the body so that it does not pin the read buffer.
                    hard_state = Some((*head, Bytes::copy_from_slice(&body)));
                }
                Ok(ControlFlow::Continue(()))
            })?;

            last = last.min(last_valid);
            bytes_before += end.offset;
            tail = Some((*header, end));
        }

        // A Raft log continues after a newer snapshot that was received from another member.
        let is_replaced = last < start && is_replicated(&chain);
        if is_replaced {
            last = start;
        }
        if last < start {
            let what = format!("the journal ends at revision {last}, before the snapshot of revision {start}");
            return Err(Error::damaged(&self.disk.location(), 0, what));
        }

        report.last = last;
        report.clean = tail.is_none_or(|(_, end)| end.clean && end.cut_bytes == 0);
        report.cut = tail.filter(|(_, end)| end.cut_bytes > 0).map(|(header, end)| TornTail {
            file: header.name(),
            offset: end.offset,
            bytes: end.cut_bytes,
        });

        let Recovery { disk, lock, options, names, report, format, .. } = self;
        Ok(Replayed { disk, lock, options, names, epoch, tail, is_replaced, report, format, hard_state })
    }
}

/// Returns whether the journal belongs to a cluster member.
fn is_replicated(chain: &[Header]) -> bool {
    chain.last().is_some_and(|header| header.format >= crate::FORMAT_REPLICATED)
}

impl Plan {
    fn is_snapshot(&self, file: &str) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.name() == file)
    }
}

impl Replayed {
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Starts a new segment containing the records not known to be durable. Nothing may be acknowledged before this.
    /// New commits continue after [`Writer::last`].
    ///
    /// If there is no space for the segment, the data can be read, but writes are rejected until [`Writer::ensure_space`]
    /// succeeds. In a new directory, a lack of space is an error. After an error, the directory is still recoverable.
    pub fn resume(self, now_ms: u64) -> Result<Writer, Error> {
        let Replayed { disk, lock, options, names, epoch, tail, is_replaced, report, format, hard_state } = self;
        let was_replicated = tail.is_some_and(|(header, _)| header.format >= crate::FORMAT_REPLICATED);
        snapshot::remove_leftover(&*disk)?;

        // A Raft log needs no jump, because an entry becomes visible only after a quorum has it on disk.
        let jump = if report.clean || was_replicated || failpoint!(NoJump) { 0 } else { crate::REVISION_JUMP };
        let entropy = options.entropy;
        let found = report.last;
        let last = Revision(report.last.0 + jump);

        let start = Start { epoch, entropy, format, tail, is_replaced, found, last, now_ms };
        let snapshots = Snapshots::new(Arc::clone(&disk), lock, epoch, entropy, report.snapshot, found);
        snapshots.finish_receiving(&names, report.snapshot.filter(|_| is_replaced))?;
        snapshots.measure_newest()?;
        Writer::start(disk, snapshots, options, start, hard_state)
    }
}

fn locked(disk: &dyn Disk, lock: std::io::Result<Box<dyn DiskLock>>) -> Result<Arc<dyn DiskLock>, Error> {
    lock.map(Arc::from).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::InUse { location: disk.location() },
        _ => Error::trying("lock", &disk.location())(error),
    })
}

/// Selects the newest snapshot in `older` that appears intact, and the segments after it. `epoch` is used only for a
/// new store.
fn plan(
    disk: &dyn Disk,
    names: &[String],
    older: &mut Vec<Revision>,
    epoch: Epoch,
    report: &mut Report,
) -> Result<Plan, Error> {
    let location = disk.location();
    let snapshot = choose(disk, older, report)?;
    report.snapshot = snapshot.as_ref().map(Snapshot::revision);
    report.snapshot_entries = snapshot.as_ref().map_or(0, Snapshot::entries_count);

    let chain = chain(disk, names, report.snapshot.unwrap_or_default(), report)?;
    if chain.is_empty() && (snapshot.is_some() || !report.snapshots_damaged.is_empty()) {
        let file = format!("the journal of {location}");
        return Err(Error::Missing { file, what: "the directory contains only snapshots".to_owned() });
    }
    one_store(&location, &chain, snapshot.as_ref())?;

    report.has_history = snapshot.as_ref().is_some_and(|snapshot| snapshot.past().is_some())
        || chain.iter().any(|header| header.format == crate::FORMAT_HISTORY);
    let epoch = chain.last().map_or(epoch, |header| header.epoch);
    Ok(Plan { epoch, snapshot, chain })
}

/// Fails if any file has a different epoch from the newest segment, and so belongs to another store.
pub(crate) fn one_store(location: &str, segments: &[Header], snapshot: Option<&Snapshot>) -> Result<(), Error> {
    let Some(newest) = segments.last() else { return Ok(()) };
    let snapshot = snapshot.map(|snapshot| (snapshot.epoch(), snapshot.name().to_owned()));
    let files = segments.iter().map(|header| (header.epoch, header.name())).chain(snapshot);
    let others: Vec<_> = files.filter(|(epoch, _)| *epoch != newest.epoch).map(|(_, name)| name).collect();
    if others.is_empty() {
        return Ok(());
    }
    Err(Error::TwoStores { location: location.to_owned(), newest: newest.name(), others })
}

/// Opens the newest snapshot whose record headers are valid, removing every snapshot tried from `older`.
fn choose(disk: &dyn Disk, older: &mut Vec<Revision>, report: &mut Report) -> Result<Option<Snapshot>, Error> {
    while let Some(revision) = older.pop() {
        match Snapshot::open(disk, revision) {
            Ok(snapshot) => return Ok(Some(snapshot)),
            Err(Error::Damaged { file, what, .. }) => report.snapshots_damaged.push((file, what)),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Checks, using only file names and headers, that the files needed for a restart exist. The journal may be in use.
pub fn check_files(disk: &dyn Disk) -> Result<(), Error> {
    // Try twice, because listing a directory while it changes can miss an existing file.
    look_for_files(disk).or_else(|_| look_for_files(disk))
}

fn look_for_files(disk: &dyn Disk) -> Result<(), Error> {
    let location = disk.location();
    let names = disk.list().map_err(Error::trying("list", &location))?;

    let mut newest = Revision(0);
    for revision in snapshot::revisions(&names).into_iter().rev() {
        if snapshot::has_header(disk, revision)? {
            newest = revision;
            break;
        }
    }

    if chain(disk, &names, newest, &Report::default())?.is_empty() {
        return Err(Error::Missing {
            file: format!("the journal of {location}"),
            what: "there are no segments".to_owned(),
        });
    }
    Ok(())
}

/// Returns the segments from the one that contains the first revision after `start`. Older segments are ignored,
/// because an interrupted purge can leave them with gaps.
fn chain(disk: &dyn Disk, names: &[String], start: Revision, report: &Report) -> Result<Vec<Header>, Error> {
    let mut chain: Vec<Header> = Vec::new();
    for number in segment::numbers(names).into_iter().rev() {
        let successor = chain.last().map(|header| header.number);
        if successor.is_some_and(|successor| successor != number + 1) {
            break;
        }

        let name = segment::name(number);
        let file = disk.open(&name).map_err(Error::reading("open", &name, 0))?;
        chain.push(Header::read(&*file, number)?);
        if chain.last().is_some_and(|header| header.base <= start) {
            break;
        }
    }

    if let Some(first) = chain.last().filter(|header| header.base > start) {
        let lost = format!("revisions {} to {} are missing", start.0 + 1, first.base);
        return Err(match report.snapshots_damaged.first() {
            // The missing segments were legitimately purged, so report the damaged snapshot.
            Some((file, flaw)) => Error::damaged(file, 0, format!("{flaw}, and without this snapshot, {lost}")),
            None if start == Revision(0) && segment::numbers(names).first() == Some(&first.number) => {
                Error::Missing { file: "a snapshot or the start of the journal".to_owned(), what: lost }
            }
            None => {
                let what = format!("some of the revisions up to {} are missing", first.base);
                Error::Missing { file: segment::name(first.number - 1), what }
            }
        });
    }

    chain.reverse();
    Ok(chain)
}
