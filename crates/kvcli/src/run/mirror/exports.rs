//! Compares the keys of two stores, by merging their sorted exports.
//!
//! A running mirror lags behind its source. A difference therefore counts only if the source has not changed the key between the
//! target's position and the end of the comparison.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{self, Write as _};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use kvd_client::{Client, ExportOptions, Format, Position, StatusCode};
use serde_json::{Map, Value, json};

use super::now_ms;
use super::records::{Commit, Head, Name, RecordReader};
use super::spool::Spool;
use super::target::{State, read_state};
use crate::escape::escape;
use crate::exit::{Exit, Failure};
use crate::render::{self, Output};
use crate::run::count_of_keys;

/// The number of differences that are kept in memory. Further differences are only counted.
const DIFFERENCES_MAX: usize = 100_000;

/// The number of differences that are printed.
const SHOWN_MAX: usize = 100;

/// The tolerance for expiry times, which the stores round and measure with their own clocks.
const EXPIRY_SLACK_MS: u64 = 2_000;

/// The time after which a mirror that has not updated its state counts as stopped. A running one does so twice a second.
const MIRROR_SILENCE_MAX: Duration = Duration::from_secs(10);

/// A key, and a digest of its value.
struct Item {
    name: Name,
    digest: u64,
    expires_at_ms: Option<u64>,
}

#[derive(Default)]
struct Comparison {
    /// The number of keys in the source.
    keys: u64,
    differences: BTreeMap<Name, &'static str>,
    /// The differences beyond [`DIFFERENCES_MAX`].
    unlisted: u64,
    /// The number of keys that differ because the source has just changed them.
    changing: u64,
}

pub(super) async fn verify(source: &Client, target: &Client, output: &mut Output) -> Result<(), Failure> {
    let state = read_state(target).await?.map(|(state, _)| state);
    let changes = follow_changes(source, state.as_ref()).await?;

    let mut comparison = compare(source, target).await?;
    if let Some((spool, position)) = changes {
        for name in state.iter().flat_map(|state| &state.uncertain) {
            comparison.excuse(name);
        }
        comparison.excuse_changes(&spool, position, &source.exact_position().await?).await?;
    }

    comparison.print(output)?;

    let count = comparison.differences.len() as u64 + comparison.unlisted;
    if count > 0 {
        let error = anyhow!("the stores differ in {}", count_of_keys(count as usize));
        let advice = "if the target is a standby, mirror the source into an empty target";
        return Err(Failure::new(Exit::Conflict, error).hint(advice));
    }
    if comparison.changing > 0 && !is_mirror_running(target).await? {
        let keys = count_of_keys(comparison.changing as usize);
        let error = anyhow!("the target lacks the changes to {keys}, and no mirror is running");
        return Err(Failure::new(Exit::Conflict, error).hint("start `kvcli mirror run` again"));
    }
    Ok(())
}

/// Returns whether a mirror updates its state in the target within [`MIRROR_SILENCE_MAX`].
async fn is_mirror_running(target: &Client) -> Result<bool, Failure> {
    let sequence = async || Ok::<_, Failure>(read_state(target).await?.map(|(state, _)| state.sequence));
    let first = sequence().await?;

    let started = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    while started.elapsed() < MIRROR_SILENCE_MAX {
        ticks.tick().await;
        if sequence().await? != first {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Starts to queue the changes that the target may lack. Returns `None` if the target does not follow this source.
async fn follow_changes(source: &Client, state: Option<&State>) -> Result<Option<(Spool, Position)>, Failure> {
    let epoch = source.info().await?.epoch;
    let position = state.filter(|state| state.source == epoch).and_then(|state| state.position.as_deref());
    let Some(position) = position.and_then(Position::parse) else { return Ok(None) };

    match source.changes(&position).await {
        Err(error) if error.status() == Some(StatusCode::GONE) => Ok(None),
        changes => Ok(Some((Spool::start(changes?)?, position))),
    }
}

async fn compare(source: &Client, target: &Client) -> Result<Comparison, Failure> {
    let options = || ExportOptions { format: Format::Json, sorted: true, ..ExportOptions::default() };
    let mut target_records = RecordReader::new(target.all_databases().export(options()).await?);
    let mut source_records = RecordReader::new(source.all_databases().export(options()).await?);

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
        comparison.add(expected.take_if(|_| order.is_le()), found.take_if(|_| order.is_ge()));

        if order.is_le() {
            expected = next_item(&mut source_records).await?;
        }
        if order.is_ge() {
            found = next_item(&mut target_records).await?;
        }
    }
}

/// Reads all records of the next key, other than the mirror's own keys.
async fn next_item(records: &mut RecordReader) -> Result<Option<Item>, Failure> {
    let unreadable = |error: io::Error| Failure::new(Exit::NotReachable, error).hint("repeat the command");
    let mut digest = Digest::default();

    while let Some(record) = records.next().await.map_err(unreadable)? {
        let head = Head::parse(&record)?;
        let Some(name) = head.name()?.filter(|name| !name.is_state_key() && !name.is_staging_key()) else { continue };

        digest.add(&record, head.part)?;
        if !head.more {
            return Ok(Some(Item { name, digest: digest.finish(), expires_at_ms: head.expires_at_ms }));
        }
    }
    Ok(None)
}

/// A hash of a value that does not depend on how the value is divided into records.
#[derive(Default)]
struct Digest {
    fields: DefaultHasher,
    ordered_members: DefaultHasher,
    /// The sum of the hashes of the members of a hash or a set, whose order is arbitrary.
    unordered_members: u64,
}

impl Digest {
    fn add(&mut self, record: &[u8], part: u64) -> io::Result<()> {
        let fields: Map<String, Value> = serde_json::from_slice(record)?;
        let is_unordered = matches!(fields.get("type").and_then(Value::as_str), Some("hash" | "set"));

        if part == 0 {
            for name in ["type", "value", "value_b64", "content_type"] {
                fields.get(name).hash(&mut self.fields);
            }
        }

        let arrays = ["members", "state"].into_iter().filter_map(|name| fields.get(name)?.as_array());
        for member in arrays.flatten() {
            if is_unordered {
                let mut hasher = DefaultHasher::new();
                member.hash(&mut hasher);
                self.unordered_members = self.unordered_members.wrapping_add(hasher.finish());
            } else {
                member.hash(&mut self.ordered_members);
            }
        }
        Ok(())
    }

    fn finish(mut self) -> u64 {
        (self.ordered_members.finish(), self.unordered_members).hash(&mut self.fields);
        self.fields.finish()
    }
}

impl Item {
    fn is_expiring(&self) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms() + EXPIRY_SLACK_MS)
    }

    fn equals(&self, other: &Item) -> bool {
        let expire_together = match (self.expires_at_ms, other.expires_at_ms) {
            (Some(expiry), Some(other_expiry)) => expiry.abs_diff(other_expiry) <= EXPIRY_SLACK_MS,
            (expiry, other_expiry) => expiry == other_expiry,
        };
        self.digest == other.digest && expire_together
    }
}

impl Comparison {
    /// Compares the source's and the target's version of one key.
    fn add(&mut self, expected: Option<Item>, found: Option<Item>) {
        self.keys += u64::from(expected.is_some());

        let (item, difference) = match (expected, found) {
            (Some(expected), Some(found)) if !expected.equals(&found) => (expected, "different"),
            (Some(expected), None) if !expected.is_expiring() => (expected, "missing"),
            (None, Some(found)) if !found.is_expiring() => (found, "extra"),
            _ => return,
        };
        if self.differences.len() < DIFFERENCES_MAX {
            self.differences.insert(item.name, difference);
        } else {
            self.unlisted += 1;
        }
    }

    fn excuse(&mut self, name: &Name) {
        self.changing += u64::from(self.differences.remove(name).is_some());
    }

    /// Removes the differences in keys that the source has changed after `position`, up to `end`.
    async fn excuse_changes(&mut self, spool: &Spool, mut position: Position, end: &Position) -> Result<(), Failure> {
        while position.behind(end) > 0 && !self.differences.is_empty() {
            let Some(batch) = spool.take(Duration::from_secs(1)).await? else {
                let error = anyhow!("the source no longer has the changes that were made during the comparison");
                return Err(Failure::new(Exit::Conflict, error).hint("repeat the command, or raise watch.retain_bytes"));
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
        let before = self.differences.len();
        self.differences.retain(|name, _| name.db != db);
        self.changing += (before - self.differences.len()) as u64;
    }

    fn print(&self, output: &mut Output) -> Result<(), Failure> {
        let count = self.differences.len() as u64 + self.unlisted;
        let shown = self.differences.iter().take(SHOWN_MAX);

        if output.view.is_json() {
            let examples =
                shown.map(|(name, kind)| json!({"difference": kind, "db": name.db, "key": escape(&name.key)}));
            let examples: Vec<_> = examples.collect();
            let document =
                json!({"keys": self.keys, "differences": count, "changing": self.changing, "examples": examples});
            return Ok(render::serialized(&mut output.out, &document)?);
        }

        for (name, kind) in shown {
            writeln!(output.out, "{kind}\t{}\t{}", name.db, escape(&name.key))?;
        }
        writeln!(output.out, "keys {}\ndifferences {count}\nchanging {}", self.keys, self.changing)?;
        Ok(())
    }
}
