//! Exports: the keys of one revision as text, made piece by piece on threads that serve no one, no faster than the client reads.
//! Owns the order in which keys come; how they are written is `kvd-wire`'s.
//!
//! The state that is read stays for as long as memory allows. When it had to go, the answer ends without its last record.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use kvd_engine::{Awaited, Buffers, Engine, SHARED_BYTES, View, Waiter, Worker};
use kvd_types::{Command, Cursor, Database, Error, KEY_BYTES_CEILING, Key, List, ListValues, Page, PageItem, Reply};
use kvd_wire::rest::export::{Export, ExportText};
use kvd_wire::rest::problem::Problem;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::{Interval, interval};
use tracing::warn;

use super::body::{Counted, counted};
use super::door::{Principal, Request};
use super::shared::Shared;
use super::timeouts::{LOOK_PERIOD, Streaming};

/// Bytes from which on a piece is handed to the client. One large value may exceed them alone.
const PIECE_BYTES: usize = 1 << 20;

/// Items that are asked of the store at once.
const PAGE_ITEMS: usize = 1_000;

/// The same with their values, of which short ones are copied: they are held while the client reads.
const PAGE_VALUES: usize = 100;

/// Keys that are sorted at once, in bytes: for each so many, or half as many, there is one walk over all keys.
const SORTED_BYTES_MIN: usize = 64 << 20;

/// Of all keys, the part that is sorted at once where that is more: so there are at most twice as many walks.
const SORTED_SHARE: usize = 16;

/// What a key takes in memory beside its bytes.
const KEY_OVERHEAD_BYTES: usize = 48;

/// Of the memory limit, the part that sorted keys may take at most.
const LIMIT_SHARE: u64 = 16;

/// But two of the longest keys always fit: with room for less, half of what a walk finds may be nothing.
const SORTED_BYTES_FLOOR: usize = 2 * (KEY_BYTES_CEILING + KEY_OVERHEAD_BYTES);

/// Bytes of a piece that are held back while the next one is made. One leaves at each look at whether the client is still there:
/// a connection tells that only to its writer.
const LOOK_BYTES: usize = 64;

/// Longest frame. Of the order of a socket's buffer.
const FRAME_BYTES_MAX: usize = 256 << 10;

/// An export between two pieces.
pub(super) struct Exporter {
    engine: Engine,
    view: View,
    /// Its prefix is in the database that is being read.
    export: Export<'static>,
    /// None before the first piece.
    text: Option<ExportText>,
    source: Source,
    /// Bytes of keys that are sorted at once.
    sorted_bytes: usize,
    /// What it has in memory, beside the store's.
    held: Counted,
}

/// Where the next items come from.
enum Source {
    /// The index, in its order.
    Index { page: std::vec::IntoIter<PageItem>, next: Option<Next> },
    /// Keys that were sorted, and from which on others follow.
    Sorted { keys: std::vec::IntoIter<Key<'static>>, next: Option<Key<'static>> },
}

/// The page that follows.
enum Next {
    First,
    At(Cursor),
}

/// A key and its record.
pub(super) type Keyed = (Key<'static>, Vec<u8>);

/// Some text of an export.
pub(super) struct Piece {
    text: Vec<u8>,
    /// What follows; none at the end.
    rest: Option<Exporter>,
}

/// The store, for a client that may read every database of the export.
pub(super) fn enter<'s>(shared: &'s Shared, principal: &Principal, export: &Export<'_>) -> Result<&'s Engine, Problem> {
    for other in export.databases().iter().filter(|database| *database != export.prefix.database()) {
        shared.enter(principal, &Request::Export(&export.prefix.borrow().in_database(other)))?;
    }
    shared.enter(principal, &Request::Export(&export.prefix))?.engine()
}

impl Source {
    /// At the start of the prefix's database.
    fn new(export: &Export<'_>) -> Source {
        let first = Key::empty().in_database(export.prefix.database());
        match export.sorted {
            false => Source::Index { page: Vec::new().into_iter(), next: Some(Next::First) },
            true => Source::Sorted { keys: Vec::new().into_iter(), next: Some(first) },
        }
    }
}

impl Exporter {
    pub(super) fn new(engine: &Engine, view: View, export: Export<'static>, buffers: &Buffers) -> Exporter {
        let source = Source::new(&export);
        let totals = engine.stats().totals;
        let all_bytes = totals.key_bytes as usize + totals.keys as usize * KEY_OVERHEAD_BYTES;
        let share = engine.memory_limit().map_or(u64::MAX, |(max, _)| max / LIMIT_SHARE);
        let sorted_bytes = SORTED_BYTES_MIN.max(all_bytes / SORTED_SHARE).min(share as usize).max(SORTED_BYTES_FLOOR);
        let held = Counted::new(buffers, 0);
        Exporter { engine: engine.clone(), view, export, text: None, source, sorted_bytes, held }
    }

    /// Makes the next piece. Long work, which ends early when it is not awaited.
    ///
    /// # Errors
    /// The state that is read is not kept any more, or its keys were put into another order; nobody waits for the piece.
    pub(super) fn piece(mut self, awaited: &Awaited) -> Result<Piece, Error> {
        let mut worker = self.engine.worker();
        let mut to = Vec::new();
        let begin = |to: &mut Vec<u8>| ExportText::begin(&self.export, self.view.revision(), to);
        let mut text = self.text.take().unwrap_or_else(|| begin(&mut to));
        while to.len() < PIECE_BYTES {
            let Some(item) = self.next(&mut worker, awaited)? else {
                text.end(&mut to);
                return Ok(Piece { text: to, rest: None });
            };
            text.item(item, self.engine.now(), &mut to);
        }
        self.text = Some(text);
        self.held.set(self.held_bytes());
        Ok(Piece { text: to, rest: Some(self) })
    }

    /// The next records of about so many bytes, each with its key, for a node that merges partitions. Returns also whether they
    /// are the last.
    ///
    /// # Errors
    /// As `piece`.
    pub(super) fn records(&mut self, bytes_max: usize, awaited: &Awaited) -> Result<(Vec<Keyed>, bool), Error> {
        let (mut worker, mut records, mut bytes) = (self.engine.worker(), Vec::new(), 0);
        while bytes < bytes_max {
            let Some(item) = self.next(&mut worker, awaited)? else { return Ok((records, true)) };
            let (key, record) = (item.key.clone(), ExportText::record(self.export.format, item, self.engine.now()));
            bytes += bytes_of(&key) + record.len();
            records.push((key, record));
        }
        self.held.set(self.held_bytes());
        Ok((records, false))
    }

    fn next(&mut self, worker: &mut Worker, awaited: &Awaited) -> Result<Option<PageItem>, Error> {
        loop {
            if let Some(item) = self.next_in_database(worker, awaited)? {
                return Ok(Some(item));
            }
            let is_later = |database: &Database| *database > self.export.prefix.database();
            let Some(database) = self.export.databases().iter().find(is_later) else { return Ok(None) };
            self.export.prefix = self.export.prefix.clone().in_database(database);
            self.source = Source::new(&self.export);
        }
    }

    fn next_in_database(&mut self, worker: &mut Worker, awaited: &Awaited) -> Result<Option<PageItem>, Error> {
        loop {
            match &mut self.source {
                Source::Index { page, next } => {
                    if let Some(item) = page.next() {
                        return Ok(Some(item));
                    }
                    let cursor = match next.take() {
                        None => return Ok(None),
                        Some(Next::First) => None,
                        Some(Next::At(cursor)) => Some(cursor),
                    };
                    let values = ListValues::Full;
                    let list = List { prefix: self.export.prefix.borrow(), limit: PAGE_VALUES, cursor, values };
                    let found = list_while(awaited, &self.view, &self.engine, worker, &list)?;
                    (*page, *next) = (found.items.into_iter(), found.cursor.map(Next::At));
                }
                Source::Sorted { keys, next } => {
                    if let Some(key) = keys.next() {
                        let command = Command::Peek { key: key.borrow() };
                        return match self.view.execute(&self.engine, worker, &command)? {
                            Reply::Got { entry: Some(entry), .. } => Ok(Some(PageItem { key, entry })),
                            other => unreachable!("the key was there at this revision: {other:?}"),
                        };
                    }
                    let Some(from) = next.take() else { return Ok(None) };
                    let (sorted, rest) = self.sorted(worker, awaited, &from)?;
                    self.source = Source::Sorted { keys: sorted.into_iter(), next: rest };
                }
            }
        }
    }

    /// The first keys from `from` on, in the order of their bytes, and the one that comes after them.
    fn sorted(
        &mut self,
        worker: &mut Worker,
        awaited: &Awaited,
        from: &Key<'_>,
    ) -> Result<(Vec<Key<'static>>, Option<Key<'static>>), Error> {
        loop {
            match self.nearest(worker, awaited, from) {
                // The keys were put into another order, which is none of ours: it is only the walk that begins again.
                Err(Error::StaleCursor) => {}
                outcome => return outcome,
            }
        }
    }

    fn nearest(
        &mut self,
        worker: &mut Worker,
        awaited: &Awaited,
        from: &Key<'_>,
    ) -> Result<(Vec<Key<'static>>, Option<Key<'static>>), Error> {
        let (mut keys, mut bytes) = (Vec::new(), 0);
        let mut rest: Option<Key<'static>> = None;
        let mut cursor = None;
        loop {
            let list =
                List { prefix: self.export.prefix.borrow(), limit: PAGE_ITEMS, cursor, values: ListValues::None };
            let page = list_while(awaited, &self.view, &self.engine, worker, &list)?;
            for PageItem { key, .. } in page.items {
                if key >= *from && rest.as_ref().is_none_or(|rest| key < *rest) {
                    bytes += bytes_of(&key);
                    keys.push(key);
                }
            }
            if bytes > self.sorted_bytes {
                // The later half is for another walk.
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
                return Ok((keys, rest));
            }
        }
    }

    /// Memory that it holds between two pieces, beside the store's.
    fn held_bytes(&self) -> usize {
        match &self.source {
            Source::Index { page, .. } => page.as_slice().iter().map(item_bytes).sum(),
            Source::Sorted { keys, .. } => keys.as_slice().iter().map(bytes_of).sum(),
        }
    }
}

/// A page of the index, for whoever still waits for it.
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

/// A long value is the store's, and counted there.
fn item_bytes(item: &PageItem) -> usize {
    let value = item.entry.value.len();
    bytes_of(&item.key) + if value < SHARED_BYTES { value } else { 0 }
}

/// The body of an answer that is an export.
pub(super) struct Exported {
    /// What the client has not taken yet of the newest piece.
    text: Bytes,
    next: Work,
    buffers: Buffers,
    /// When to look whether the client is still there.
    looks: Interval,
    /// Keeps the connection from being taken for an idle one.
    _streaming: Streaming,
}

enum Work {
    /// To be begun when the text is taken.
    Waiting(Box<Exporter>),
    /// Ends early when the waiter is dropped.
    UnderWay(JoinHandle<Result<Piece, Error>>, Waiter),
    Over,
}

/// Why an export ends without its last record. The connection is cut, so that nobody takes it for whole.
#[derive(Debug, thiserror::Error)]
pub(super) enum BrokenOff {
    #[error("an export could not go on: {0}")]
    Refused(#[from] Error),
    #[error("an export failed: {0}")]
    Failed(#[from] JoinError),
}

impl Exported {
    pub(super) fn new(first: Piece, buffers: &Buffers, streaming: Streaming) -> Exported {
        let (text, next, buffers) = (Bytes::new(), Work::Over, buffers.clone());
        let mut exported = Exported { text, next, buffers, looks: interval(LOOK_PERIOD), _streaming: streaming };
        exported.take(first);
        exported
    }

    fn take(&mut self, Piece { text, rest }: Piece) {
        self.text = counted(text, &self.buffers);
        self.next = rest.map_or(Work::Over, |rest| Work::Waiting(Box::new(rest)));
    }
}

impl Body for Exported {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        let this = &mut *self;
        loop {
            let held_back = if matches!(this.next, Work::Over) { 0 } else { LOOK_BYTES };
            let length = this.text.len().saturating_sub(held_back).min(FRAME_BYTES_MAX);
            if length > 0 {
                return Poll::Ready(Some(Ok(Frame::data(this.text.split_to(length)))));
            }
            match std::mem::replace(&mut this.next, Work::Over) {
                Work::Over => return Poll::Ready(None),
                Work::Waiting(exporter) => {
                    let waiter = Waiter::default();
                    let awaited = waiter.awaited();
                    this.next = Work::UnderWay(spawn_blocking(move || exporter.piece(&awaited)), waiter);
                    this.looks.reset();
                }
                Work::UnderWay(mut work, waiter) => match Pin::new(&mut work).poll(context) {
                    Poll::Pending => {
                        this.next = Work::UnderWay(work, waiter);
                        if this.text.is_empty() || this.looks.poll_tick(context).is_pending() {
                            return Poll::Pending;
                        }
                        return Poll::Ready(Some(Ok(Frame::data(this.text.split_to(1)))));
                    }
                    Poll::Ready(outcome) => match outcome.map_err(BrokenOff::from).and_then(|piece| Ok(piece?)) {
                        Ok(piece) => {
                            let rest = std::mem::take(&mut this.text);
                            this.take(piece);
                            if !rest.is_empty() {
                                return Poll::Ready(Some(Ok(Frame::data(rest))));
                            }
                        }
                        Err(broken) => {
                            warn!("{broken}");
                            return Poll::Ready(Some(Err(broken)));
                        }
                    },
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvd_engine::Config;
    use kvd_types::Set;
    use kvd_wire::rest::body::Format;

    use super::*;

    #[test]
    fn a_piece_that_nobody_waits_for_is_broken_off_and_holds_nothing() {
        let (engine, buffers) = (Engine::open(Config::default()), Buffers::default());
        let mut worker = engine.worker();
        for n in 0..100_000 {
            let key = Key::new(format!("key:{n}").into_bytes()).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }
        let begin = |sorted| {
            let export = Export { prefix: Key::empty(), all_databases: false, sorted, format: Format::Json };
            Exporter::new(&engine, engine.view().unwrap(), export, &buffers)
        };
        let waiter = Waiter::default();
        let awaited = waiter.awaited();
        let piece = begin(true).piece(&awaited).unwrap();
        assert!(buffers.bytes() > 1 << 20, "the keys that were sorted are held for the next pieces, and counted");
        drop((piece, waiter));
        for sorted in [false, true] {
            assert_eq!(begin(sorted).piece(&awaited).map(|_| ()), Err(Error::Abandoned), "sorted: {sorted}");
            assert_eq!(buffers.bytes(), 0);
        }
    }

    #[test]
    fn the_longest_keys_are_sorted_also_in_little_memory() {
        let engine = Engine::open(Config { memory_bytes_max: 1 << 20, ..Config::default() });
        let (mut worker, buffers) = (engine.worker(), Buffers::default());
        for begin in [b'd', b'a', b'c', b'b'] {
            let key = Key::new(vec![begin; KEY_BYTES_CEILING]).unwrap();
            engine.execute(&mut worker, &Command::Set(Set::new(key, "v"))).unwrap();
        }
        let export = Export { prefix: Key::empty(), all_databases: false, sorted: true, format: Format::Json };
        let mut exporter = Exporter::new(&engine, engine.view().unwrap(), export, &buffers);
        let waiter = Waiter::default();
        let awaited = waiter.awaited();
        let next = || exporter.next(&mut worker, &awaited).unwrap().map(|item| item.key.as_bytes()[0]);
        assert_eq!(std::iter::from_fn(next).collect::<Vec<_>>(), b"abcd");
    }
}
