//! Compares the keys of two kvd stores, by merging their sorted exports.
//!
//! A running mirror lags behind its source. A difference therefore counts only if the source has not changed the key between the
//! target's position and the end of the comparison.

use std::cmp::Ordering;
use std::io;
use std::time::Duration;

use indicatif::ProgressBar;
use kvd_client::{Client, ExportOptions, Format, Position, StatusCode};

use super::Stopped;
use super::comparison::{Comparison, DifferenceKind, expire_together, is_expiring};
use super::copy::{Selection, copy};
use super::history::require_no_loss;
use super::records::{Commit, Head, Lines, Name, RecordReader};
use super::spool::Spool;
use super::target::{Claim, State, mirrors_another_store, read_state};
use crate::exit::{Exit, Failure};
use crate::input::Record;
use crate::run::digest::{Scope, ValueDigest};
use crate::run::export_lines::unreadable;

/// A key, and a digest of its value.
struct Item {
    name: Name,
    digest: ValueDigest,
    expires_at_ms: Option<u64>,
}

/// Compares the stores, and counts the keys that a mirror has yet to change as `changing`.
pub(super) async fn compare_while_following(
    source: &Client,
    target: &Client,
    progress: &ProgressBar,
) -> Result<Comparison, Stopped> {
    let state = read_state(target).await?.map(|(state, _)| state);
    let changes = follow_changes(source, state.as_ref()).await?;

    let mut comparison = compare(source, target, progress).await?;
    if let Some((spool, position)) = changes {
        for name in state.iter().flat_map(|state| &state.uncertain) {
            comparison.excuse(name);
        }
        comparison.excuse_changes(&spool, position, &source.exact_position().await?).await?;
    }
    Ok(comparison)
}

/// Gives keys of the target their values from the source. Fails if the target mirrors another store, or has writes that the
/// source has lost.
pub(super) async fn repair(
    source: &Client,
    target: &Client,
    names: Vec<Name>,
    accepts_loss: bool,
) -> Result<(), Stopped> {
    if let Some((state, _)) = read_state(target).await? {
        if state.source != source.info().await?.epoch {
            return Err(mirrors_another_store(&state));
        }
        if !accepts_loss {
            require_no_loss(source, &state).await?;
        }
    }

    let mut target = Claim::borrow(target).await?;
    let export =
        source.all_databases().export(ExportOptions { format: Format::Json, ..ExportOptions::default() }).await?;
    let absent =
        copy(RecordReader::new(export), Selection::Only(names.into_iter().collect()), &mut target, |_| {}).await?;

    let mut deletes = Lines::default();
    for name in &absent {
        deletes.delete(name);
    }
    target.write(deletes).await.map(drop)
}

/// Starts to queue the changes that the target may lack. Returns `None` if the target does not follow this source.
async fn follow_changes(source: &Client, state: Option<&State>) -> Result<Option<(Spool, Position)>, Stopped> {
    let epoch = source.info().await?.epoch;
    let position = state.filter(|state| state.source == epoch).and_then(|state| state.position.as_deref());
    let Some(position) = position.and_then(Position::parse) else { return Ok(None) };

    match source.changes(&position).await {
        Err(error) if error.status() == Some(StatusCode::GONE) => Ok(None),
        changes => Ok(Some((Spool::start(changes?)?, position))),
    }
}

pub(super) async fn compare(source: &Client, target: &Client, progress: &ProgressBar) -> Result<Comparison, Stopped> {
    let mut target_records = sorted_records(target).await?;
    let mut source_records = sorted_records(source).await?;

    let mut comparison = Comparison::default();
    let mut expected = next_item(&mut source_records).await?;
    let mut found = next_item(&mut target_records).await?;
    loop {
        let order = match (&expected, &found) {
            (None, None) => return Ok(comparison),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(expected), Some(found)) => expected.name.cmp(&found.name),
        };
        comparison.add_items(expected.take_if(|_| order.is_le()), found.take_if(|_| order.is_ge()));
        progress.set_position(comparison.keys);

        if order.is_le() {
            expected = next_item(&mut source_records).await?;
        }
        if order.is_ge() {
            found = next_item(&mut target_records).await?;
        }
    }
}

/// Starts a sorted export of all databases, and skips its header.
async fn sorted_records(store: &Client) -> Result<RecordReader, Stopped> {
    let options = ExportOptions { format: Format::Json, sorted: true, ..ExportOptions::default() };
    let mut records = RecordReader::new(store.all_databases().export(options).await?);
    records.next().await.map_err(interrupted)?;
    Ok(records)
}

/// Reads all records of the next key, other than the mirror's own keys.
async fn next_item(records: &mut RecordReader) -> Result<Option<Item>, Stopped> {
    let mut digest = ValueDigest::default();

    while let Some(line) = records.next().await.map_err(interrupted)? {
        let record = Record::decode(&line).map_err(|error| Stopped::Permanently(unreadable(error.into())))?;
        let Some(record) = record else { break };
        let name = Name { db: record.key().database().number(), key: record.key().as_bytes().to_vec() };
        if name.is_state_key() || name.is_staging_key() {
            continue;
        }

        digest.add(&record, Scope::Everything);
        if record.is_last() {
            return Ok(Some(Item { name, digest, expires_at_ms: record.expires_at_ms() }));
        }
    }
    Ok(None)
}

fn interrupted(error: io::Error) -> Stopped {
    Stopped::Temporarily(Failure::new(Exit::NotReachable, error).hint("repeat the command"))
}

impl Item {
    fn is_expiring(&self) -> bool {
        self.expires_at_ms.is_some_and(is_expiring)
    }

    fn equals(&self, other: &Item) -> bool {
        self.digest == other.digest && expire_together(self.expires_at_ms, other.expires_at_ms)
    }
}

impl Comparison {
    /// Compares the source's and the target's version of one key.
    fn add_items(&mut self, expected: Option<Item>, found: Option<Item>) {
        self.keys += u64::from(expected.is_some());

        let (item, difference) = match (expected, found) {
            (Some(expected), Some(found)) if !expected.equals(&found) => (expected, DifferenceKind::Different),
            (Some(expected), None) if !expected.is_expiring() => (expected, DifferenceKind::Missing),
            (None, Some(found)) if !found.is_expiring() => (found, DifferenceKind::Extra),
            _ => return,
        };
        self.add(item.name, difference);
    }

    fn excuse(&mut self, name: &Name) {
        self.changing += u64::from(self.listed.remove(name).is_some());
    }

    /// Removes the differences in keys that the source has changed after `position`, up to `end`.
    async fn excuse_changes(&mut self, spool: &Spool, mut position: Position, end: &Position) -> Result<(), Stopped> {
        while position.behind(end) > 0 && !self.listed.is_empty() {
            let Some(batch) = spool.take(Duration::from_secs(1)).await? else {
                let message = "the source no longer has the changes that were made during the comparison";
                return Err(Stopped::conflict(message, "repeat the command, or raise watch.retain_bytes"));
            };

            for line in batch.text.lines() {
                for record in Commit::parse(line)?.records() {
                    let head = Head::parse(record)?;
                    match head.name()? {
                        Some(name) => self.excuse(&name),
                        None => self.excuse_database(head.db),
                    }
                }
            }
            position = batch.position.unwrap_or(position);
        }
        Ok(())
    }

    fn excuse_database(&mut self, db: u8) {
        let before = self.listed.len();
        self.listed.retain(|name, _| name.db != db);
        self.changing += (before - self.listed.len()) as u64;
    }
}
