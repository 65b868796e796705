//! Exports the keys at one revision, in chunks that are built on blocking threads.
//! This module determines the key order, and `kvd-rest` the format.
//!
//! The exported revision is retained for as long as memory allows. If it is discarded, the response ends without its
//! final record. The export of a cache continues instead, and omits the keys that have changed, as if they had been evicted.

use std::mem::take;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use kvd_engine::{Awaited, Buffers, Engine, MemoryPolicy, SHARED_BYTES, View, Worker};
use kvd_rest::copies::{MIRROR_KEY, MIRROR_WRITER_PREFIX, is_mirror_state};
use kvd_rest::export::{Export, ExportEncoder, KeyRecords};
use kvd_types::{
    Command, Cursor, Database, Error, KEY_BYTES_CEILING, Key, List, ListSorted, ListValues, Page, PageItem, Reply,
    Revision,
};

use crate::blocking;
use crate::budget::account::{Account, Charge};
use crate::budget::counted::Counted;
use crate::error::StoreError;

/// The target size of a chunk. A single large value may exceed it.
const CHUNK_BYTES: usize = 1 << 20;

/// The memory for building a chunk, which is copied as it grows, from a page of values.
const WORKING_BYTES: usize = 3 * CHUNK_BYTES;

/// The page size when scanning keys without their values.
const PAGE_ITEMS: usize = 1_000;

/// The page size when scanning keys with their values. It is smaller because short values are copied and held while the
/// client reads.
const PAGE_VALUES: usize = 100;

/// The default amount of key data sorted per pass. Each pass scans all keys and yields between half of this amount and
/// all of it.
const SORTED_BYTES_MIN: usize = 64 << 20;

/// In a large store, the sort buffer is the total size of all keys divided by this value. A sorted export then needs at
/// most twice this many passes.
const SORTED_SHARE: usize = 16;

const KEY_OVERHEAD_BYTES: usize = 48;

/// Sorted keys may use at most the memory limit divided by this value.
const LIMIT_SHARE: u64 = 16;

/// The sort buffer must fit two maximum-length keys. Otherwise halving it could leave nothing, and a pass would make no
/// progress.
const SORTED_BYTES_FLOOR: usize = 2 * (KEY_BYTES_CEILING + KEY_OVERHEAD_BYTES);

pub struct Exporter {
    engine: Engine,
    /// The exported revision.
    revision: Revision,
    /// A view of that revision, or of a later one if a cache has discarded it.
    view: View,
    /// The export's parameters. Their key prefix also identifies the database that is currently being read.
    export: Export<'static>,
    /// The output encoder, or `None` before the first chunk is built.
    text: Option<ExportEncoder>,
    source: Source,
    current: Option<CurrentKey>,
    /// The memory to reserve for the next record, if the previous chunk has ended before it because it is large. Otherwise 0.
    large_record_bytes: usize,
    /// Whether the store had any collection when the export started.
    pub(crate) has_collections: bool,
    /// The size of the sort buffer.
    sorted_bytes: usize,
    /// The memory that the export uses in addition to the store.
    held: Counted,
}

/// The key that is being exported, and its remaining records.
struct CurrentKey {
    key: Key<'static>,
    records: KeyRecords,
    is_at_start: bool,
}

/// The result of asking for the next record.
enum NextRecord {
    Encoded {
        record: Vec<u8>,
        starts_key: bool,
    },
    /// The record needs this much memory, which is more than the caller has reserved.
    Large {
        bytes: usize,
    },
    End,
}

/// The result of [`Exporter::records`].
pub(crate) enum Continuation {
    More,
    /// The next record belongs to this key, and needs a reservation of this size.
    Large {
        key: Key<'static>,
        bytes: usize,
    },
    End,
}

/// The source of the next items.
enum Source {
    /// Pages of the index, in index order. `next` is `None` after the last page, and holds no cursor before the first.
    Index { page: std::vec::IntoIter<PageItem>, next: Option<Option<Cursor>> },
    /// A batch of sorted keys. `next` is `None` after the last batch, and otherwise holds the last key so far, if any.
    Sorted { keys: std::vec::IntoIter<Key<'static>>, next: Option<Option<Key<'static>>> },
}

/// A key and its encoded export record.
pub(crate) type Keyed = (Key<'static>, Vec<u8>);

/// A piece of an export file.
pub struct Chunk {
    pub text: Vec<u8>,
    /// The state for the next chunk, or `None` after the last chunk.
    pub rest: Option<Exporter>,
}

impl Source {
    /// Starts reading the database of the export's prefix. With an ordered index, key order is the cheapest way to find
    /// the keys with a prefix.
    fn new(engine: &Engine, worker: &mut Worker, view: &View, export: &Export<'_>) -> Source {
        let prefix = &export.prefix;
        let is_sorted =
            export.sorted || !prefix.is_empty() && engine.has_ordered_index(worker, prefix.database(), view.revision());
        if is_sorted {
            Source::Sorted { keys: Vec::new().into_iter(), next: Some(None) }
        } else {
            Source::Index { page: Vec::new().into_iter(), next: Some(None) }
        }
    }
}

impl Exporter {
    pub fn new(engine: &Engine, view: View, export: Export<'static>, buffers: &Buffers) -> Exporter {
        let source = Source::new(engine, &mut engine.worker(), &view, &export);

        let totals = engine.stats().totals;
        let all_bytes = totals.key_bytes as usize + totals.keys as usize * KEY_OVERHEAD_BYTES;
        let share = engine.memory_limit().map_or(u64::MAX, |(max, _)| max / LIMIT_SHARE);
        let sorted_bytes = SORTED_BYTES_MIN
            .max(all_bytes / SORTED_SHARE)
            .min(share as usize)
            .min(2 * all_bytes)
            .max(SORTED_BYTES_FLOOR);

        let held = Counted::new(buffers, 0);
        let has_collections = totals.collections > 0;
        Exporter {
            engine: engine.clone(),
            revision: view.revision(),
            view,
            export,
            text: None,
            source,
            current: None,
            large_record_bytes: 0,
            has_collections,
            sorted_bytes,
            held,
        }
    }

    /// Builds the next chunk on a blocking thread, once the client's budget has the memory. The returned charge covers the chunk
    /// and what the exporter keeps.
    pub fn next_chunk_for(self, account: &Arc<Account>) -> BoxFuture<'_, Result<(Chunk, Charge), StoreError>> {
        Box::pin(async move {
            let sorted_bytes = if matches!(self.source, Source::Sorted { .. }) { self.sorted_bytes } else { 0 };

            // An export cannot skip a value, however large it is.
            let mut charge = account.charge_for_data();
            charge.insist(WORKING_BYTES + sorted_bytes + self.large_record_bytes).await;

            // The thread owns the charge, because it continues to allocate if the client disconnects.
            let (chunk, mut charge) = blocking::run(move |awaited| (self.next_chunk(&awaited), charge)).await?;
            let chunk = chunk?;

            let kept_bytes = chunk.rest.as_ref().map_or(0, |exporter| exporter.held_bytes() + exporter.copied_bytes());
            charge.set(chunk.text.len() + kept_bytes);
            Ok((chunk, charge))
        })
    }

    /// Builds the next chunk, which ends before a large record unless the previous chunk has announced that record. A chunk can
    /// therefore be empty. This is slow, so call it on a blocking thread.
    ///
    /// Fails if the exported revision was discarded, the index was reordered, or the caller stopped waiting.
    pub fn next_chunk(mut self, awaited: &Awaited) -> Result<Chunk, Error> {
        let mut worker = self.engine.worker();
        let mut buffer = Vec::new();
        let begin =
            |buffer: &mut Vec<u8>| ExportEncoder::begin(&self.export, self.revision, self.has_collections, buffer);
        let mut text = self.text.take().unwrap_or_else(|| begin(&mut buffer));

        let mut reserved_bytes = take(&mut self.large_record_bytes);
        while buffer.len() < CHUNK_BYTES && self.large_record_bytes == 0 {
            match self.next_record(&mut worker, awaited, take(&mut reserved_bytes))? {
                NextRecord::Encoded { record, starts_key } => text.add(record, starts_key, &mut buffer),
                NextRecord::Large { bytes } => self.large_record_bytes = bytes,
                NextRecord::End => {
                    text.end(&mut buffer);
                    return Ok(Chunk { text: buffer, rest: None });
                }
            }
        }

        self.text = Some(text);
        self.held.set(self.held_bytes());
        Ok(Chunk { text: buffer, rest: Some(self) })
    }

    /// Returns about `bytes_max` bytes of records with their keys, and what follows them. Only the first record can be large, and
    /// the caller has `reserved_bytes` for it. A node uses this to merge the exports of partitions.
    pub(crate) fn records(
        &mut self,
        bytes_max: usize,
        mut reserved_bytes: usize,
        awaited: &Awaited,
    ) -> Result<(Vec<Keyed>, Continuation), Error> {
        let mut worker = self.engine.worker();
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut continuation = Continuation::More;

        while bytes < bytes_max && matches!(continuation, Continuation::More) {
            match self.next_record(&mut worker, awaited, take(&mut reserved_bytes))? {
                NextRecord::Encoded { record, .. } => {
                    let key = self.current_key();
                    bytes += bytes_of(&key) + record.len();
                    records.push((key, record));
                }
                NextRecord::Large { bytes } => continuation = Continuation::Large { key: self.current_key(), bytes },
                NextRecord::End => continuation = Continuation::End,
            }
        }

        self.held.set(self.held_bytes());
        Ok((records, continuation))
    }

    fn current_key(&self) -> Key<'static> {
        self.current.as_ref().expect("a record belongs to the current key").key.clone()
    }

    /// Encodes the next record, unless it needs more memory than `reserved_bytes` and than a chunk usually does.
    fn next_record(
        &mut self,
        worker: &mut Worker,
        awaited: &Awaited,
        reserved_bytes: usize,
    ) -> Result<NextRecord, Error> {
        let bytes_max = reserved_bytes.max(CHUNK_BYTES);
        loop {
            if let Some(current) = &mut self.current
                && let Some(bytes) = current.records.prepare(bytes_max)?
            {
                if bytes > bytes_max {
                    return Ok(NextRecord::Large { bytes });
                }
                let record = current.records.next().expect("a prepared record exists")?;
                return Ok(NextRecord::Encoded { record, starts_key: take(&mut current.is_at_start) });
            }

            let Some(item) = self.next(worker, awaited)? else { return Ok(NextRecord::End) };
            let key = item.key.clone();
            let records = KeyRecords::new(self.export.format, item, self.engine.now());
            self.current = Some(CurrentKey { key, records, is_at_start: true });
        }
    }

    fn next(&mut self, worker: &mut Worker, awaited: &Awaited) -> Result<Option<PageItem>, Error> {
        loop {
            match self.next_in_database(worker, awaited) {
                Ok(Some(item)) if self.is_omitted(&item) => continue,
                Ok(Some(item)) => return Ok(Some(item)),
                Ok(None) => {}
                Err(Error::SnapshotTooOld { .. }) if self.engine.memory_policy() == MemoryPolicy::Evict => {
                    self.view = self.engine.view()?;
                    continue;
                }
                Err(error) => return Err(error),
            }

            let is_later = |database: &Database| *database > self.export.prefix.database();
            let Some(database) = self.export.databases().iter().find(is_later) else { return Ok(None) };
            self.export.prefix = self.export.prefix.clone().in_database(database);
            self.source = Source::new(&self.engine, worker, &self.view, &self.export);
        }
    }

    /// Returns whether an item is newer than the export, or belongs to the mirror that writes to this store.
    fn is_omitted(&self, PageItem { key, entry }: &PageItem) -> bool {
        let is_mirror_key = key.database() == Database::ZERO && key.as_bytes() == MIRROR_KEY.as_bytes();
        entry.revision > self.revision || is_mirror_key && is_mirror_state(&entry.value) || self.is_staging_key(key)
    }

    /// Returns whether a mirror is assembling a collection under this name.
    fn is_staging_key(&self, key: &Key<'_>) -> bool {
        let has_mirror = || {
            let mode = self.engine.read_only();
            mode.is_some_and(|mode| mode.writer().is_some_and(|writer| writer.starts_with(MIRROR_WRITER_PREFIX)))
        };
        key.as_bytes().strip_prefix(MIRROR_KEY.as_bytes()).is_some_and(|tag| tag.starts_with(b"{")) && has_mirror()
    }

    /// Returns the next item of the current database. After an error, the next call repeats the step that has failed.
    fn next_in_database(&mut self, worker: &mut Worker, awaited: &Awaited) -> Result<Option<PageItem>, Error> {
        loop {
            match &mut self.source {
                Source::Index { page, next } => {
                    if let Some(item) = page.next() {
                        return Ok(Some(item));
                    }

                    let Some(cursor) = *next else { return Ok(None) };
                    // A paged string is joined only when its record is encoded.
                    let values = ListValues::None;
                    let list = List { prefix: self.export.prefix.borrow(), limit: PAGE_VALUES, cursor, values };
                    let found = list_while(awaited, &self.view, &self.engine, worker, &list)?;
                    *page = found.items.into_iter();
                    *next = found.cursor.map(Some);
                }
                Source::Sorted { keys, next } => {
                    if let Some(key) = keys.as_slice().first() {
                        let reply = self.view.execute(&self.engine, worker, &Command::Peek { key: key.borrow() })?;
                        match (keys.next(), reply) {
                            (Some(key), Reply::Got { entry: Some(entry), .. }) => {
                                return Ok(Some(PageItem { key, entry }));
                            }
                            // The key was listed in an earlier view.
                            _ => continue,
                        }
                    }

                    let Some(after) = next.clone() else { return Ok(None) };
                    let database = self.export.prefix.database();
                    let revision = self.view.revision();
                    let (sorted, has_more) = if self.engine.has_ordered_index(worker, database, revision) {
                        self.indexed(worker, after)?
                    } else {
                        self.sorted(worker, awaited, after.as_ref())?
                    };
                    let next = has_more.then(|| sorted.last().cloned());
                    self.source = Source::Sorted { keys: sorted.into_iter(), next };
                }
            }
        }
    }

    /// Reads the next batch of keys from the ordered index. The second result says whether more keys follow.
    fn indexed(&self, worker: &mut Worker, after: Option<Key<'static>>) -> Result<(Vec<Key<'static>>, bool), Error> {
        let prefix = self.export.prefix.borrow();
        let values = ListValues::None;
        let list = ListSorted { prefix, delimiter: None, limit: PAGE_VALUES, after, rest: None, values };
        let page = self.view.list_sorted(&self.engine, worker, &list)?;
        Ok((page.items.into_iter().map(|item| item.key).collect(), page.after.is_some()))
    }

    /// Finds the next batch of keys by scanning all keys, and sorts it. The second result says whether more keys follow.
    fn sorted(
        &mut self,
        worker: &mut Worker,
        awaited: &Awaited,
        after: Option<&Key<'static>>,
    ) -> Result<(Vec<Key<'static>>, bool), Error> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        let mut rest: Option<Key<'static>> = None;
        let mut cursor = None;

        loop {
            let list =
                List { prefix: self.export.prefix.borrow(), limit: PAGE_ITEMS, cursor, values: ListValues::None };
            let page = match list_while(awaited, &self.view, &self.engine, worker, &list) {
                // The index was reordered. That does not affect the sort order, so just restart the scan.
                Err(Error::StaleCursor) => {
                    keys = Vec::new();
                    bytes = 0;
                    rest = None;
                    cursor = None;
                    continue;
                }
                page => page?,
            };

            for PageItem { key, .. } in page.items {
                if after.is_none_or(|after| key > *after) && rest.as_ref().is_none_or(|rest| key < *rest) {
                    bytes += bytes_of(&key);
                    keys.push(key);
                }
            }

            if bytes > self.sorted_bytes {
                // The sort buffer is full. Drop the upper half of the keys, which a later pass will collect.
                let half = keys.len() / 2;
                let (_, middle, _) = keys.select_nth_unstable(half);
                rest = Some(middle.clone());
                keys.truncate(half);
                bytes = keys.iter().map(bytes_of).sum();
            }
            self.held.set(bytes);

            cursor = page.cursor;
            if cursor.is_none() {
                keys.sort_unstable();
                return Ok((keys, rest.is_some()));
            }
        }
    }

    /// Returns the size of the members that have been copied for the next records. They do not count towards `memory.max`,
    /// because one large member would then make a full store refuse writes.
    fn copied_bytes(&self) -> usize {
        self.current.as_ref().map_or(0, |current| current.records.held_bytes())
    }

    /// Returns the memory of the keys and values that are held between two chunks, excluding data shared with the store.
    fn held_bytes(&self) -> usize {
        match &self.source {
            Source::Index { page, .. } => page.as_slice().iter().map(item_bytes).sum(),
            Source::Sorted { keys, .. } => keys.as_slice().iter().map(bytes_of).sum(),
        }
    }
}

fn list_while(
    awaited: &Awaited,
    view: &View,
    engine: &Engine,
    worker: &mut Worker,
    list: &List<'_>,
) -> Result<Page, Error> {
    if awaited.is_awaited() { view.list(engine, worker, list) } else { Err(Error::Abandoned) }
}

fn bytes_of(key: &Key<'_>) -> usize {
    key.len() + KEY_OVERHEAD_BYTES
}

/// Returns an item's memory usage. A long value or a large collection is shared with the store and counted there.
fn item_bytes(item: &PageItem) -> usize {
    let value = item.entry.value.len();
    let inline_bytes =
        item.entry.collection.as_ref().and_then(|collection| collection.inline_bytes()).map_or(0, <[u8]>::len);
    bytes_of(&item.key) + inline_bytes + if value < SHARED_BYTES { value } else { 0 }
}

#[cfg(test)]
mod tests {
    use kvd_engine::Config;
    use kvd_engine::Waiter;
    use kvd_rest::body::Format;
    use kvd_types::Set;

    use super::*;

    #[test]
    fn abandoned_export_stops_and_frees_its_memory() {
        let engine = Engine::open(Config::default());
        let buffers = Buffers::default();
        let mut worker = engine.worker();
        for n in 0..100_000 {
            let key = Key::new(format!("key:{n}").into_bytes()).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }

        let begin = |sorted| {
            let export =
                Export { prefix: Key::empty(), all_databases: false, sorted, format: Format::Json, libraries: None };
            Exporter::new(&engine, engine.view().unwrap(), export, &buffers)
        };
        let waiter = Waiter::default();
        let awaited = waiter.awaited();

        let chunk = begin(true).next_chunk(&awaited).unwrap();
        assert!(buffers.bytes() > 1 << 20, "sorted keys are retained and counted between chunks");

        drop((chunk, waiter));
        for sorted in [false, true] {
            assert_eq!(begin(sorted).next_chunk(&awaited).map(|_| ()), Err(Error::Abandoned), "sorted: {sorted}");
            assert_eq!(buffers.bytes(), 0);
        }
    }

    #[test]
    fn longest_keys_are_sorted_with_a_small_memory_limit() {
        let engine = Engine::open(Config { memory_bytes_max: 1 << 20, ..Config::default() });
        let mut worker = engine.worker();
        let buffers = Buffers::default();
        for begin in *b"dacb" {
            let key = Key::new(vec![begin; KEY_BYTES_CEILING]).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }

        let export =
            Export { prefix: Key::empty(), all_databases: false, sorted: true, format: Format::Json, libraries: None };
        let mut exporter = Exporter::new(&engine, engine.view().unwrap(), export, &buffers);
        let waiter = Waiter::default();
        let awaited = waiter.awaited();

        let next = || exporter.next(&mut worker, &awaited).unwrap().map(|item| item.key.as_bytes()[0]);
        assert_eq!(std::iter::from_fn(next).collect::<Vec<_>>(), b"abcd");
    }
}
