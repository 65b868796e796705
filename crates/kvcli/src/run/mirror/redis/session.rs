//! One attempt to copy a Redis source and follow it. Every error ends the session, and the next one resumes from the state.
//!
//! The stored state has a position and a set of uncertain keys. The target has all changes up to the position, except for those
//! keys. Without PSYNC there is no such position, so the session compares all keys again and again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use kvd_client::Libraries;
use tokio::time::{Interval, MissedTickBehavior};

use super::address::{Address, Role};
use super::check::describe;
use super::compare::Walk;
use super::copier::Copier;
use super::feeds::{Feeds, Start};
use super::primaries::Primaries;
use super::schedule::Schedule;
use super::snapshot::SnapshotReader;
use super::store::{Kvd, Store};
use super::{disconnected, history, replication};
use crate::render::{Output, print_warning};
use crate::run::mirror::copy::staging_key;
use crate::run::mirror::libraries::{self, Outcome, Poll};
use crate::run::mirror::records::{Lines, Name};
use crate::run::mirror::target::{History, Phase, Target, read_state, require_no_eviction};
use crate::run::mirror::{Stopped, key_progress, now_ms, progress};

/// How often the lag is measured and stored.
const PROBE_PERIOD: Duration = Duration::from_millis(200);

/// The number of unreached probes that are kept. Without the later ones, the reported lag is only too high.
const PROBES_MAX: usize = 10_000;

/// The least time between steps once the mirror has caught up. A key that changes often is copied once in each step.
const STEP_PERIOD: Duration = Duration::from_millis(20);

/// How long a step waits for a change.
const STEP_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Session {
    pub(super) copier: Copier,
    feeds: Feeds,
    /// The ends of the source's histories that the target has not reached, each after the Unix time at which it was read.
    probes: VecDeque<(u64, Vec<History>)>,
    probed_at: Option<Instant>,
    /// `None` if the source refuses to list its function libraries.
    libraries_poll: Option<Poll>,
    /// The source's current libraries, if the target has rejected them.
    rejected_libraries: Option<Libraries>,
    /// The newest time whose writes the target is known to have, apart from the deferred large keys.
    synced_at_ms: Option<u64>,
    /// The longest time to apply a batch since the last probe.
    batch_time: Duration,
    schedule: Schedule,
    pace: Interval,
    progress: ProgressBar,
}

impl Session {
    /// Claims the target, and copies all keys unless the source still has the changes after the stored position. With
    /// `accepts_loss`, it does so even if the source has lost writes.
    pub(super) async fn start(
        address: &Address,
        target: &mut Target,
        phase: Phase,
        accepts_loss: bool,
        output: &mut Output,
    ) -> Result<Session, Stopped> {
        // The state is read first, because a running mirror could otherwise store offsets that are later than the source's.
        let state = read_state(target.client()).await?.map(|(state, _)| state);
        let source = Primaries::open(address).await?;
        source.read_replication().await?;
        source.nodes.iter().try_for_each(|node| replication::require_running(&node.info))?;

        // The claim rejects another source, and a target whose cut-over is too far advanced.
        let source_name = history::source_name(&source, state.as_ref());
        if let Some(state) = state.filter(|state| state.source == source_name && state.phase != Phase::Final)
            && !accepts_loss
        {
            let reader = Kvd::open(target.client(), Role::Target).await?;
            Box::pin(history::require_no_loss(&source, &reader, &state)).await?;
        }
        let mut claim = target.claim(Some(&source_name), phase).await?;

        // The claim has stored the first state.
        let is_new = claim.state.sequence == 1;
        claim.state.source = address.to_string();
        let (feeds, start) = Box::pin(Feeds::start(&source, &claim.state)).await?;
        let libraries_poll = Store::Redis(&source).libraries().await?.map(|_| Poll::default());

        let mut pace = tokio::time::interval(STEP_PERIOD);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut session = Session {
            synced_at_ms: claim.state.synced_at_ms,
            copier: Copier::new(source, claim).await?,
            feeds,
            probes: VecDeque::new(),
            probed_at: None,
            libraries_poll,
            rejected_libraries: None,
            batch_time: Duration::ZERO,
            schedule: Schedule::default(),
            pace,
            progress: ProgressBar::hidden(),
        };

        Box::pin(session.prepare(start, is_new, output)).await?;
        session.update_state();
        session.copier.target.save().await?;
        address.forget_members_except(session.copier.source.endpoints());
        output.note("following the source's changes")?;
        Ok(session)
    }

    /// Gives the target what it needs before the queued changes, and completes the work of the previous session.
    async fn prepare(&mut self, start: Start, is_new: bool, output: &mut Output) -> Result<(), Stopped> {
        if !self.feeds.belong_to(&self.copier.read_histories().await?) {
            return Err(disconnected(Role::Source, "it has a new replication ID"));
        }
        self.copy_libraries().await?;

        let target = &mut self.copier.target;
        if !matches!(start, Start::Nothing) && target.state.position.take().is_some() {
            output.warn(match start {
                Start::Snapshot(_) => {
                    "the source no longer has the changes that the target needs, so all keys are copied again; \
                     a larger repl-backlog-size keeps more changes"
                }
                _ => {
                    {
                    "the source has restarted or failed over, has other primaries, or has too small a backlog, so all keys \
                     are copied again"
                }
                }
            })?;
        }

        let uncertain: Vec<Name> = target.state.uncertain.iter().cloned().collect();
        let mut deletes = Lines::default();
        for name in &uncertain {
            deletes.delete(&staging_key(name));
        }
        target.write(deletes).await?;
        target.save().await?;

        match start {
            Start::Nothing => self.copier.copy(&uncertain).await.map(drop),
            Start::Snapshot(snapshot) => self.copy_snapshot(snapshot, !is_new, output).await,
            Start::AllKeys => {
                output.note("copying all keys")?;
                let progress = key_progress(output, "copied", self.copier.stores().source.count_keys().await?);
                self.copier.copy_all(None, &progress).await
            }
        }
    }

    async fn copy_snapshot(
        &mut self,
        snapshot: SnapshotReader,
        replaces: bool,
        output: &mut Output,
    ) -> Result<(), Stopped> {
        output.note("copying all keys")?;
        let transfer = snapshot.transfer();
        let progress = progress(output, "{spinner} copied {bytes}, {bytes_per_sec}, {elapsed}");

        let imported = self.copier.copy_snapshot(snapshot, replaces, progress.clone()).await;
        progress.finish_and_clear();
        if transfer.was_interrupted() {
            // The queue has the cause, which the decoder could only report as a damaged snapshot.
            self.feeds.take(STEP_TIMEOUT).await?;
        }
        imported?;

        if replaces {
            self.copier.delete_surplus(None).await?;
        }
        Ok(())
    }

    /// Gives the target the source's function libraries, unless the source has refused to list them from the start. If the
    /// target rejects them, the mirror warns and continues, because the keys can move without the libraries.
    pub(super) async fn copy_libraries(&mut self) -> Result<(), Stopped> {
        if self.libraries_poll.is_none() {
            return Ok(());
        }
        let wanted = self.copier.stores().source.libraries().await?;
        let wanted =
            wanted.ok_or_else(|| disconnected(Role::Source, "it now refuses to list its function libraries"))?;
        if self.rejected_libraries.as_ref() == Some(&wanted) {
            return Ok(());
        }

        self.rejected_libraries = match libraries::try_copy(&wanted, &self.copier.target.client).await? {
            Outcome::Copied => None,
            Outcome::Rejected(failure) => {
                let reason = describe(&failure);
                self.progress.suspend(|| print_warning(format_args!("no function library is copied: {reason}")));
                Some(wanted)
            }
        };
        Ok(())
    }

    /// Returns whether the source reports every change.
    pub(super) fn sees_all_changes(&self) -> bool {
        self.feeds.are_complete()
    }

    pub(super) fn show_lag(&mut self, output: &Output) {
        self.progress = progress(output, "{spinner} {msg}");
    }

    /// Applies the next changes if they arrive soon, and compares all keys if that is due.
    pub(super) async fn step(&mut self) -> Result<(), Stopped> {
        if !self.sees_all_changes() && self.schedule.is_sweep_due() {
            self.sweep(&ProgressBar::hidden()).await?;
        }

        if !self.follow(STEP_TIMEOUT).await? {
            self.pace.tick().await;
        }
        Ok(())
    }

    /// Applies the changes that arrive within `timeout`, and copies the large keys that are due. Returns whether more are queued.
    async fn follow(&mut self, timeout: Duration) -> Result<bool, Stopped> {
        let has_more = Box::pin(self.apply_batch(timeout)).await?;
        let due = self.copier.large_keys.take_due(Instant::now());
        self.copier.copy(&due).await?;
        self.update_state();

        if self.is_probe_due() {
            let polls_source = self.sees_all_changes() || self.schedule.is_poll_due(self.copier.source.is_cluster());
            let bytes_behind = if polls_source { Box::pin(self.poll_source()).await? } else { 0 };
            Box::pin(self.store_lag(bytes_behind)).await?;
        }
        Ok(has_more)
    }

    /// Copies keys until the target has every write that the source has reported before the call.
    pub(super) async fn catch_up(&mut self) -> Result<(), Stopped> {
        let histories = self.copier.read_histories().await?;
        while self.feeds.bytes_behind(&histories) > 0 {
            Box::pin(self.apply_batch(STEP_TIMEOUT)).await?;
            self.update_state();
        }

        let deferred = self.copier.large_keys.take_deferred();
        self.copier.copy(&deferred).await?;
        self.update_state();

        let bytes_behind = Box::pin(self.poll_source()).await?;
        // Storing the state proves that the target has not lost earlier writes.
        Box::pin(self.store_lag(bytes_behind)).await
    }

    /// Compares all keys, copies those that differ, and returns their number. Meanwhile it follows the source's changes.
    pub(super) async fn sweep(&mut self, progress: &ProgressBar) -> Result<usize, Stopped> {
        let started_at = Instant::now();
        let started_at_ms = now_ms();

        self.copy_libraries().await?;
        let mut walk = Walk::start(self.copier.stores(), None).await?;
        let differences = Box::pin(self.sweep_along(&mut walk, progress)).await?;

        self.schedule.record_sweep(started_at.elapsed(), differences);
        if !self.sees_all_changes() {
            self.synced_at_ms = Some(started_at_ms);
        }
        Ok(differences)
    }

    /// Compares the keys of `walk`, copies those that differ, and returns their number.
    pub(super) async fn sweep_along(&mut self, walk: &mut Walk, progress: &ProgressBar) -> Result<usize, Stopped> {
        let mut differences = 0;
        while let Some(names) = walk.next(self.copier.stores()).await? {
            differences += self.repair(&names).await?;
            progress.set_position(walk.source_keys);

            if !names.is_empty() || self.is_probe_due() {
                self.follow(Duration::ZERO).await?;
                self.verify_copies().await?;
            }
        }
        Ok(differences)
    }

    /// Compares the keys that were copied since the last call. Copies those that differ, and returns their number.
    pub(super) async fn verify_copies(&mut self) -> Result<usize, Stopped> {
        let names = self.copier.take_unverified();
        self.repair(&names).await
    }

    async fn repair(&mut self, names: &[Name]) -> Result<usize, Stopped> {
        // A deferred key is known to differ, and reading it would block the source.
        let is_deferred = |name: &&Name| self.copier.large_keys.is_deferred(name);
        let (deferred, others): (Vec<&Name>, Vec<&Name>) = names.iter().partition(is_deferred);
        let others: Vec<Name> = others.into_iter().cloned().collect();

        let differences = Box::pin(self.copier.stores().differences(&others)).await?;
        let count = deferred.len() + differences.len();
        self.copy_or_defer(differences.into_iter().map(|difference| difference.name).collect()).await?;
        self.update_state();
        Ok(count)
    }

    /// Returns the time that the large keys took.
    async fn copy_or_defer(&mut self, mut names: Vec<Name>) -> Result<Duration, Stopped> {
        let synced_at_ms = self.synced_at_ms.unwrap_or(0);
        names.retain(|name| !self.copier.large_keys.defer(name, synced_at_ms));
        self.copier.copy(&names).await
    }

    /// Returns whether more changes are queued.
    async fn apply_batch(&mut self, timeout: Duration) -> Result<bool, Stopped> {
        let mut changes = match self.feeds.take(timeout).await {
            Err(stopped @ Stopped::Permanently(_)) => return Err(self.stop_without_position(stopped).await),
            changes => changes?,
        };

        let started_at = Instant::now();
        for db in changes.flushed.difference(&changes.replaced) {
            self.copier.delete_surplus(Some(*db)).await?;
        }
        for db in &changes.replaced {
            self.copier.copy_all(Some(*db), &ProgressBar::hidden()).await?;
        }
        let large_time = self.copy_or_defer(Vec::from_iter(std::mem::take(&mut changes.names))).await?;
        self.batch_time = self.batch_time.max(started_at.elapsed().saturating_sub(large_time));

        let has_more = changes.has_more;
        self.feeds.advance(changes);
        Ok(has_more)
    }

    /// Makes the next session copy all keys, because resuming would repeat the failure or leave keys missing.
    async fn stop_without_position(&mut self, stopped: Stopped) -> Stopped {
        self.copier.target.state.position = None;
        self.copier.target.save().await.err().unwrap_or(stopped)
    }

    /// Prepares the state that the next write stores. Call it only when all keys up to the position are copied or deferred.
    fn update_state(&mut self) {
        let state = &mut self.copier.target.state;
        state.position = Some(self.feeds.stored_position());
        state.uncertain = self.copier.large_keys.deferred().cloned().collect();
    }

    fn is_probe_due(&self) -> bool {
        self.probed_at.is_none_or(|at| at.elapsed() >= PROBE_PERIOD)
    }

    /// Checks that the source has the same primaries, and measures the lag. Returns the bytes that have not been applied.
    async fn poll_source(&mut self) -> Result<u64, Stopped> {
        let probed_at_ms = now_ms();
        let histories = self.copier.read_histories().await?;
        self.copier.track_owners().await?;

        // Without PSYNC, each comparison of all keys copies the libraries instead, because a service can bill each command.
        if self.sees_all_changes() && self.libraries_poll.as_mut().is_some_and(Poll::begin) {
            self.copy_libraries().await?;
        }

        // Notifications may cover only some writes, and the others reach the target with the next comparison.
        if !self.sees_all_changes() {
            self.schedule.record_write_count(self.copier.source.read_write_count().await?);
        }
        self.schedule.record_poll();

        let bytes_behind = self.feeds.bytes_behind(&histories);
        if self.sees_all_changes() && self.probes.len() < PROBES_MAX {
            self.probes.push_back((probed_at_ms, histories));
        }
        while let Some((at_ms, _)) = self.probes.pop_front_if(|(_, ends)| self.feeds.bytes_behind(ends) == 0) {
            self.synced_at_ms = Some(at_ms);
        }
        Ok(bytes_behind)
    }

    /// Stores the lag with the position.
    async fn store_lag(&mut self, bytes_behind: u64) -> Result<(), Stopped> {
        match require_no_eviction(&self.copier.target.client).await {
            Err(stopped @ Stopped::Permanently(_)) => {
                self.copier.target.state.synced_at_ms = None;
                return Err(self.stop_without_position(stopped).await);
            }
            checked => checked?,
        }

        self.report_lag(bytes_behind);
        self.copier.target.save().await?;
        self.probed_at = Some(Instant::now());
        Ok(())
    }

    fn report_lag(&mut self, bytes_behind: u64) {
        let Copier { target, large_keys, .. } = &mut self.copier;
        let deferred_since_ms = large_keys.current_until_ms().unwrap_or(u64::MAX);
        let synced_at_ms = self.synced_at_ms.map(|at_ms| at_ms.min(deferred_since_ms));
        target.state.synced_at_ms = target.state.synced_at_ms.max(synced_at_ms.filter(|at_ms| *at_ms > 0));

        // A cut-over copies the last changes and compares them. Without PSYNC, it compares all keys.
        let cost = large_keys.cost();
        let copy_time = cost.total + std::mem::take(&mut self.batch_time);
        let comparison_time = if self.feeds.are_complete() { copy_time } else { self.schedule.sweep_time };

        let figures = target.state.redis.get_or_insert_default();
        figures.bytes_behind = bytes_behind;
        figures.pause_ms = (copy_time + comparison_time).as_millis() as u64;
        figures.dump_ms = cost.dump.as_millis() as u64;
        self.progress.set_message(if self.feeds.are_complete() {
            format!("{bytes_behind} bytes behind")
        } else {
            format!("a comparison of all keys takes {:.1} s", self.schedule.sweep_time.as_secs_f64())
        });
    }
}
