//! Requests that concern many keys: listing across partitions, watching, exporting, importing and deleting by prefix.

use std::slice;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_engine::Writer;
use kvd_rest::body::{ImportAnswer, WatchLagged};
use kvd_rest::export::Export;
use kvd_rest::import::is_change;
use kvd_rest::partitions::{EventId, ListCursor, Revisions};
use kvd_rest::reads::Reads;
use kvd_rest::watch::{Filter, Watch};
use kvd_two_phase::Change;
use kvd_two_phase::cbor::WireKey;
use kvd_types::{Command, Database, Databases, Epoch, Key, List, Partitions, Revision};

use super::Store;
use crate::access::Access;
use crate::audit::AuditSubject;
use crate::auth::authorize::Principal;
use crate::blocking;
use crate::budget::account::{Account, Charge};
use crate::context::{Context, Receipt, StoreRevision, replica_epoch};
use crate::error::StoreError;
use crate::local::delete_prefix::delete_prefix;
use crate::local::export::{Chunk, Exporter};
use crate::local::import::import_batch;
use crate::partitioned::commits::MergedWatch;
use crate::partitioned::export::MergedExport;
use crate::partitioned::import::{PARTITIONED_BATCH_ITEMS, import_partitions};
use crate::partitioned::list::{MergedPage, list_partitions};

/// The number of imported items per commit, small enough not to delay other clients.
const IMPORT_BATCH_ITEMS: usize = 1_000;

/// The longest key that the cursor of an unsorted listing may contain, so that it fits in the URLs that proxies accept.
const CURSOR_KEY_BYTES_MAX: usize = 1 << 10;

/// A watch that has started.
pub enum Watching {
    /// The commits of one engine.
    Local(kvd_engine::Watch),
    Merged(MergedWatch),
    /// The engine no longer retains the first commit, so this is the only event.
    Lagged(WatchLagged),
}

/// An export that has started.
pub enum Exporting {
    /// The first chunk of one engine's keys. It is `None` if only the head of the response was asked for.
    Local {
        revision: Revision,
        databases: Databases,
        first: Option<Box<(Chunk, Charge)>>,
    },
    Merged(MergedExport),
}

/// The progress of an import.
pub struct Importing {
    pub counts: ImportAnswer,
    pub revision: StoreRevision,
    /// Must pass the barrier before the progress is reported.
    pub receipt: Receipt,
    /// The number of items to pass to each call of [`Store::import`].
    pub batch_items: usize,
}

impl Store {
    /// Returns the number of partitions, or `None` if the store has none. Cursors and event IDs depend on it.
    #[inline]
    pub fn partitions(&self) -> Option<Partitions> {
        if let Store::Partitioned(store) = self { Some(store.node.partitions) } else { None }
    }

    /// Returns the epoch in which the revisions of a result count.
    pub fn epoch_of(&self, revision: &StoreRevision) -> Epoch {
        match revision {
            StoreRevision::Partitions(Revisions(all)) if all.len() == 1 => {
                all.keys().fold(self.epoch(), |epoch, only| replica_epoch(epoch, *only))
            }
            _ => self.epoch(),
        }
    }

    /// Returns whether an unsorted listing should be answered in key order, because it starts with this page and an
    /// ordered index can find its prefix. The cursor then contains a key, so all keys must be short.
    pub fn is_cheaper_sorted(&self, list: &List<'_>) -> bool {
        let engine = self.local().engine();
        let database = list.prefix.database();
        let is_indexed = |worker: &mut _| {
            engine.has_ordered_index(worker, database, engine.revision())
                && engine.longest_ordered_key(worker, database) <= CURSOR_KEY_BYTES_MAX
        };
        list.cursor.is_none() && !list.prefix.is_empty() && self.has_keys() && self.with_worker(is_indexed)
    }

    /// Executes a list command whose route is [`Route::Everywhere`](crate::Route::Everywhere).
    pub async fn list(
        &self,
        cx: &Context<'_>,
        command: &Command<'_>,
        cursor: ListCursor,
    ) -> Result<MergedPage, StoreError> {
        cx.principal.authorize(&Access::Commands(slice::from_ref(command)))?;
        cx.limits.check(command)?;
        list_partitions(self.partitioned(), cx, command.clone().into_owned(), cursor).await
    }

    /// Deletes all keys that start with `prefix`, and returns their number. Without partitions, some keys may already be
    /// deleted after a failure, and the error says how many.
    pub fn delete_prefix<'a>(
        &'a self,
        cx: &'a Context<'_>,
        prefix: Key<'static>,
    ) -> LocalBoxFuture<'a, Result<(u64, StoreRevision), StoreError>> {
        Box::pin(async move {
            cx.principal.authorize(&Access::DeletePrefix(&prefix))?;
            if let Store::Partitioned(store) = self {
                let (deleted, revisions) =
                    store.delete_all(cx, store.node.spanned_by(&prefix), Change::DeletePrefix(WireKey(prefix))).await?;
                return Ok((deleted, StoreRevision::Partitions(revisions)));
            }

            let receipt = self.receipt(Reads::Linearizable);
            let engine = self.local().engine().clone();
            let writer = Writer::of_client(cx.writer);
            // Like every write, the deletion continues if the client disconnects.
            let deletion = blocking::run(move |_| delete_prefix(&engine, &prefix, &writer)).await?;
            self.barrier(Receipt { position: deletion.position, ..receipt }).await?;
            deletion.failure.map_or(Ok((deletion.deleted, StoreRevision::Whole(deletion.revision))), Err)
        })
    }

    /// Starts a watch. With partitions, `resumed` returns the position to resume from, given the number of watched partitions.
    pub async fn watch(
        &self,
        principal: &Principal,
        watch: Watch<'_>,
        resumed: impl FnOnce(usize) -> Result<Option<EventId>, StoreError>,
    ) -> Result<Watching, StoreError> {
        let (Filter::Prefix(key) | Filter::Key(key)) = &watch.filter;
        if watch.as_import {
            Databases::ALL
                .iter()
                .try_for_each(|database| principal.authorize(&Access::Scan(database, key.as_bytes())))?;
        }
        let engine = self.engine(principal, &Access::Scan(key.database(), key.as_bytes()))?;
        if let Store::Partitioned(store) = self {
            return MergedWatch::begin(store, watch, resumed).await.map(Watching::Merged);
        }

        let started = engine.watch(watch.from);
        if let Err(gone) = &started
            && watch.reports_gaps
            && gone.wanted < gone.oldest
        {
            let revision = Revision(gone.wanted.0 - 1);
            return Ok(Watching::Lagged(WatchLagged { revision, oldest: gone.oldest }));
        }

        // A fork is reported even if the commits are no longer retained, because a mirror continues only after a mere gap.
        if let (Some(from), Some(id)) = (watch.from, watch.resumed_timeline) {
            let seen = Revision(from.0 - 1);
            let is_future = started.as_ref().is_err_and(|gone| seen > gone.newest);
            if !is_future && engine.timelines_from(seen).has_forked(seen, id) {
                return Err(StoreError::forked(seen));
            }
        }
        started.map(Watching::Local).map_err(|gone| StoreError::CommitsNotKept(gone.to_string()))
    }

    /// Starts an export of a consistent snapshot. Errors are detected here wherever possible, before the response starts.
    /// The data is charged to `account`. Without one, the export has no data.
    pub fn export<'a>(
        &'a self,
        cx: &'a Context<'_>,
        export: Export<'static>,
        account: Option<&'a Arc<Account>>,
    ) -> LocalBoxFuture<'a, Result<Exporting, StoreError>> {
        Box::pin(async move {
            let mut databases = export.databases().with(export.prefix.database()).iter();
            databases
                .try_for_each(|database| cx.principal.authorize(&Access::Scan(database, export.prefix.as_bytes())))?;
            match (self, cx.reads) {
                (Store::Partitioned(store), _) => {
                    return MergedExport::begin(store, cx, export).await.map(Exporting::Merged);
                }
                (Store::Replicated(replicated), reads) => replicated.wait_for_revision(reads).await?,
                (Store::Local(local), Reads::Local(revision)) => local.check_revision(revision)?,
                (Store::Local(_), _) => {}
            }

            self.local().note_read();
            let receipt = self.receipt(cx.reads);
            let storage = &self.local().storage;
            let view = storage.engine.view()?;
            let revision = view.revision();
            let databases = storage.used_databases();

            let mut first = None;
            if let Some(account) = account {
                let exporter = Exporter::new(&storage.engine, view, export, &storage.buffers);
                first = Some(Box::new(exporter.next_chunk_for(account).await?));
            }
            self.barrier(receipt).await?;
            Ok(Exporting::Local { revision, databases, first })
        })
    }

    /// Starts an import into `target`, or else into the databases that the file names.
    pub fn begin_import(&self, principal: &Principal, target: Option<Database>) -> Result<Importing, StoreError> {
        principal.authorize(&Access::Import(target))?;
        let (revision, batch_items) = match self {
            Store::Partitioned(_) => (StoreRevision::Partitions(Revisions::default()), PARTITIONED_BATCH_ITEMS),
            _ => (StoreRevision::Whole(self.revision()), IMPORT_BATCH_ITEMS),
        };
        Ok(Importing {
            counts: ImportAnswer::default(),
            revision,
            receipt: self.receipt(Reads::Linearizable),
            batch_items,
        })
    }

    /// Stores one batch of an import's commands.
    pub fn import<'a>(
        &'a self,
        cx: &'a Context<'_>,
        commands: Vec<Command<'static>>,
        progress: &'a mut Importing,
    ) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async move {
            cx.principal.authorize(&Access::Commands(&commands))?;
            // The edits of a stream can break the references between its groups, consumers and pending entries.
            if commands.iter().any(is_change) {
                let mut databases = Databases::NONE;
                Access::Commands(&commands).each_key(&mut |database, _, _| databases = databases.with(database));
                cx.principal
                    .authorize(&Access::Control("import change records", &AuditSubject::databases(databases)))?;
            }

            if let StoreRevision::Partitions(revisions) = &mut progress.revision {
                return import_partitions(self.partitioned(), cx, commands, (&mut progress.counts, revisions)).await;
            }

            self.wait_for_clock().await;
            let storage = Arc::clone(&self.local().storage);
            let request_bytes = cx.request_bytes;
            let writer = Writer::of_client(cx.writer);
            let (counts, position) =
                blocking::run(move |_| import_batch(&storage, commands, request_bytes, &writer)).await?;

            progress.receipt.position = progress.receipt.position.and(position);
            let counts = counts?;
            progress.counts.created += counts.created;
            progress.counts.replaced += counts.replaced;
            progress.revision = StoreRevision::Whole(counts.revision.max(progress.revision.highest()));
            Ok(())
        })
    }
}
