//! Counts the items of a file that are not stored as they are written, so that all formats cause the same warnings.

use std::io::{self, BufRead as _, Read};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use kvd_client::{Format, ImportMode, Key};
use kvd_rest::body::{self, decode_record};
use kvd_types::Ttl;
use minicbor::Decoder;

use super::reader::RECORD_BYTES_MAX;
use super::repeats::RepeatCounter;

/// The counts for one file. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    file: String,
    /// The number of further items that `--skip` leaves out.
    to_skip: u64,
    /// Whether items without an expiry never expire, even if the server has a default TTL.
    ignores_default_ttl: bool,
    permanent: u64,
    expired: u64,
    missing: u64,
    /// The number of items that a parser has dropped in favor of a later item.
    merged: u64,
    keys: RepeatCounter,
}

/// The operation that receives the items of a file.
#[derive(Clone, Copy)]
pub(crate) enum Destination {
    Set,
    ImportDryRun,
    /// An import in which the server has skipped this many items, besides those of `--skip`.
    Import {
        mode: ImportMode,
        skipped: u64,
    },
}

impl Tally {
    pub(crate) fn new(file: &str) -> Tally {
        Tally(Arc::new(Mutex::new(Counts { file: file.to_owned(), ..Counts::default() })))
    }

    /// Excludes the first items from the counts that concern expiry.
    pub(crate) fn skip(&self, items: u64) {
        self.counts().to_skip = items;
    }

    /// Records that the format uses [`Ttl::None`] for items that specify no expiry.
    pub(super) fn ignore_default_ttl(&self) {
        self.counts().ignores_default_ttl = true;
    }

    /// Counts an item that is sent to the server.
    pub(super) fn add(&self, key: &Key<'_>, ttl: Ttl) {
        let has_expired = has_expired(ttl);

        let mut counts = self.counts();
        if !has_expired {
            counts.keys.add(&(key.database().number(), key.as_bytes()));
        }
        if counts.to_skip > 0 {
            counts.to_skip -= 1;
            return;
        }
        counts.expired += u64::from(has_expired);
        counts.permanent += u64::from(counts.ignores_default_ttl && ttl == Ttl::None);
    }

    /// Counts a line in which `kvcli get` has reported a missing key.
    pub(super) fn add_missing(&self) {
        self.counts().missing += 1;
    }

    /// Counts items that are not sent, because a later item has the same key.
    pub(super) fn add_merged(&self, items: usize) {
        self.counts().merged += items as u64;
    }

    /// Returns a warning for each kind of item that is not stored. Call this once, after the whole file has been read.
    pub(crate) fn warnings(&self, destination: Destination) -> Vec<String> {
        let mut counts = self.counts();
        let repeats = std::mem::take(&mut counts.keys).count();
        let Counts { file, expired, missing, merged, .. } = &*counts;

        let skipped_as_expired = "items skipped because they have already expired";
        let mut kinds = match destination {
            Destination::Set => Vec::new(),
            Destination::ImportDryRun => vec![(skipped_as_expired, *expired)],
            Destination::Import { mode, skipped } => {
                // The server's clock decides which items have expired.
                let expired = skipped.min(*expired);
                vec![(skipped_as_expired, expired), (skipped_by(mode), skipped - expired)]
            }
        };
        kinds.push(("items skipped because they have `\"found\":false`", *missing));
        kinds.push(("items dropped because another item has the same key", merged + repeats.as_ref().unwrap_or(&0)));

        kinds.retain(|(_, count)| *count > 0);
        let mut warnings: Vec<String> = kinds.iter().map(|(kind, count)| format!("{file}: {kind}: {count}")).collect();
        if let Err(error) = repeats {
            warnings.push(format!("{file}: cannot count repeated keys, because TMPDIR is not usable: {error}"));
        }
        warnings
    }

    /// Returns the note for a server that has a default TTL, if that TTL does not apply to some items.
    pub(crate) fn default_ttl_note(&self) -> Option<String> {
        let Counts { file, permanent, .. } = &*self.counts();
        (*permanent > 0).then(|| {
            format!(
                "{file}: items that never expire, because expiry.default_ttl does not apply to this format: {permanent}"
            )
        })
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) fn has_expired(ttl: Ttl) -> bool {
    let now_ms = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    matches!(ttl, Ttl::At(at_ms) if u128::from(at_ms) <= now_ms())
}

fn skipped_by(mode: ImportMode) -> &'static str {
    match mode {
        ImportMode::Upsert => "items skipped because their `if` condition failed, or the server found them expired",
        ImportMode::Insert => "items skipped by --mode insert because their keys exist",
        ImportMode::Replace => "items skipped by --mode replace because their keys do not exist",
    }
}

/// A reader that passes an export on unchanged, and counts its items. It ignores invalid records, which the server reports.
pub(crate) struct TalliedExport<R> {
    export: R,
    format: Format,
    tally: Tally,
    has_header: bool,
    /// The input that has not been counted yet.
    pending: Vec<u8>,
    /// The length of `pending` at which to look for records again. It doubles, so that a long record takes linear time.
    scan_at_bytes: usize,
}

impl<R> TalliedExport<R> {
    pub(crate) fn new(export: R, format: Format, tally: Tally) -> TalliedExport<R> {
        TalliedExport { export, format, tally, has_header: false, pending: Vec::new(), scan_at_bytes: 0 }
    }

    fn scan(&mut self) {
        let mut start = 0;
        while let Some(length) = record_length(self.format, &self.pending[start..]) {
            let record = &self.pending[start..start + length];
            start += length;

            if self.has_header {
                match decode_record(self.format, record, 0, Ttl::None) {
                    Ok(body::Record::Item(set)) => self.tally.add(&set.key, set.ttl),
                    Ok(body::Record::Line(line)) if line.part == 0 => self.tally.add(&line.key, line.ttl),
                    _ => {}
                }
            } else if !record.trim_ascii().is_empty() {
                self.has_header = true;
                if !asks_for_default_ttl(self.format, record) {
                    self.tally.ignore_default_ttl();
                }
            }
        }

        self.pending.drain(..start);
        // A record that exceeds the bound is passed on without being counted.
        if self.pending.len() >= RECORD_BYTES_MAX {
            self.pending = Vec::new();
        }
        self.scan_at_bytes = RECORD_BYTES_MAX.min(2 * self.pending.len());
    }
}

impl<R: Read> Read for TalliedExport<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.export.read(into)?;
        self.pending.extend_from_slice(&into[..length]);
        if length == 0 || self.pending.len() >= self.scan_at_bytes {
            self.scan();
        }
        Ok(length)
    }
}

/// Returns the length of the first record, if it is complete.
fn record_length(format: Format, bytes: &[u8]) -> Option<usize> {
    if format == Format::Json {
        let length = io::Cursor::new(bytes).skip_until(b'\n').ok()?;
        return bytes[..length].ends_with(b"\n").then_some(length);
    }

    let mut decoder = Decoder::new(bytes);
    decoder.skip().ok().map(|()| decoder.position())
}

/// Returns whether the header of an export has `"default_ttl":true`.
fn asks_for_default_ttl(format: Format, header: &[u8]) -> bool {
    const CBOR_FIELD: &[u8] = b"default_ttl\xf5";

    if format == Format::Json {
        return serde_json::from_slice::<serde_json::Value>(header).is_ok_and(|fields| fields["default_ttl"] == true);
    }
    header.windows(CBOR_FIELD.len()).any(|window| window == CBOR_FIELD)
}
