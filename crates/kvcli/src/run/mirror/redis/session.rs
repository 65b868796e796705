//! One attempt to copy a Redis source and follow it. Every error ends the session, and the next one resumes from the state.
//!
//! The stored state has a position and a set of uncertain keys. The target has all changes up to the position, except for those
//! keys.

use std::collections::{BTreeSet, VecDeque};
use std::io::BufReader;
use std::iter;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use indicatif::ProgressBar;
use kvd_client::{Bytes, Client, ListOptions, ListValues};
use tokio::time::{Interval, MissedTickBehavior};

use super::address::Address;
use super::disconnected;
use super::import::{Write, import};
use super::large_keys::{Cost, LargeKeys};
use super::replication::{self, Change, Position, Replication};
use super::snapshot::SnapshotReader;
use super::source::{Dumped, Info, Source};
use crate::exit::{Exit, Failure};
use crate::input::{dumped_records, replicated_records};
use crate::render::Output;
use crate::run::mirror::copy::staging_key;
use crate::run::mirror::cutover::open;
use crate::run::mirror::records::{Lines, Name};
use crate::run::mirror::session::progress;
use crate::run::mirror::spool::Spool;
use crate::run::mirror::target::{Claim, Phase, State, Target, database_numbers, read_state, require_no_eviction};
use crate::run::mirror::{Stopped, now_ms};

/// How often the lag is measured and stored.
const PROBE_PERIOD: Duration = Duration::from_millis(200);

/// The number of unreached probes that are kept. Without the later ones, the reported lag is only too high.
const PROBES_MAX: usize = 10_000;

/// The least time between steps once the mirror has caught up. A key that changes often is copied once in each step.
const STEP_PERIOD: Duration = Duration::from_millis(20);

/// How long a step waits for a change.
const STEP_TIMEOUT: Duration = Duration::from_millis(100);

/// The size from which a key is read alone, and is copied less often.
const LARGE_BYTES: u64 = 256 << 10;

/// The keys of one pipeline. A MULTI blocks the source, so it has fewer keys.
const PIPELINE_KEYS_MAX: usize = 4_096;
const TRANSACTION_KEYS_MAX: usize = 512;
const TRANSACTION_BYTES_MAX: u64 = 1 << 20;

/// The size of the values at which they are imported.
const IMPORT_BYTES: u64 = 4 << 20;

const SNAPSHOT_BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Session {
    pub(super) source: Source,
    pub(super) target: Claim,
    changes: Spool<Position>,
    position: Position,
    large_keys: LargeKeys,
    /// The source's offsets that the target has not reached, each after the Unix time at which it was read.
    probes: VecDeque<(u64, u64)>,
    probed_at: Option<Instant>,
    /// The time of the newest probe that the target has reached, apart from the deferred large keys.
    synced_at_ms: Option<u64>,
    /// The longest time to apply a batch since the last probe.
    batch_time: Duration,
    pace: Interval,
    progress: ProgressBar,
}

impl Session {
    /// Claims the target, and copies all keys unless the source still has the changes after the stored position.
    pub(super) async fn start(
        address: &Address,
        target: &mut Target,
        phase: Phase,
        output: &mut Output,
    ) -> Result<Session, Stopped> {
        let source = Source::open(address).await?;
        require_primary(&source.info)?;
        // A source at another address is rejected by the claim, even if it is empty.
        if let Some((state, _)) = read_state(target.client()).await?
            && state.source == address.to_string()
        {
            require_data(&source.info, &state, target.client()).await?;
        }
        let mut claim = claim(address, &source.info, target, phase).await?;

        // The claim has stored the first state.
        let is_new = claim.state.sequence == 1;
        let stored = claim.state.position.as_deref().and_then(Position::parse);
        let started = replication::start(address, Rc::clone(&source.commands), stored.as_ref()).await;
        if is_new && matches!(started, Err(Stopped::Permanently(_))) {
            // The target is still empty, and must be writable for `kvcli import`.
            open(target.client()).await.map_err(Stopped::Permanently)?;
        }
        let Replication { position, snapshot, changes } = started?;

        claim.state.source = address.to_string();
        claim.state.redis.get_or_insert_default();
        let mut pace = tokio::time::interval(STEP_PERIOD);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut session = Session {
            source,
            synced_at_ms: claim.state.synced_at_ms,
            target: claim,
            changes,
            position,
            large_keys: LargeKeys::default(),
            probes: VecDeque::new(),
            probed_at: None,
            batch_time: Duration::ZERO,
            pace,
            progress: ProgressBar::hidden(),
        };

        match snapshot {
            Some(snapshot) => {
                if stored.is_some() {
                    output.warn(
                        "the source no longer has the changes that the target needs, so all keys are copied again; \
                         a larger repl-backlog-size keeps more changes",
                    )?;
                }
                session.copy_snapshot(snapshot, !is_new, output).await?;
            }
            None => session.resume(stored.is_some_and(|stored| stored.id != session.position.id), output).await?,
        }

        session.update_state();
        session.target.save().await?;
        output.note("following the source's changes")?;
        session.progress = progress(output, "{spinner} {msg}");
        Ok(session)
    }

    /// Imports a snapshot. `replaces` says whether the target may have older keys.
    async fn copy_snapshot(
        &mut self,
        snapshot: SnapshotReader,
        replaces: bool,
        output: &mut Output,
    ) -> Result<(), Stopped> {
        output.note("copying all keys")?;
        self.target.state.position = None;
        self.target.save().await?;

        let transfer = snapshot.transfer();
        let records = replicated_records(Box::new(BufReader::with_capacity(SNAPSHOT_BUFFER_BYTES, snapshot)));
        let writes = records.map(|record| record.map(Write::Put));

        let progress = progress(output, "{spinner} copied {bytes}, {bytes_per_sec}, {elapsed}");
        let counter = progress.clone();
        let imported = import(writes, replaces, &mut self.target, move |bytes| counter.inc(bytes as u64)).await;
        progress.finish_and_clear();
        if transfer.was_interrupted() {
            // The queue has the cause, which the decoder could only report as a damaged snapshot.
            self.changes.take(STEP_TIMEOUT).await?;
        }
        imported?;

        if replaces {
            for db in database_numbers() {
                self.delete_surplus(db).await?;
            }
        }
        Ok(())
    }

    /// Completes the work of the previous session.
    async fn resume(&mut self, has_new_history: bool, output: &mut Output) -> Result<(), Stopped> {
        let uncertain: Vec<Name> = self.target.state.uncertain.iter().cloned().collect();
        let mut deletes = Lines::default();
        for name in &uncertain {
            deletes.delete(&staging_key(name));
        }
        self.target.write(deletes).await?;
        self.copy(uncertain).await?;

        // DUMP reads ahead of the position, so the target can have writes that the source has lost.
        if has_new_history {
            output.warn("the source has restarted or failed over, so all keys are copied again")?;
            for db in database_numbers() {
                self.copy_database(db).await?;
            }
        }
        Ok(())
    }

    /// Applies the next batch of changes if one arrives soon, and copies the large keys that are due.
    pub(super) async fn step(&mut self) -> Result<(), Stopped> {
        let has_caught_up = self.apply_batch().await?;
        let due = self.large_keys.take_due(Instant::now());
        self.copy(due).await?;
        self.update_state();

        if self.probed_at.is_none_or(|at| at.elapsed() >= PROBE_PERIOD) {
            self.probe().await?;
        }
        if has_caught_up {
            self.pace.tick().await;
        }
        Ok(())
    }

    /// Copies keys until the target has every write that the source had acknowledged before the call.
    pub(super) async fn catch_up(&mut self) -> Result<(), Stopped> {
        let offset = self.source_offset().await?;
        while self.position.offset < offset {
            self.apply_batch().await?;
            self.update_state();
        }

        let deferred = self.large_keys.take_deferred();
        self.copy(deferred).await?;
        self.update_state();
        // The probe stores the state, which proves that the target has not lost earlier writes.
        self.probe().await
    }

    /// Returns whether the batch has emptied the queue.
    async fn apply_batch(&mut self) -> Result<bool, Stopped> {
        let batch = match self.changes.take(STEP_TIMEOUT).await {
            Err(Stopped::Permanently(failure)) => return Err(self.stop_without_position(failure).await),
            batch => batch?.expect("the replication stream ends only with an error"),
        };

        let started_at = Instant::now();
        let mut names = BTreeSet::new();
        let mut flushed = BTreeSet::new();
        let mut replaced = BTreeSet::new();
        for line in batch.text.lines() {
            match Change::parse(line).expect("the queue has only the lines of changes") {
                Change::Key(name) => names.insert(name),
                Change::Flushed(db) => flushed.insert(db),
                Change::Replaced(db) => replaced.insert(db),
            };
        }

        for db in flushed.difference(&replaced) {
            self.delete_surplus(*db).await?;
        }
        for db in replaced {
            self.copy_database(db).await?;
        }
        let synced_at_ms = self.synced_at_ms.unwrap_or(0);
        names.retain(|name| !self.large_keys.defer(name, synced_at_ms));
        let large_time = self.copy(names.into_iter().collect()).await?;

        if let Some(position) = batch.position {
            self.position = position;
        }
        self.batch_time = self.batch_time.max(started_at.elapsed().saturating_sub(large_time));
        Ok(batch.is_last)
    }

    /// Makes the next session take a snapshot, because resuming would repeat `failure` or leave keys missing.
    async fn stop_without_position(&mut self, failure: Failure) -> Stopped {
        self.target.state.position = None;
        self.target.save().await.err().unwrap_or(Stopped::Permanently(failure))
    }

    /// Prepares the state that the next write stores. Call it only when all keys up to `position` are copied or deferred.
    fn update_state(&mut self) {
        self.target.state.position = Some(self.position.to_string());
        self.target.state.uncertain = self.large_keys.deferred().cloned().collect();
    }

    /// Gives the keys their current values, or deletes them. Returns the time that the large keys took.
    async fn copy(&mut self, names: Vec<Name>) -> Result<Duration, Stopped> {
        let mut large_time = Duration::ZERO;
        for names in names.chunks(PIPELINE_KEYS_MAX) {
            let sizes = self.source.sizes(names).await?;
            let mut missing = Vec::new();
            let mut small = Vec::new();
            for (name, size) in iter::zip(names.iter().cloned(), sizes) {
                match size {
                    None => missing.push((name, None)),
                    Some(bytes) if bytes < LARGE_BYTES => small.push((name, bytes)),
                    Some(_) => large_time += self.copy_large(name).await?,
                }
            }

            let mut values = missing;
            let mut values_bytes = 0;
            for (names, bytes) in transactions(small) {
                let dumped = self.source.dump(&names).await?;
                values.extend(iter::zip(names, dumped));
                values_bytes += bytes;
                if values_bytes >= IMPORT_BYTES {
                    self.write(std::mem::take(&mut values)).await?;
                    values_bytes = 0;
                }
            }
            self.write(values).await?;
        }
        Ok(large_time)
    }

    async fn copy_large(&mut self, name: Name) -> Result<Duration, Stopped> {
        let started_at = Instant::now();
        let dumped = self.source.dump(std::slice::from_ref(&name)).await?;
        let dump = started_at.elapsed();
        self.write(iter::zip([name.clone()], dumped).collect()).await?;

        let total = started_at.elapsed();
        self.large_keys.record_copy(name, Cost { dump, total }, Instant::now());
        Ok(total)
    }

    async fn write(&mut self, values: Vec<(Name, Option<Dumped>)>) -> Result<(), Stopped> {
        if values.is_empty() {
            return Ok(());
        }

        let is_valkey = self.source.is_valkey();
        let writes = values.into_iter().flat_map(move |(name, dumped)| -> Box<dyn Iterator<Item = _> + Send> {
            let Some(Dumped { payload, ttl }) = dumped else { return Box::new(iter::once(Ok(Write::Delete(name)))) };
            Box::new(dumped_records(name.db, name.key, payload, ttl, is_valkey).map(|record| record.map(Write::Put)))
        });
        import(writes, true, &mut self.target, |_| {}).await
    }

    /// Makes a database of the target equal to the source's.
    async fn copy_database(&mut self, db: u8) -> Result<(), Stopped> {
        self.delete_surplus(db).await?;
        if !self.has_keys(db).await? {
            return Ok(());
        }

        let mut cursor = Bytes::from("0");
        loop {
            let names;
            (cursor, names) = self.source.scan(db, &cursor).await?;
            self.copy(names).await?;
            if cursor == "0" {
                return Ok(());
            }
        }
    }

    /// Returns whether the source has keys in a database. A source with fewer than 16 databases cannot select the others.
    async fn has_keys(&mut self, db: u8) -> Result<bool, Stopped> {
        Ok(Info::read(&mut self.source.connection, "keyspace").await?.keys_by_database().contains_key(&db.into()))
    }

    /// Deletes the keys of a database that the source does not have now. If the source creates one again, a change follows.
    async fn delete_surplus(&mut self, db: u8) -> Result<(), Stopped> {
        let has_keys = self.has_keys(db).await?;
        let database = self.target.client.database(db).expect("the database number is valid");
        let mut pages = database.pages(ListOptions { values: ListValues::None, ..ListOptions::default() });

        while let Some(page) = pages.next_page().await? {
            let names = page.items.iter().map(|item| Name { db, key: item.key.as_bytes().to_vec() }).collect();
            let surplus = if has_keys { self.source.absent(names).await? } else { names };
            self.write(surplus.into_iter().map(|name| (name, None)).collect()).await?;
        }
        Ok(())
    }

    /// Returns the offset of the source's newest write.
    async fn source_offset(&mut self) -> Result<u64, Stopped> {
        let info = Info::read(&mut self.source.connection, "replication").await?;
        require_primary(&info)?;
        if info.text("master_replid") != &*self.position.id {
            return Err(disconnected("the source has a new replication ID"));
        }
        info.replication_offset()
    }

    /// Measures the lag, and stores it with the position.
    async fn probe(&mut self) -> Result<(), Stopped> {
        let probed_at_ms = now_ms();
        let offset = self.source_offset().await?;
        match require_no_eviction(&self.target.client).await {
            Err(Stopped::Permanently(failure)) => {
                self.target.state.synced_at_ms = None;
                return Err(self.stop_without_position(failure).await);
            }
            checked => checked?,
        }

        if self.probes.len() < PROBES_MAX {
            self.probes.push_back((probed_at_ms, offset));
        }
        while let Some((at_ms, _)) = self.probes.pop_front_if(|(_, offset)| *offset <= self.position.offset) {
            self.synced_at_ms = Some(at_ms);
        }

        let state = &mut self.target.state;
        let deferred_since_ms = self.large_keys.current_until_ms().unwrap_or(u64::MAX);
        let synced_at_ms = self.synced_at_ms.map(|at_ms| at_ms.min(deferred_since_ms));
        state.synced_at_ms = state.synced_at_ms.max(synced_at_ms.filter(|at_ms| *at_ms > 0));

        let cost = self.large_keys.cost();
        let figures = state.redis.get_or_insert_default();
        figures.bytes_behind = offset.saturating_sub(self.position.offset);
        figures.pause_ms = (cost.total + std::mem::take(&mut self.batch_time)).as_millis() as u64;
        figures.dump_ms = cost.dump.as_millis() as u64;
        self.progress.set_message(format!("{} bytes behind", figures.bytes_behind));

        self.target.save().await?;
        self.probed_at = Some(Instant::now());
        Ok(())
    }
}

/// Divides keys with their sizes into the transactions that read them. Returns the keys and the size of each transaction.
fn transactions(keys: Vec<(Name, u64)>) -> Vec<(Vec<Name>, u64)> {
    let mut transactions: Vec<(Vec<Name>, u64)> = Vec::new();
    for (name, bytes) in keys {
        match transactions.last_mut() {
            Some((names, total_bytes))
                if names[0].db == name.db
                    && names.len() < TRANSACTION_KEYS_MAX
                    && *total_bytes + bytes <= TRANSACTION_BYTES_MAX =>
            {
                names.push(name);
                *total_bytes += bytes;
            }
            _ => transactions.push((vec![name], bytes)),
        }
    }
    transactions
}

/// Claims the target. The source must have the address or the replication history that the target's state names.
pub(super) async fn claim(address: &Address, info: &Info, target: &mut Target, phase: Phase) -> Result<Claim, Stopped> {
    let source = match read_state(target.client()).await? {
        Some((state, _)) if info.has_history_of(&state) => state.source,
        _ => address.to_string(),
    };
    target.claim(Some(&source), phase).await
}

pub(super) fn require_primary(info: &Info) -> Result<(), Stopped> {
    if info.text("role") != "slave" {
        return Ok(());
    }
    let advice = format!("use its primary, {}:{}, in --from", info.text("master_host"), info.text("master_port"));
    Err(Stopped::conflict("the source is a replica", &advice))
}

/// Fails if the source has restarted without its data, because the target may then have the only copy.
async fn require_data(info: &Info, state: &State, target: &Client) -> Result<(), Stopped> {
    let has_lost_data = state.position.is_some() && !info.has_history_of(state) && info.keys_by_database().is_empty();
    // One of the target's keys holds the state.
    if !has_lost_data || target.stats().await?.keys <= 1 {
        return Ok(());
    }

    let error =
        anyhow!("the source is empty and has a new replication ID, so it has probably restarted without its data");
    let advice = "to keep the target's keys, run `kvcli mirror cutover --force`; otherwise use an empty target";
    Err(Stopped::Permanently(Failure::new(Exit::Conflict, error).hint(advice)))
}
