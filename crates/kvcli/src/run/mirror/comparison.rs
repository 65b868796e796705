//! The result of comparing two stores, and the rules that all kinds of comparison share.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use kvd_client::{Client, Libraries};
use serde_json::json;

use super::records::Name;
use super::target::read_state;
use super::{Stopped, now_ms};
use crate::escape::escape;
use crate::exit::Failure;
use crate::render::{self, Output};

/// The differences that are kept in memory, and the total size of their keys. Further differences are only counted.
const LISTED_MAX: usize = 100_000;
const LISTED_BYTES_MAX: usize = 32 << 20;

/// The number of differences that are printed.
const SHOWN_MAX: usize = 100;

/// The tolerance for expiry times, which the stores round and measure with their own clocks.
const EXPIRY_SLACK_MS: u64 = 2_000;

/// The time after which a mirror that has not updated its state counts as stopped. A running one does so twice a second.
const MIRROR_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long a comparison waits for a running mirror to catch up.
const MIRROR_LAG_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DifferenceKind {
    /// Only the source has the key.
    Missing,
    /// Only the target has the key.
    Extra,
    Different,
}

impl DifferenceKind {
    fn name(self) -> &'static str {
        match self {
            DifferenceKind::Missing => "missing",
            DifferenceKind::Extra => "extra",
            DifferenceKind::Different => "different",
        }
    }
}

#[derive(Default)]
pub(super) struct Comparison {
    /// The number of keys in the source.
    pub(super) keys: u64,
    pub(super) listed: BTreeMap<Name, DifferenceKind>,
    listed_bytes: usize,
    /// The number of further differences.
    pub(super) unlisted: u64,
    /// The number of keys that differ because the source has just changed them.
    pub(super) changing: u64,
    /// How the target's function libraries differ, if they do, and the source's libraries.
    pub(super) libraries: Option<(DifferenceKind, Libraries)>,
}

impl Comparison {
    pub(super) fn add(&mut self, name: Name, kind: DifferenceKind) {
        if self.listed.len() < LISTED_MAX && self.listed_bytes < LISTED_BYTES_MAX {
            self.listed_bytes += name.key.len();
            self.listed.insert(name, kind);
        } else {
            self.unlisted += 1;
        }
    }

    pub(super) fn differences(&self) -> u64 {
        self.listed.len() as u64 + self.unlisted
    }

    /// Returns the number of listed keys that a repair overwrites or deletes.
    pub(super) fn overwritten(&self) -> usize {
        self.listed.values().filter(|kind| **kind != DifferenceKind::Missing).count()
    }

    /// Returns whether a repair overwrites or deletes a function library.
    pub(super) fn overwrites_libraries(&self) -> bool {
        matches!(self.libraries, Some((DifferenceKind::Different, _)))
    }

    /// `repaired` is the number of keys that were repaired before this comparison, if the user has asked for that.
    pub(super) fn print(&self, repaired: Option<u64>, output: &mut Output) -> Result<(), Failure> {
        let count = self.differences();
        let shown = self.listed.iter().take(SHOWN_MAX);

        if output.view.is_json() {
            let examples =
                shown.map(|(name, kind)| json!({"difference": kind.name(), "db": name.db, "key": escape(&name.key)}));
            let examples: Vec<_> = examples.collect();
            let mut document =
                json!({"keys": self.keys, "differences": count, "changing": self.changing, "examples": examples});
            if let Some((kind, _)) = self.libraries {
                document["libraries"] = kind.name().into();
            }
            if let Some(repaired) = repaired {
                document["repaired"] = repaired.into();
            }
            return Ok(render::serialized(&mut output.out, &document)?);
        }

        for (name, kind) in shown {
            writeln!(output.out, "{}\t{}\t{}", kind.name(), name.db, escape(&name.key))?;
        }
        writeln!(output.out, "keys {}\ndifferences {count}\nchanging {}", self.keys, self.changing)?;
        if let Some((kind, _)) = self.libraries {
            writeln!(output.out, "libraries {}", kind.name())?;
        }
        if let Some(repaired) = repaired {
            writeln!(output.out, "repaired {repaired}")?;
        }
        Ok(())
    }
}

/// Returns whether the other store may already have expired something that expires at this time.
pub(super) fn is_expiring(at_ms: u64) -> bool {
    at_ms <= now_ms() + EXPIRY_SLACK_MS
}

pub(super) fn expire_together(first_ms: Option<u64>, second_ms: Option<u64>) -> bool {
    match (first_ms, second_ms) {
        (Some(first_ms), Some(second_ms)) => first_ms.abs_diff(second_ms) <= EXPIRY_SLACK_MS,
        _ => first_ms == second_ms,
    }
}

/// Waits until a mirror updates its state in the target, and has the writes up to the Unix time `until_ms` if there is one.
/// Returns `false` if no mirror is running.
pub(super) async fn wait_for_mirror(target: &Client, until_ms: Option<u64>) -> Result<bool, Stopped> {
    let Some((mut last, _)) = read_state(target).await? else { return Ok(false) };

    let started_at = Instant::now();
    let mut updated_at = started_at;
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    while updated_at.elapsed() < MIRROR_SILENCE_MAX {
        ticks.tick().await;
        let Some((state, _)) = read_state(target).await? else { return Ok(false) };
        if state.sequence == last.sequence {
            continue;
        }
        if state.synced_at_ms >= until_ms || started_at.elapsed() >= MIRROR_LAG_MAX {
            return Ok(true);
        }

        last = state;
        updated_at = Instant::now();
    }
    Ok(false)
}
