//! Lists keys across partitions, one page at a time. A sorted list merges the partitions, and an unsorted list reads
//! them one after another.

use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, try_join_all};
use kvd_rest::body::{ListAnswer, ListItem};
use kvd_rest::partitions::{ListCursor, Revisions};
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Command, Key, List, ListSorted, ListValues};
use tokio::time::Instant;

use super::codec::Wire;
use super::page::{Page, Part};
use super::router::Partitioned;
use super::rpc::WirePrincipal;
use crate::blocking::LONG_WORK_BYTES;
use crate::budget::{CLIENTS, claims};
use crate::context::Context;
use crate::error::StoreError;

/// The size of keys and values, in bytes, at which a page is full. The per-partition results buffered for it take about
/// as much again.
const PAGE_BYTES: usize = 16 << 20;

/// While memory is short, a page is full at the clients' budget divided by this number.
const BUDGET_SHARE: usize = 8;

/// The memory for each name that a partition has returned, besides its key and value.
const NAME_BYTES: usize = 400;

/// The time after which an unsorted page does not start another partition. A short page is better than a slow one.
const PAGE_TIME: Duration = Duration::from_secs(1);

/// Each partition is asked for twice its share of the page plus this many names, so that a second request is rarely
/// needed.
const SPARE_NAMES: usize = 8;

/// A page that is being filled.
struct PageBuilder<'s> {
    store: &'s Rc<Partitioned>,
    /// The request template for all partitions, with the limit of the whole page.
    request: Page,
    items: Vec<ListItem>,
    prefixes: Vec<Key<'static>>,
    bytes: usize,
    revisions: Revisions,
}

/// The results from one partition that have not been merged into the page yet.
struct Source {
    partition: u16,
    /// The names in sorted order. A common prefix has no item.
    names: VecDeque<(Key<'static>, Option<ListItem>)>,
    rest: Option<u64>,
    /// Whether the partition has no more names after these.
    is_last: bool,
}

/// A page of keys from several partitions.
pub struct MergedPage {
    pub page: ListAnswer,
    pub revisions: Revisions,
    /// The total size of the keys and values.
    pub bytes: usize,
}

/// Executes an authorized list command, starting at `cursor` or at the command's own position, whichever is later.
pub(crate) fn list_partitions<'a>(
    store: &'a Rc<Partitioned>,
    cx: &'a Context<'_>,
    command: Command<'static>,
    mut cursor: ListCursor,
) -> LocalBoxFuture<'a, Result<MergedPage, StoreError>> {
    Box::pin(async move {
        let is_sorted = matches!(command, Command::ListSorted(_));
        let (prefix, delimiter, limit, values) = match command {
            Command::List(List { prefix, limit, values, .. }) => (prefix, None, limit, values),
            Command::ListSorted(ListSorted { prefix, delimiter, limit, values, after, .. }) => {
                // The key in a cursor names no database, and keys of different databases are not ordered by their bytes.
                let last_listed = cursor.after.map(|key| key.in_database(prefix.database()));
                cursor.after = after.max(last_listed);
                (prefix, delimiter, limit, values)
            }
            other => unreachable!("expected a list command: {other:?}"),
        };

        let partitions = store.node.spanned_by(&prefix);
        let request = Page {
            prefix: WireKey(prefix),
            delimiter: delimiter.map(WireKey),
            principal: Some(WirePrincipal::of(cx.principal)),
            after: None,
            rest: None,
            limit,
            bytes_max: PAGE_BYTES.min(CLIENTS.shared_bytes() / BUDGET_SHARE).max(LONG_WORK_BYTES),
            has_meta: values != ListValues::None,
            has_values: values == ListValues::Full,
            reads: store.node.reads_of(cx.reads, partitions.len())?,
        };

        let (items, prefixes, revisions) = Default::default();
        let mut page = PageBuilder { store, request, items, prefixes, bytes: 0, revisions };
        let cursor =
            if is_sorted { page.merge(partitions, cursor).await? } else { page.one_by_one(partitions, cursor).await? };

        let PageBuilder { request, items, prefixes, bytes, revisions, .. } = page;
        let prefixes = request.delimiter.map(|_| prefixes);
        let cursor = cursor.map(|cursor| cursor.to_string());
        let page = ListAnswer::from_items(revisions.highest(), items, prefixes, cursor);
        Ok(MergedPage { page, revisions, bytes })
    })
}

impl PageBuilder<'_> {
    /// Fills the page from one partition after another. Returns the next cursor, or `None` at the end.
    async fn one_by_one(&mut self, all: Range<u16>, mut from: ListCursor) -> Result<Option<ListCursor>, StoreError> {
        let until = Instant::now() + PAGE_TIME;
        let first = from.partition.unwrap_or(0).max(all.start);
        for partition in first..all.end {
            if partition > first && (self.remaining() == 0 || Instant::now() >= until) {
                return Ok(Some(ListCursor { partition: Some(partition), ..ListCursor::default() }));
            }
            if let Some(cursor) = self.merge(partition..partition + 1, std::mem::take(&mut from)).await? {
                return Ok(Some(ListCursor { partition: Some(partition), ..cursor }));
            }
        }
        Ok(None)
    }

    /// Fills the page by merging these partitions in key order. Returns the next cursor, or `None` at the end.
    async fn merge(&mut self, partitions: Range<u16>, from: ListCursor) -> Result<Option<ListCursor>, StoreError> {
        let count = partitions.len();
        let mut after = from.after;
        let rests = from.rests.into_iter().chain(std::iter::repeat(None));
        let source = |(partition, rest)| Source { partition, names: VecDeque::new(), rest, is_last: false };
        let mut sources: Vec<Source> = partitions.zip(rests).map(source).collect();
        let mut limit = 2 * self.remaining() / count + SPARE_NAMES;

        while self.remaining() > 0 {
            if sources.iter().any(Source::is_used_up) {
                let after = after.clone().map(WireKey);
                let bytes_max = (self.request.bytes_max - self.bytes) / count;
                let request = Page { after, limit: limit.min(self.remaining()), bytes_max, ..self.request.clone() };
                self.refill(&mut sources, &request).await?;
                // Double the limit, because a partition that needs another request may hold most of the keys.
                limit = self.request.limit.min(2 * limit);
            }

            let heads = sources.iter().filter_map(|source| source.names.front());
            let Some(next) = heads.map(|(name, _)| name).min().cloned() else { break };
            // Remove the name from every source, because a common prefix can occur in several partitions.
            let taken = sources.iter_mut().filter_map(|source| source.names.pop_front_if(|(name, _)| *name == next));
            match taken.fold(None, |_, (_, item)| item) {
                Some(item) => {
                    self.bytes += item.value.as_ref().map_or(0, Bytes::len);
                    self.items.push(item);
                }
                None => self.prefixes.push(next.clone()),
            }
            self.bytes += next.len();
            after = Some(next);
        }

        let continues = sources.iter().any(|source| !source.is_last || !source.names.is_empty());
        Ok(continues.then(|| ListCursor {
            partition: None,
            after,
            rests: sources.iter().map(|source| source.rest).collect(),
        }))
    }

    /// Fetches more names from each partition whose buffer is empty.
    async fn refill(&mut self, sources: &mut [Source], request: &Page) -> Result<(), StoreError> {
        let store = self.store;
        let refill = async |source: &mut Source| {
            let request = Page { rest: source.rest, ..request.clone() };
            let Part { page: Wire(page), rest, is_last } = store.call(source.partition, &request).await?;
            if !claims::claim_working(page.items.len() * NAME_BYTES) {
                return Err(StoreError::NoResponseMemory);
            }

            // Normalize the database, so that local and remote results compare consistently.
            let name = |key: Key<'static>| key.in_database(request.prefix.0.database());
            let items = page.items.into_iter().map(|item| (name(item.key.clone()), Some(item)));
            let prefixes = page.prefixes.into_iter().flatten().map(|prefix| (name(prefix), None));
            let mut names: Vec<_> = items.chain(prefixes).collect();
            names.sort_by(|(left, _), (right, _)| left.cmp(right));

            source.names = names.into();
            source.rest = rest;
            source.is_last = is_last;
            Ok::<_, StoreError>((source.partition, page.revision))
        };

        let used_up = sources.iter_mut().filter(|source| source.is_used_up());
        self.revisions.0.extend(try_join_all(used_up.map(refill)).await?);
        Ok(())
    }

    /// Returns how many more items and prefixes fit in the page.
    fn remaining(&self) -> usize {
        if self.bytes < self.request.bytes_max {
            self.request.limit - self.items.len() - self.prefixes.len()
        } else {
            0
        }
    }
}

impl Source {
    fn is_used_up(&self) -> bool {
        self.names.is_empty() && !self.is_last
    }
}
