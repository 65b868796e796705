//! One attempt to copy the source and follow it. Every error ends the session, and the next one resumes from the stored state.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use indicatif::ProgressBar;
use kvd_client::{Client, ExportOptions, Format, ListOptions, ListValues, Position, StatusCode};

use super::copy::{Selection, copy, staging_key};
use super::history::{has_lost_writes, lost_writes, require_no_loss};
use super::libraries::{self, Poll};
use super::records::{Change, Commit, Head, Lines, Name, RecordReader};
use super::spool::Spool;
use super::target::{Claim, Phase, Target, absent, databases, evicts, read_state, require_no_eviction};
use super::{Stopped, now_ms, progress};
use crate::exit::{Exit, Failure};
use crate::render::Output;

/// How often the lag is measured and stored.
const PROBE_PERIOD: Duration = Duration::from_millis(500);

/// How long a step waits for a commit.
const STEP_TIMEOUT: Duration = Duration::from_millis(100);

/// The number of exports that copy missing keys. Fewer exports need shorter prefixes, which match more of the other keys.
const EXPORTS_MAX: usize = 8;

const CHANGED_BYTES_MAX: usize = 128 << 20;

const CHANGES_LOST: &str = "the source no longer has the changes that the target needs, so all keys are copied again";

pub(super) struct Session<'a> {
    source: &'a Client,
    pub(super) target: Claim,
    spool: Spool,
    position: Position,
    /// The keys that must be copied again. Their changes are ignored until then.
    missing: BTreeSet<Name>,
    /// The keys that were copied at a later position than `position`. Their changes are ignored up to that position.
    ahead: BTreeMap<Name, Position>,
    /// The export of a cache can omit the keys that change while it runs. Up to this position, an edited collection may therefore
    /// still have its value from before the export.
    stale_until: Option<Position>,
    pub(super) changed: Changed,
    /// The source's positions that the target has not reached, each with the time at which it was read.
    probes: VecDeque<(u64, Position)>,
    probed_at: Option<Instant>,
    libraries_poll: Poll,
    progress: ProgressBar,
}

/// The work for one batch of commits.
#[derive(Default)]
struct Plan {
    lines: Lines,
    deletes: u64,
    /// The edited collections, each with the expiry time that its last change leaves. A delete counts as an expiry at time 0.
    edited: BTreeMap<Name, Option<u64>>,
    cleared: BTreeSet<u8>,
}

/// The keys that have changed since they were last compared.
pub(super) enum Changed {
    /// These keys, and the memory that they need.
    Keys { names: BTreeSet<Name>, bytes: usize },
    /// Any key, because the session is not part of a cut-over or has seen too many.
    Unknown,
}

impl Changed {
    pub(super) fn may_have(&self, name: &Name) -> bool {
        match self {
            Changed::Keys { names, .. } => names.contains(name),
            Changed::Unknown => true,
        }
    }

    fn insert(&mut self, name: &Name) {
        if let Changed::Keys { names, bytes } = self
            && !name.is_state_key()
            && names.insert(name.clone())
        {
            *bytes += 2 * size_of::<Name>() + name.key.len();
            if *bytes > CHANGED_BYTES_MAX {
                *self = Changed::Unknown;
            }
        }
    }

    pub(super) fn extend(&mut self, names: &[Name]) {
        for name in names {
            self.insert(name);
        }
    }
}

impl<'a> Session<'a> {
    /// Claims the target, and copies all keys unless the source still has the changes after the stored position. Fails
    /// if the source has lost writes, unless `accepts_loss` is set.
    pub(super) async fn start(
        source: &'a Client,
        target: &mut Target,
        phase: Phase,
        accepts_loss: bool,
        output: &mut Output,
    ) -> Result<Session<'a>, Stopped> {
        let info = source.info().await?;
        // The claim rejects another source, and a target whose cut-over is too far advanced.
        let has_loss = match read_state(target.client()).await? {
            Some((state, _)) if state.source == info.epoch && state.phase != Phase::Final => {
                has_lost_writes(source, &state).await?
            }
            _ => false,
        };
        if has_loss && !accepts_loss {
            return Err(lost_writes());
        }

        let mut target = target.claim(Some(&info.epoch), phase).await?;
        if has_loss {
            output.warn(
                "the source has lost writes, so all keys are copied again, and the target loses those writes too",
            )?;
            target.state.position = None;
            target.state.received = None;
        }

        if !copy_libraries(source, &target).await? {
            output.note("note: the source's token may not list functions, so function libraries are not copied")?;
        }

        let resumed = match target.state.position.as_deref().and_then(Position::parse) {
            None => None,
            Some(position) => match source.changes(&position).await {
                Err(error) if error.status() == Some(StatusCode::GONE) => {
                    require_same(source, &target).await?;
                    output.warn(format_args!("{CHANGES_LOST} ({error})"))?;
                    None
                }
                changes => Some((Spool::start(changes?)?, position)),
            },
        };

        // The claim has stored the first state.
        let replaces = resumed.is_none() && target.state.sequence > 1;
        let (spool, position) = match resumed {
            Some(resumed) => resumed,
            None => copy_all(source, &mut target, replaces, output).await?,
        };
        let is_cache = evicts(&info);
        let stale_until = if replaces && is_cache { Some(source.exact_position().await?) } else { None };

        require_same(source, &target).await?;
        output.note("following the source's changes")?;
        Ok(Session {
            source,
            missing: target.state.uncertain.clone(),
            target,
            spool,
            position,
            ahead: BTreeMap::new(),
            stale_until,
            changed: Changed::Unknown,
            probes: VecDeque::new(),
            probed_at: None,
            libraries_poll: Poll::default(),
            progress: progress(output, "{spinner} {msg}"),
        })
    }

    /// Applies changes until the target has all of those up to `position`.
    pub(super) async fn reach(&mut self, position: &Position) -> Result<(), Stopped> {
        while !self.has_reached(position) {
            self.step().await?;
        }
        require_same(self.source, &self.target).await?;
        self.check_evictions().await
    }

    /// Makes the next steps copy these keys again.
    pub(super) fn copy_again(&mut self, names: Vec<Name>) {
        self.changed.extend(&names);
        self.missing.extend(names);
    }

    fn has_reached(&self, position: &Position) -> bool {
        self.missing.is_empty() && self.stale_until.is_none() && self.position.behind(position) == 0
    }

    /// Applies the next batch of changes, if one arrives soon.
    pub(super) async fn step(&mut self) -> Result<(), Stopped> {
        let batch = self.spool.take(if self.missing.is_empty() { STEP_TIMEOUT } else { Duration::ZERO }).await?;
        let Some(batch) = batch else {
            require_same(self.source, &self.target).await?;
            self.target.state.position = None;
            self.target.save().await?;
            return Err(Stopped::Temporarily(Failure::new(Exit::Conflict, anyhow!(CHANGES_LOST))));
        };

        if let Some(position) = &batch.position {
            self.target.state.received = Some(position.to_string());
        }
        let plan = self.plan(&batch.text)?;
        self.apply(plan).await?;
        if let Some(position) = batch.position {
            self.ahead.retain(|_, copied_at| position.behind(copied_at) > 0);
            self.stale_until.take_if(|end| position.behind(end) == 0);
            self.position = position;
        }

        // An export scans the source, so one export serves all keys that went missing while the mirror was behind.
        if batch.is_last && !self.missing.is_empty() {
            self.copy_missing().await?;
        }
        if self.probed_at.is_none_or(|at| at.elapsed() >= PROBE_PERIOD) {
            self.probe().await?;
        }
        Ok(())
    }

    fn plan(&mut self, commits: &str) -> io::Result<Plan> {
        let mut plan = Plan::default();
        for line in commits.lines() {
            let commit = Commit::parse(line)?;
            let partition = commit.partition;
            let revision = commit.revision;
            for record in commit.records() {
                let head = Head::parse(record)?;
                let Some(name) = head.name()? else {
                    plan.cleared.insert(head.db);
                    self.changed = Changed::Unknown;
                    continue;
                };
                self.changed.insert(&name);

                let is_copied = self.ahead.get(&name).is_some_and(|at| at.includes(partition, revision));
                if is_copied || self.missing.contains(&name) || name.is_state_key() {
                    continue;
                }
                let may_be_stale = self.stale_until.as_ref().is_some_and(|end| end.includes(partition, revision));
                if may_be_stale && head.change == Some(Change::Edit) {
                    self.missing.insert(name);
                    continue;
                }

                plan.lines.push(record);
                let is_delete = head.change == Some(Change::Delete);
                plan.deletes += u64::from(is_delete);
                if head.change == Some(Change::Edit) || plan.edited.contains_key(&name) {
                    plan.edited.insert(name, if is_delete { Some(0) } else { head.expires_at_ms });
                }
            }
        }
        Ok(plan)
    }

    async fn apply(&mut self, Plan { lines, deletes, edited, cleared }: Plan) -> Result<(), Stopped> {
        if lines.items > 0 {
            self.save(edited.keys()).await?;

            // Deletes count as skipped, and so do edits that did not fit, which delete their collection.
            if self.target.write(lines).await?.skipped > deletes {
                let now_ms = now_ms();
                let alive = edited.into_iter().filter(|(_, expiry)| expiry.is_none_or(|at_ms| at_ms > now_ms));
                let mut by_database = BTreeMap::<u8, Vec<_>>::new();
                for (name, _) in alive {
                    by_database.entry(name.db).or_default().push(name.key);
                }
                for (db, keys) in by_database {
                    self.missing.extend(absent(&self.target.client, db, keys).await?);
                }
            }
        }

        for db in cleared {
            delete_surplus(self.source, &mut self.target, db).await?;
        }
        Ok(())
    }

    /// Stores the position. `editing` names the collections that are about to be edited.
    pub(super) async fn save(&mut self, editing: impl Iterator<Item = &Name>) -> Result<(), Stopped> {
        let state = &mut self.target.state;
        // Another session cannot determine which collections are stale, so it must copy all keys.
        state.position = self.stale_until.is_none().then(|| self.position.to_string());
        state.uncertain = editing.cloned().chain(self.missing.iter().chain(self.ahead.keys()).cloned()).collect();
        self.target.save().await
    }

    async fn copy_missing(&mut self) -> Result<(), Stopped> {
        self.save([].iter()).await?;
        let names: Vec<Name> = self.missing.iter().cloned().collect();

        for names in names.chunks(names.len().div_ceil(EXPORTS_MAX)) {
            let first = &names[0].key;
            // A prefix with a hash tag would select one partition, and the export's position would lack the others.
            let is_shared =
                |at: &usize| first[*at] != b'{' && names.iter().all(|name| name.key.get(*at) == Some(&first[*at]));
            let prefix = first[..(0..first.len().min(1_024)).take_while(is_shared).count()].to_vec();

            let options = ExportOptions { prefix, format: Format::Json, ..ExportOptions::default() };
            let export = self.source.all_databases().export(options).await?;
            require_same_history(self.source, &self.target).await?;

            let copied_at = export.position().clone();
            let selection = Selection::Only(names.iter().cloned().collect());
            let absent = copy(RecordReader::new(export), selection, &mut self.target, |_| {}).await?;

            // An interrupted copy may have left staging keys.
            let mut deletes = Lines::default();
            for name in &absent {
                deletes.delete(name);
            }
            for name in names {
                deletes.delete(&staging_key(name));
            }
            self.target.write(deletes).await?;
            self.ahead.extend(names.iter().map(|name| (name.clone(), copied_at.clone())));
        }

        self.missing.clear();
        self.ahead.retain(|_, copied_at| self.position.behind(copied_at) > 0);
        Ok(())
    }

    /// Measures the lag, and stores it with the position.
    async fn probe(&mut self) -> Result<(), Stopped> {
        let probed_at_ms = now_ms();
        let newest = self.source.recent_position().await?;
        self.check_evictions().await?;
        if self.libraries_poll.begin() {
            copy_libraries(self.source, &self.target).await?;
        }
        require_same(self.source, &self.target).await?;

        let behind = self.position.behind(&newest);
        self.probes.push_back((probed_at_ms, newest));
        while self.probes.front().is_some_and(|(_, position)| self.has_reached(position)) {
            self.target.state.synced_at_ms = self.probes.pop_front().map(|(at_ms, _)| at_ms);
        }
        self.target.state.commits_behind = behind;

        self.progress.set_message(match self.target.state.synced_at_ms {
            Some(at_ms) => {
                format!("{behind} commits and {:.1} s behind", probed_at_ms.saturating_sub(at_ms) as f64 / 1e3)
            }
            None => format!("{behind} commits behind"),
        });

        self.save([].iter()).await?;
        self.probed_at = Some(Instant::now());
        Ok(())
    }

    /// Fails if the target has started to evict. It may then lack keys, so the next session copies all keys.
    async fn check_evictions(&mut self) -> Result<(), Stopped> {
        let checked = require_no_eviction(&self.target.client).await;
        if let Err(Stopped::Permanently(_)) = checked {
            self.target.state.position = None;
            self.target.state.synced_at_ms = None;
            self.target.save().await?;
        }
        checked
    }
}

/// Fails if another store answers at the source's address. Call it before acting on a response, because an empty store that has
/// replaced a lost source must not empty the standby.
async fn require_same(source: &Client, target: &Claim) -> Result<(), Stopped> {
    if source.info().await?.epoch == target.state.source {
        return Ok(());
    }
    let advice = "if the source is lost, open the target with `kvcli mirror cutover --force`";
    Err(Stopped::conflict("another store now answers at the source's address", advice))
}

/// Works like [`require_same`], but also fails if the source has lost writes. Call it before keys or libraries are replaced with
/// anything other than the source's changes, because only their stream detects a loss by itself.
async fn require_same_history(source: &Client, target: &Claim) -> Result<(), Stopped> {
    require_same(source, target).await?;
    require_no_loss(source, &target.state).await
}

/// Gives the target the source's function libraries. Returns `false` if the source refuses to list them.
pub(super) async fn copy_libraries(source: &Client, target: &Claim) -> Result<bool, Stopped> {
    let Some(wanted) = libraries::read(source).await? else { return Ok(false) };
    if target.client.libraries().await? != wanted {
        require_same_history(source, target).await?;
        libraries::copy(&wanted, &target.client).await?;
    }
    Ok(true)
}

/// Copies all keys, and starts to queue the later changes. The target keeps serving its old keys until they are replaced.
/// `replaces` says whether it has any.
async fn copy_all(
    source: &Client,
    target: &mut Claim,
    replaces: bool,
    output: &mut Output,
) -> Result<(Spool, Position), Stopped> {
    output.note("copying all keys")?;
    let position = target.state.position.take();
    target.state.received = target.state.received.take().or(position);
    target.state.uncertain.clear();
    target.save().await?;

    let export =
        source.all_databases().export(ExportOptions { format: Format::Json, ..ExportOptions::default() }).await?;
    let position = export.position().clone();
    let spool = Spool::start(source.changes(&position).await?)?;
    require_same_history(source, target).await?;

    let progress = progress(output, "{spinner} copied {bytes}, {bytes_per_sec}, {elapsed}");
    let counter = progress.clone();
    let count = move |bytes| counter.inc(bytes as u64);
    let written = copy(RecordReader::new(export), Selection::All { replaces }, target, count).await;
    progress.finish_and_clear();
    written?;

    if replaces {
        for (db, _) in databases(source) {
            delete_surplus(source, target, db).await?;
        }
    }
    Ok((spool, position))
}

/// Deletes the keys of a database that the source does not have now. That is safe although the source is ahead of the mirror:
/// if a queued change needs a deleted collection, the collection is copied again.
async fn delete_surplus(source: &Client, target: &mut Claim, db: u8) -> Result<(), Stopped> {
    let database = target.client.database(db).expect("the database number is valid");
    let mut pages = database.pages(ListOptions { values: ListValues::None, ..ListOptions::default() });
    while let Some(page) = pages.next_page().await? {
        let keys = page.items.iter().map(|item| item.key.as_bytes().to_vec()).collect();
        let mut deletes = Lines::default();
        for name in absent(source, db, keys).await? {
            if !name.is_state_key() {
                deletes.delete(&name);
            }
        }

        if deletes.items > 0 {
            require_same_history(source, target).await?;
            target.write(deletes).await?;
        }
    }
    Ok(())
}
