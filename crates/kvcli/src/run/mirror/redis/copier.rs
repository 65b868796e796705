//! Gives keys of the target the values that they have in a Redis source.

use std::collections::BTreeSet;
use std::io::BufReader;
use std::iter;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use indicatif::ProgressBar;

use super::address::Role;
use super::compare::{PIPELINE_KEYS_MAX, Pair, Walk};
use super::import::{Write, import};
use super::large_keys::{Cost, LargeKeys};
use super::primaries::Primaries;
use super::snapshot::SnapshotReader;
use super::store::{Group, Kvd, LARGE_BYTES, Store};
use super::{disconnected, history, values};
use crate::exit::{Exit, Failure};
use crate::input::{Records, replicated_records};
use crate::run::backup::is_memory_full;
use crate::run::mirror::Stopped;
use crate::run::mirror::records::Name;
use crate::run::mirror::session::Changed;
use crate::run::mirror::target::{Claim, History};

/// The size of the values at which they are imported.
const IMPORT_BYTES: u64 = 4 << 20;

const SNAPSHOT_BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Copier {
    pub(super) source: Primaries,
    pub(super) target: Claim,
    target_reader: Kvd,
    pub(super) large_keys: LargeKeys,
    /// The keys that were copied since they were last compared. Only a cut-over collects them.
    unverified: Changed,
}

impl Copier {
    /// Starts to copy from the source's current history.
    pub(super) async fn new(source: Primaries, mut target: Claim) -> Result<Copier, Stopped> {
        target.state.redis.get_or_insert_default().histories = history::read(&source).await?;
        let target_reader = Kvd::open(&target.reader, Role::Target).await?;
        Ok(Copier { source, target, target_reader, large_keys: LargeKeys::default(), unverified: Changed::Unknown })
    }

    pub(super) fn stores(&self) -> Pair<'_> {
        Pair { source: Store::Redis(&self.source), target: Store::Kvd(&self.target_reader) }
    }

    /// Makes [`Copier::take_unverified`] return every key that is copied from now on.
    pub(super) fn collect_copies(&mut self) {
        self.unverified = Changed::Keys { names: BTreeSet::new(), bytes: 0 };
    }

    pub(super) fn take_unverified(&mut self) -> Vec<Name> {
        let Changed::Keys { names, .. } = &mut self.unverified else { return Vec::new() };
        let names = std::mem::take(names);
        self.collect_copies();
        Vec::from_iter(names)
    }

    /// Records which primaries of a cluster have slots. Fails if the cluster has other primaries than at the start.
    pub(super) async fn track_owners(&mut self) -> Result<(), Stopped> {
        let own_entries = self.source.read_slots().await?;
        let histories = &mut self.target.state.redis.get_or_insert_default().histories;

        for (history, member) in iter::zip(histories, self.source.primary_members()) {
            let current = own_entries.iter().find(|entry| entry.id == member.id);
            history.member_id = history::id_if_owner(current.unwrap_or(member));
        }
        Ok(())
    }

    /// Returns the ends of the primaries' histories. Fails if a primary has another history than at the start.
    pub(super) async fn read_histories(&self) -> Result<Vec<History>, Stopped> {
        let histories = history::read(&self.source).await?;
        let known = self.target.state.redis.iter().flat_map(|redis| &redis.histories);

        if iter::zip(&histories, known).any(|(current, known)| current.replication_id != known.replication_id) {
            return Err(disconnected(Role::Source, "it has a new replication ID"));
        }
        Ok(histories)
    }

    /// Imports a snapshot. `replaces` says whether the target may have older keys.
    pub(super) async fn copy_snapshot(
        &mut self,
        snapshot: SnapshotReader,
        replaces: bool,
        progress: ProgressBar,
    ) -> Result<(), Stopped> {
        let records = replicated_records(Box::new(BufReader::with_capacity(SNAPSHOT_BUFFER_BYTES, snapshot)));
        let writes = records.map(|record| record.map(Write::Put));

        let imported = import(writes, replaces, &mut self.target, move |bytes| progress.inc(bytes as u64)).await;
        imported.map_err(|stopped| if replaces { self.retry_in_place(stopped) } else { stopped })
    }

    /// Copies all keys of one database, or of all databases, and deletes those that the source lacks.
    pub(super) async fn copy_all(&mut self, only_db: Option<u8>, progress: &ProgressBar) -> Result<(), Stopped> {
        let walk = Walk::start(self.stores(), only_db).await?;
        self.copy_walk(walk, progress).await
    }

    /// Deletes the keys that the source does not have now. If the source creates one again, a change follows.
    pub(super) async fn delete_surplus(&mut self, only_db: Option<u8>) -> Result<(), Stopped> {
        let walk = Walk::start_surplus(self.stores(), only_db).await?;
        self.copy_walk(walk, &ProgressBar::hidden()).await
    }

    async fn copy_walk(&mut self, mut walk: Walk, progress: &ProgressBar) -> Result<(), Stopped> {
        while let Some(names) = walk.next(self.stores()).await? {
            self.copy(&names).await?;
            progress.set_position(walk.source_keys);
        }
        Ok(())
    }

    /// Gives the keys their current values, or deletes them. Returns the time that the large keys took.
    pub(super) async fn copy(&mut self, names: &[Name]) -> Result<Duration, Stopped> {
        if !matches!(self.unverified, Changed::Unknown) {
            self.unverified.extend(names);

            // The next attempt applies the changes before it starts to collect keys.
            if matches!(self.unverified, Changed::Unknown) {
                let error = anyhow!("the source has changed too many keys at once during the comparison");
                return Err(Stopped::Temporarily(Failure::new(Exit::Limit, error)));
            }
        }

        let mut large_time = Duration::ZERO;
        for names in names.chunks(PIPELINE_KEYS_MAX) {
            large_time += Box::pin(self.copy_pipeline(names)).await?;
        }
        Ok(large_time)
    }

    async fn copy_pipeline(&mut self, names: &[Name]) -> Result<Duration, Stopped> {
        let mut existing = Vec::new();
        let mut values = Vec::new();
        for (name, size) in iter::zip(names.iter().cloned(), Store::Redis(&self.source).sizes(names).await?) {
            match size {
                Some(bytes) => existing.push((name, bytes)),
                None => values.push((name, None)),
            }
        }

        let mut large_time = Duration::ZERO;
        let mut values_bytes = 0;
        for group in Group::divide(existing) {
            let started_at = Instant::now();
            let read = values::read(Store::Redis(&self.source), &group).await?;
            let read_time = started_at.elapsed();

            // Without MEMORY USAGE, only the value shows that a key is large.
            let is_large = group.is_large();
            for (name, value) in iter::zip(group.names, read) {
                match value {
                    Some(value) if is_large || value.bytes >= LARGE_BYTES => {
                        large_time += Box::pin(self.write_large(name, value.records, read_time)).await?;
                    }
                    value => {
                        values_bytes += value.as_ref().map_or(0, |value| value.bytes);
                        values.push((name, value.map(|value| value.records)));
                    }
                }
            }
            if values_bytes >= IMPORT_BYTES {
                self.write(std::mem::take(&mut values)).await?;
                values_bytes = 0;
            }
        }
        self.write(values).await?;
        Ok(large_time)
    }

    /// Returns the time of the whole copy, including `read_time`.
    async fn write_large(&mut self, name: Name, records: Records, read_time: Duration) -> Result<Duration, Stopped> {
        let started_at = Instant::now();
        if !self.target.uses_staging.get() {
            // The new value needs the memory of the old one. After a crash, the stored name leads to the missing key.
            self.target.state.uncertain.insert(name.clone());
            self.target.save().await?;
            self.write(vec![(name.clone(), None)]).await?;
        }
        self.write(vec![(name.clone(), Some(records))]).await.map_err(|stopped| self.retry_in_place(stopped))?;

        let total = read_time + started_at.elapsed();
        self.large_keys.record_copy(name, Cost { dump: read_time, total }, Instant::now());
        Ok(total)
    }

    /// Lets the next session replace large keys in place, if the target had no memory for both values of one.
    fn retry_in_place(&self, stopped: Stopped) -> Stopped {
        match stopped {
            Stopped::Permanently(failure) if is_memory_full(&failure) && self.target.uses_staging.replace(false) => {
                let error = anyhow!(
                    "the target has no memory for both values of a large key, so its readers can now see a part of such a key"
                );
                Stopped::Temporarily(Failure::new(Exit::Limit, error))
            }
            stopped => stopped,
        }
    }

    async fn write(&mut self, values: Vec<(Name, Option<Records>)>) -> Result<(), Stopped> {
        if values.is_empty() {
            return Ok(());
        }

        // This proves that the values are from the known histories, and stores how far they can reach.
        let ends = self.read_histories().await?;
        for (history, end) in iter::zip(&mut self.target.state.redis.get_or_insert_default().histories, ends) {
            history.offset = end.offset;
        }

        let writes = values.into_iter().flat_map(|(name, records)| -> Box<dyn Iterator<Item = _> + Send> {
            let Some(records) = records else { return Box::new(iter::once(Ok(Write::Delete(name)))) };
            Box::new(records.map(|record| record.map(Write::Put)))
        });
        Box::pin(import(writes, true, &mut self.target, |_| {})).await
    }
}
