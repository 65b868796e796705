//! From a directory to a store that can go on: lock, snapshot, replay, a new segment. Owns what is needed of which
//! files, and in which order things become durable at a start; knows nothing of keys. Each step is a type, so that none
//! can be left out:
//!
//! ```text
//! Recovery::open -> load: the newest whole snapshot, then the journal, each read once -> Replayed::resume -> Writer
//! ```

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvd_types::{Epoch, Revision};

use crate::disk::{Disk, DiskLock};
use crate::error::Error;
use crate::group::Group;
use crate::planted::{self, Bug};
use crate::read::{self, End, Source};
use crate::record::Kind;
use crate::report::{Cut, Jump, Report};
use crate::segment::{self, HEADER_BYTES, HardState, Header};
use crate::snapshot::{self, Snapshot, Snapshots};
use crate::start::Start;
use crate::writer::{Policy, Writer};

/// How to open a directory.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The store's epoch, where the directory is empty.
    pub epoch: Epoch,
    /// 64 random bits, new at each start: they make checksums that nobody can foretell.
    pub entropy: u64,
    /// Bytes of a segment; it grows for what is larger. Less than 4 KiB counts as that.
    pub segment_bytes: u64,
    /// When to sync.
    pub policy: Policy,
}

/// Who is given what a directory holds.
///
/// # Errors
/// Each call's ends the loading, and is what [`Recovery::load`] returns.
pub trait Load {
    /// An empty store of this epoch, then the snapshot's entries if there is one. When it comes again the snapshot before was
    /// damaged, and everything that was taken is void.
    fn begin(&mut self, epoch: Epoch, snapshot: Option<&Snapshot>) -> Result<(), Error>;

    /// The next commits, to be applied by the [rule](crate#the-rule-of-replay).
    fn group(&mut self, group: Group, replayed: Share) -> Result<(), Error>;
}

/// A part of the journal's bytes. The last segment counts with the room that it has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Share {
    /// Up to here.
    pub bytes: u64,
    /// All of them.
    pub bytes_total: u64,
}

/// A directory whose files have been chosen; nothing was changed in it.
pub struct Recovery {
    disk: Arc<dyn Disk>,
    lock: Arc<dyn DiskLock>,
    options: Options,
    names: Vec<String>,
    /// Snapshots that were not looked at, rising.
    older: Vec<Revision>,
    plan: Plan,
    report: Report,
    /// Of which version the next files are.
    format: u32,
}

/// What is needed of a directory.
struct Plan {
    epoch: Epoch,
    snapshot: Option<Snapshot>,
    /// The segments that are needed, oldest first; none in a new directory.
    chain: Vec<Header>,
}

/// A directory that was read to its end; nothing was changed in it.
pub struct Replayed {
    disk: Arc<dyn Disk>,
    lock: Arc<dyn DiskLock>,
    options: Options,
    epoch: Epoch,
    /// The last segment, and how it ended.
    tail: Option<(Header, End)>,
    /// It ends before the snapshot, which is another member's.
    is_replaced: bool,
    report: Report,
    /// As in `Recovery`.
    format: u32,
    /// What a member of a cluster must not forget.
    hard_state: Option<HardState>,
}

/// What a start would find.
pub struct Checked {
    /// The store's.
    pub epoch: Epoch,
    /// What is there.
    pub report: Report,
    /// Older snapshots that are damaged, each with what is wrong. No start reads them while the newest is whole, and they are the
    /// way back from it.
    pub older_damaged: Vec<(String, String)>,
    /// The ID and vote of a cluster member.
    pub hard_state: Option<Bytes>,
}

/// What a start would find, and whether there could be one. Changes nothing, and needs no right to write.
///
/// # Errors
/// As for [`Recovery::open`] and [`Recovery::load`].
pub fn check(disk: Arc<dyn Disk>, target: &mut dyn Load) -> Result<Checked, Error> {
    check_as(disk, target, |recovery| recovery)
}

/// Like [`check`], for the directory of a cluster member.
///
/// # Errors
/// As for [`check`].
pub fn check_member(disk: Arc<dyn Disk>, target: &mut dyn Load) -> Result<Checked, Error> {
    check_as(disk, target, Recovery::replicate)
}

fn check_as(disk: Arc<dyn Disk>, target: &mut dyn Load, kind: fn(Recovery) -> Recovery) -> Result<Checked, Error> {
    let lock = lock_shared(&*disk)?;
    // Only for a directory that is to be written to.
    let options = Options { epoch: Epoch(0), entropy: 0, segment_bytes: 0, policy: Policy::Off };
    let Replayed { epoch, report, hard_state, .. } =
        kind(Recovery::of(Arc::clone(&disk), lock, options)?).load(target)?;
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

/// Takes the directory to look at it: no kvd can start there meanwhile, and none may be running.
///
/// # Errors
/// In use, or what the operating system says.
pub fn lock_shared(disk: &dyn Disk) -> Result<Arc<dyn DiskLock>, Error> {
    locked(disk, disk.lock_shared())
}

/// Takes the directory to change it.
pub(crate) fn lock(disk: &dyn Disk) -> Result<Arc<dyn DiskLock>, Error> {
    locked(disk, disk.lock())
}

impl Recovery {
    /// Locks the directory and finds the newest snapshot that may be whole, and the journal after it.
    ///
    /// # Errors
    /// In use, newer format, damage, or what the operating system says. Nothing was changed.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<Recovery, Error> {
        let lock = lock(&*disk)?;
        Recovery::of(disk, lock, options)
    }

    /// From now on commits are written with their time, and snapshots with older versions.
    #[must_use]
    pub fn keep_history(mut self) -> Recovery {
        self.format = self.format.max(crate::FORMAT_HISTORY);
        self
    }

    /// From now on the journal is a [replicated log](crate#a-replicated-log).
    #[must_use]
    pub fn replicate(mut self) -> Recovery {
        self.format = crate::FORMAT_REPLICATED;
        self
    }

    fn of(disk: Arc<dyn Disk>, lock: Arc<dyn DiskLock>, options: Options) -> Result<Recovery, Error> {
        let names = disk.list().map_err(Error::trying("list", &disk.location()))?;
        let (mut older, mut report) = (snapshot::revisions(&names), Report::default());
        let plan = plan(&*disk, &names, &mut older, options.epoch, &mut report)?;
        Ok(Recovery { disk, lock, options, names, older, plan, report, format: crate::FORMAT_PLAIN })
    }

    /// Gives the newest snapshot that is whole, and then everything after it in the order of revisions.
    ///
    /// # Errors
    /// Damage, a file that can't be read, a member of a cluster that is to start alone, or what `target` returns: what it was
    /// given is void. Nothing was changed on disk.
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

    /// Entries and tail. Returns how many batches the tail has.
    fn load_snapshot(&self, target: &mut dyn Load) -> Result<u64, Error> {
        let Plan { epoch, snapshot, .. } = &self.plan;
        target.begin(*epoch, snapshot.as_ref())?;
        let mut batches = 0;
        for group in snapshot.iter().flat_map(Snapshot::tail) {
            let group = group?;
            // Before anyone has it: who applies it later could not say any more that an older snapshot is to be taken.
            group.check()?;
            batches += group.commits_count();
            target.group(group, Share::default())?;
        }
        Ok(batches)
    }

    /// The journal, from the snapshot's revision on.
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
        let (mut tail, mut hard_state) = (None, None);
        let standing = read::standing(chain.iter());
        for ((header, until), stands_to) in chain.iter().zip(ends().map(Some).chain([None])).zip(standing) {
            if header.base > stands_to {
                // All of it was taken back.
                bytes_before += until.unwrap_or_default();
                continue;
            }
            let name: Arc<str> = header.name().into();
            let mut source = Source::open(&*self.disk, &name)?;
            if last != header.base {
                let what = format!("it begins after revision {}, the segment before ends at {last}", header.base);
                return Err(Error::damaged(&name, 0, what));
            }
            if until.is_none() {
                header.check_end(source.len())?;
            }
            // The newest revision before a record that is looked at.
            let mut before = last;
            let end = read::segment(&mut source, header, HEADER_BYTES, until, &mut last, &mut |offset, head, body| {
                report.now_ms = head.now_ms;
                report.journal_bytes += head.record_bytes();
                if head.kind == Kind::Group {
                    before = Revision(head.revision.0 + u64::from(head.count.saturating_sub(1)));
                    let group = Group::new(&name, offset, head, Revision(start.0 + 1)..=stands_to, body);
                    report.batches += group.commits_count();
                    target.group(group, Share { bytes: bytes_before + offset, bytes_total })?;
                } else if head.kind == Kind::Resume && head.revision > before {
                    let jump = Jump { from: before, to: head.revision };
                    // The snapshot may know it already.
                    if report.jumps.last().is_none_or(|known| known.to < jump.to) {
                        report.jumps.push(jump);
                    }
                    before = jump.to;
                } else if head.kind == Kind::HardState {
                    // Not as a part of what was read with it.
                    hard_state = Some((*head, Bytes::copy_from_slice(&body)));
                }
                Ok(ControlFlow::Continue(()))
            })?;
            last = last.min(stands_to);
            bytes_before += end.offset;
            tail = Some((*header, end));
        }
        // A log that a newer snapshot has come to from another member goes on behind that.
        let is_replaced = last < start && is_replicated(&chain);
        if is_replaced {
            last = start;
        }
        if last < start {
            let what = format!("the journal ends at revision {last}, before the snapshot of {start}");
            return Err(Error::damaged(&self.disk.location(), 0, what));
        }
        report.last = last;
        report.clean = tail.is_none_or(|(_, end)| end.clean && end.cut_bytes == 0);
        report.cut = tail.filter(|(_, end)| end.cut_bytes > 0).map(|(header, end)| Cut {
            file: header.name(),
            offset: end.offset,
            bytes: end.cut_bytes,
        });
        let Recovery { disk, lock, options, report, format, .. } = self;
        Ok(Replayed { disk, lock, options, epoch, tail, is_replaced, report, format, hard_state })
    }
}

/// Whether the journal is that of a cluster's member.
fn is_replicated(chain: &[Header]) -> bool {
    chain.last().is_some_and(|header| header.format >= crate::FORMAT_REPLICATED)
}

impl Plan {
    fn is_snapshot(&self, file: &str) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.name() == file)
    }
}

impl Replayed {
    /// What was found.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Begins a new segment with what was not known to be durable, and only then can something be acknowledged.
    /// [`Writer::last`] is the revision to go on after. Where the disk has no room for the
    /// segment, what was found can be read, and the writer takes nothing until [`Writer::make_room`] has found some.
    ///
    /// # Errors
    /// No room in a new directory, or what the operating system says. The directory is as good as before.
    pub fn resume(self, now_ms: u64) -> Result<Writer, Error> {
        let Replayed { disk, lock, options, epoch, tail, is_replaced, report, format, hard_state } = self;
        let was_replicated = tail.is_some_and(|(header, _)| header.format >= crate::FORMAT_REPLICATED);
        snapshot::remove_leftover(&*disk)?;
        // Of a replicated log nobody has seen an entry before most members had it on disk.
        let jump = if report.clean || was_replicated || planted::is(Bug::NoJump) { 0 } else { crate::REVISION_JUMP };
        let (entropy, found, last) = (options.entropy, report.last, Revision(report.last.0 + jump));
        let start = Start { epoch, entropy, format, tail, is_replaced, found, last, now_ms };
        let snapshots = Snapshots::new(Arc::clone(&disk), lock, epoch, entropy, report.snapshot, found);
        Writer::start(disk, snapshots, options, start, hard_state)
    }
}

fn locked(disk: &dyn Disk, lock: std::io::Result<Box<dyn DiskLock>>) -> Result<Arc<dyn DiskLock>, Error> {
    lock.map(Arc::from).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Error::InUse { location: disk.location() },
        _ => Error::trying("lock", &disk.location())(error),
    })
}

/// The newest snapshot of `older` that may be whole, and what follows it. `epoch` is a new store's.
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
        return Err(Error::Missing { file, what: "there are only snapshots".to_owned() });
    }
    one_store(&location, &chain, snapshot.as_ref())?;
    report.has_history = snapshot.as_ref().is_some_and(|snapshot| snapshot.past().is_some())
        || chain.iter().any(|header| header.format == crate::FORMAT_HISTORY);
    let epoch = chain.last().map_or(epoch, |header| header.epoch);
    Ok(Plan { epoch, snapshot, chain })
}

/// An error where files are of another store than the newest segment.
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

/// The newest snapshot whose heads are right. Those that were looked at are taken out of `older`.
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

/// Whether a start would find the files that it needs, by their names and headers; the journal may be in use.
///
/// # Errors
/// What is missing or damaged, or what the operating system says.
pub fn check_files(disk: &dyn Disk) -> Result<(), Error> {
    // Twice: the list of a directory that changes meanwhile may lack a file that is there.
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
            what: "no segment is there".to_owned(),
        });
    }
    Ok(())
}

/// The segments from the one with the first revision after `start` on. Older ones may be there, and may have gaps
/// between them: an interrupted purge leaves them.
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
            // What a snapshot made unnecessary is rightly gone.
            Some((file, flaw)) => Error::damaged(file, 0, format!("{flaw}, and without it {lost}")),
            None if start == Revision(0) && segment::numbers(names).first() == Some(&first.number) => {
                Error::Missing { file: "each snapshot, or the journal's begin".to_owned(), what: lost }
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
