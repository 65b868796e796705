//! A blocking client for programs without an async runtime.
//!
//! Each call runs a Tokio runtime on the calling thread until the response arrives or, optionally, the user presses
//! Ctrl-C. A background thread is started only to resolve a host name, or if the caller is inside another Tokio runtime.

mod access;
mod activity;
mod collections;
mod functions;
mod queue;
mod redis;
mod runtime;
mod streams;
mod tokens;

use std::future::poll_fn;
use std::io::Read;
use std::ops::Deref;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::select;
use kvd_rest::body::{
    BeginAnswer, ClusterAnswer, DeletePrefixAnswer, HealthAnswer, HistoryAnswer, IncrementAnswer, InfoAnswer, ItemMeta,
    ListAnswer, MultiDeleteAnswer, MultiGetAnswer, MultiSetAnswer, PartitionsAnswer, SetItem, StatsAnswer,
    TransactionAnswer, TtlAnswer, WhoamiAnswer,
};
use kvd_rest::transaction::Mode;
use kvd_types::{Delete, Revision, Set, UnknownDatabase};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::MissedTickBehavior;

use self::runtime::Runtime;
use crate::retry::{Attempts, Policy};
use crate::tx::Conclusion;
use crate::{
    Deleted, Error, ExportOptions, Import, ImportAnswer, ListOptions, Reads, RevisionLog, Txn, Value, Written,
};

/// A blocking kvd client. In an async function, prefer [`crate::Client`], because a blocking call stalls the other tasks of
/// its thread.
///
/// It has the same methods and errors as [`crate::Client`]. Clones are cheap and share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    client: crate::Client,
    /// The Tokio runtime, shared with clones of this client and with the transactions that it begins.
    runtime: Arc<Runtime>,
    /// The SIGINT listener, shared with clones. `None` while Ctrl-C still terminates the program.
    interrupts: Arc<Mutex<Option<Signal>>>,
}

/// The size of the chunks in which an import file is read, in bytes.
const READ_BYTES: usize = 256 << 10;

/// An iterator over the chunks of an export in progress. It stops after the first error. See [`crate::Exported`].
#[derive(Debug)]
pub struct Exported {
    /// The underlying async export, or `None` once it has finished or failed.
    exported: Option<crate::Exported>,
    revision: Revision,
    store: Option<String>,
    other_databases: Vec<u8>,
    client: Client,
}

/// An open transaction; see [`crate::Tx`].
#[derive(Clone, Debug)]
pub struct Tx {
    client: Client,
    tx: crate::Tx,
}

impl Client {
    /// Creates a blocking client with the addresses and timeouts of `client`. It does not connect yet.
    ///
    /// # Errors
    /// Returns [`Error::NoRuntime`] if the runtime cannot be created.
    pub fn new(client: crate::Client) -> Result<Self, Error> {
        let runtime = Runtime::new().map_err(Error::NoRuntime)?;
        // A connection works only while the runtime that has opened it runs, so two runtimes must not share a pool.
        let client = client.with_own_connections();
        Ok(Client { client, runtime: Arc::new(runtime), interrupts: Arc::default() })
    }

    /// Makes Ctrl-C (SIGINT) cancel the current or next call with [`Error::Interrupted`] instead of terminating the
    /// program.
    ///
    /// Call this method again before each separately interruptible task, to discard earlier signals.
    ///
    /// # Errors
    /// Returns [`Error::NoRuntime`] if the signal handler cannot be installed.
    pub fn catch_interrupts(&self) -> Result<(), Error> {
        // Let the runtime process signals that arrived while it was idle, so that the new listener does not receive
        // them.
        self.runtime.block_on(self.runtime.run_rounds(1))?;
        let _runtime = self.runtime.enter();
        *self.interrupts() = Some(signal(SignalKind::interrupt()).map_err(Error::NoRuntime)?);
        Ok(())
    }

    fn interrupts(&self) -> MutexGuard<'_, Option<Signal>> {
        // A panic cannot leave the listener in an inconsistent state, so ignore poisoning.
        self.interrupts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Blocks on a call that does not modify data.
    fn read<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.drive(call, false)
    }

    /// Blocks on a call that may modify data.
    fn write<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.drive(call, true)
    }

    fn drive<T>(&self, call: impl Future<Output = Result<T, Error>>, is_write: bool) -> Result<T, Error> {
        let mut outcome = Err(Error::Interrupted { is_write });
        self.run_until_interrupted(pin!(call.map(|result| outcome = result)))?;
        outcome
    }

    /// Takes a trait object, so that all calls share one copy of the runtime's loop.
    fn run_until_interrupted(&self, call: Pin<&mut dyn Future<Output = ()>>) -> Result<(), Error> {
        let interrupted = poll_fn(|context| match &mut *self.interrupts() {
            Some(signal) => signal.poll_recv(context).map(drop),
            None => Poll::Pending,
        });

        let call = async {
            // A pooled connection may have closed while the runtime was idle. The first round lets the runtime notice
            // that, and the second lets it drop the connection.
            self.runtime.run_rounds(2).await;
            call.await
        };

        self.runtime.block_on(select(interrupted, pin!(call))).map(drop)
    }

    /// See [`crate::Client::reading`].
    #[must_use]
    pub fn reading(&self, reads: Reads) -> Client {
        Client { client: self.client.reading(reads), ..self.clone() }
    }

    /// See [`crate::Client::logging_revisions`].
    #[must_use]
    pub fn logging_revisions(&self, log: &RevisionLog) -> Client {
        Client { client: self.client.logging_revisions(log), ..self.clone() }
    }

    /// See [`crate::Client::database`].
    pub fn database(&self, number: u8) -> Result<Client, UnknownDatabase> {
        Ok(Client { client: self.client.database(number)?, ..self.clone() })
    }

    /// See [`crate::Client::all_databases`].
    #[must_use]
    pub fn all_databases(&self) -> Client {
        Client { client: self.client.all_databases(), ..self.clone() }
    }

    /// See [`crate::Client::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, Error> {
        self.read(self.client.get(key))
    }

    /// See [`crate::Client::head`].
    pub fn head(&self, key: impl AsRef<[u8]>) -> Result<Option<ItemMeta>, Error> {
        self.read(self.client.head(key))
    }

    /// See [`crate::Client::set`].
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.write(self.client.set(key, value))
    }

    /// See [`crate::Client::set_with`].
    pub fn set_with(&self, set: Set<'_>) -> Result<Written, Error> {
        self.write(self.client.set_with(set))
    }

    /// See [`crate::Client::delete`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.write(self.client.delete(key))
    }

    /// See [`crate::Client::delete_with`].
    pub fn delete_with(&self, delete: Delete<'_>) -> Result<Deleted, Error> {
        self.write(self.client.delete_with(delete))
    }

    /// See [`crate::Client::get_many`].
    pub fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<MultiGetAnswer<'static>, Error> {
        self.read(self.client.get_many(keys))
    }

    /// See [`crate::Client::set_many`].
    pub fn set_many(&self, sets: Vec<Set<'_>>) -> Result<MultiSetAnswer<'static>, Error> {
        self.write(self.client.set_many(sets))
    }

    /// See [`crate::Client::delete_many`].
    pub fn delete_many(&self, deletes: Vec<Delete<'_>>, require_all: bool) -> Result<MultiDeleteAnswer, Error> {
        self.write(self.client.delete_many(deletes, require_all))
    }

    /// See [`crate::Client::delete_prefix`].
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<DeletePrefixAnswer, Error> {
        self.write(self.client.delete_prefix(prefix))
    }

    /// See [`crate::Client::delete_all`].
    pub fn delete_all(&self) -> Result<DeletePrefixAnswer, Error> {
        self.write(self.client.delete_all())
    }

    /// See [`crate::Client::increment`].
    pub fn increment(&self, key: impl AsRef<[u8]>, by: i64) -> Result<IncrementAnswer<'static>, Error> {
        self.write(self.client.increment(key, by))
    }

    /// See [`crate::Client::append`].
    pub fn append(&self, key: impl AsRef<[u8]>, bytes: impl Into<Bytes>) -> Result<u64, Error> {
        self.write(self.client.append(key, bytes))
    }

    /// See [`crate::Client::ttl`].
    pub fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Option<TtlAnswer<'static>>, Error> {
        self.read(self.client.ttl(key))
    }

    /// See [`crate::Client::expire`].
    pub fn expire(&self, key: impl AsRef<[u8]>, ttl: Duration) -> Result<bool, Error> {
        self.write(self.client.expire(key, ttl))
    }

    /// See [`crate::Client::persist`].
    pub fn persist(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.write(self.client.persist(key))
    }

    /// See [`crate::Client::get_at`].
    pub fn get_at(&self, key: impl AsRef<[u8]>, revision: Revision) -> Result<Option<Value>, Error> {
        self.read(self.client.get_at(key, revision))
    }

    /// See [`crate::Client::history`].
    pub fn history(&self, key: impl AsRef<[u8]>) -> Result<Option<HistoryAnswer<'static>>, Error> {
        self.read(self.client.history(key))
    }

    /// See [`crate::Client::rollback`].
    pub fn rollback(&self, key: impl AsRef<[u8]>, to: Revision) -> Result<SetItem<'static>, Error> {
        self.write(self.client.rollback(key, to))
    }

    /// See [`crate::Client::transaction`].
    pub fn transaction(&self, txn: &Txn) -> Result<TransactionAnswer<'static>, Error> {
        self.write(self.client.transaction(txn))
    }

    /// See [`crate::Client::begin`].
    pub fn begin(&self, mode: Mode) -> Result<Tx, Error> {
        self.read(self.client.begin(mode)).map(|tx| self.of(tx))
    }

    /// See [`crate::Client::within`].
    pub fn within(&self, id: &str) -> Result<Tx, Error> {
        self.client.within(id).map(|tx| self.of(tx))
    }

    /// See [`crate::Client::view`].
    pub fn view<T, E: From<Error>>(&self, body: impl FnOnce(&Tx) -> Result<T, E>) -> Result<T, E> {
        let mut attempts = Attempts::new(Policy::CONFLICT);
        let tx = self.of(self.runtime.block_on(self.client.begin_with_retry(Mode::ReadOnly, &mut attempts))??);
        let outcome = body(&tx);
        self.runtime.block_on(tx.tx.abandon())?;
        outcome
    }

    /// Runs `body` in a read-write transaction. `body` runs again after a conflict. See [`crate::Client::update`].
    ///
    /// ```no_run
    /// # fn example(client: kvd_client::blocking::Client) -> Result<(), kvd_client::Error> {
    /// client.update(|tx| {
    ///     if let Some(draft) = tx.get("draft")? {
    ///         tx.set("published", draft.bytes)?;
    ///         tx.delete("draft")?;
    ///     }
    ///     Ok::<_, kvd_client::Error>(())
    /// })?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn update<T, E: From<Error>>(&self, mut body: impl FnMut(&Tx) -> Result<T, E>) -> Result<T, E> {
        let mut attempts = Attempts::new(Policy::CONFLICT);
        loop {
            let async_tx = self.runtime.block_on(self.client.begin_with_retry(Mode::ReadWrite, &mut attempts))??;
            let tx = self.of(async_tx);
            let outcome = body(&tx);
            if let Conclusion::Ended(outcome) = self.runtime.block_on(tx.tx.conclude(outcome, &mut attempts))? {
                return outcome;
            }
        }
    }

    /// See [`crate::Client::export`].
    pub fn export(&self, options: ExportOptions) -> Result<Exported, Error> {
        let exported = self.read(self.client.export(options))?;
        let revision = exported.revision();
        let other_databases = exported.other_databases().to_vec();
        let store = exported.store().map(str::to_owned);
        Ok(Exported { revision, store, other_databases, exported: Some(exported), client: self.clone() })
    }

    /// See [`crate::Client::import`]. `file` is read as fast as the server accepts the data.
    ///
    /// # Panics
    /// Reading `file` must not call this client or a clone of it.
    pub fn import(&self, import: Import, mut file: impl Read + Send + 'static) -> Result<ImportAnswer, Error> {
        let pieces = std::iter::from_fn(move || {
            let mut piece = Vec::with_capacity(READ_BYTES);
            match file.by_ref().take(READ_BYTES as u64).read_to_end(&mut piece) {
                Ok(0) => None,
                Ok(_) => Some(Ok(Bytes::from(piece))),
                Err(error) => Some(Err(error)),
            }
        });
        self.write(self.client.import(import, futures_util::stream::iter(pieces)))
    }

    fn of(&self, tx: crate::Tx) -> Tx {
        let client = Client { client: crate::Client::clone(&tx), ..self.clone() };
        Tx { client, tx }
    }

    /// See [`crate::Client::page`].
    pub fn page(&self, options: &ListOptions, cursor: Option<&str>) -> Result<ListAnswer, Error> {
        self.read(self.client.page(options, cursor))
    }

    /// Returns an iterator over the pages of a key listing. It stops after the first error. See
    /// [`crate::Client::pages`].
    pub fn pages(&self, options: ListOptions) -> impl Iterator<Item = Result<ListAnswer, Error>> {
        self.iterate_pages(self.client.pages(options))
    }

    /// See [`crate::Client::page_after`].
    pub fn page_after(&self, options: &ListOptions, after: impl AsRef<[u8]>) -> Result<ListAnswer, Error> {
        self.read(self.client.page_after(options, after))
    }

    /// Like [`pages`](Client::pages), but starts after a key. See [`crate::Client::pages_after`].
    pub fn pages_after(
        &self,
        options: ListOptions,
        after: impl AsRef<[u8]>,
    ) -> impl Iterator<Item = Result<ListAnswer, Error>> {
        self.iterate_pages(self.client.pages_after(options, after))
    }

    fn iterate_pages(&self, pages: crate::Pages) -> impl Iterator<Item = Result<ListAnswer, Error>> {
        let mut pages = Some(pages);
        std::iter::from_fn(move || {
            let page = self.read(pages.as_mut()?.next_page()).transpose();
            if !matches!(page, Some(Ok(_))) {
                pages = None;
            }
            page
        })
    }

    /// See [`crate::Client::stats`].
    pub fn stats(&self) -> Result<StatsAnswer, Error> {
        self.read(self.client.stats())
    }

    /// Calls `stats` immediately and then once per `period`, which must not be 0.
    pub fn stats_every(&self, period: Duration) -> impl Iterator<Item = Result<StatsAnswer, Error>> {
        self.every(period, crate::Client::stats)
    }

    /// See [`crate::Client::local_stats`].
    pub fn local_stats(&self) -> Result<StatsAnswer, Error> {
        self.read(self.client.local_stats())
    }

    /// Calls [`local_stats`](Client::local_stats) immediately and then once per `period`, which must not be 0.
    pub fn local_stats_every(&self, period: Duration) -> impl Iterator<Item = Result<StatsAnswer, Error>> {
        self.every(period, crate::Client::local_stats)
    }

    /// See [`crate::Client::total_stats`].
    pub fn total_stats(&self) -> Result<StatsAnswer, Error> {
        self.read(self.client.total_stats())
    }

    /// Calls [`total_stats`](Client::total_stats) immediately and then once per `period`, which must not be 0.
    pub fn total_stats_every(&self, period: Duration) -> impl Iterator<Item = Result<StatsAnswer, Error>> {
        self.every(period, crate::Client::total_stats)
    }

    /// Calls [`partitions`](Client::partitions) immediately and then once per `period`, which must not be 0.
    pub fn partitions_every(&self, period: Duration) -> impl Iterator<Item = Result<PartitionsAnswer, Error>> {
        self.every(period, crate::Client::partitions)
    }

    /// Calls [`health`](Client::health) immediately and then once per `period`, which must not be 0.
    pub fn health_every(&self, period: Duration) -> impl Iterator<Item = Result<HealthAnswer, Error>> {
        self.every(period, crate::Client::health)
    }

    fn every<T>(
        &self,
        period: Duration,
        request: impl AsyncFn(&crate::Client) -> Result<T, Error>,
    ) -> impl Iterator<Item = Result<T, Error>> {
        let runtime = self.runtime.enter();
        let mut ticks = tokio::time::interval(period);
        drop(runtime);
        // After a slow response, do not send a burst of requests to catch up on missed ticks.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        std::iter::from_fn(move || {
            Some(self.read(async {
                ticks.tick().await;
                request(&self.client).await
            }))
        })
    }

    /// See [`crate::Client::info`].
    pub fn info(&self) -> Result<InfoAnswer, Error> {
        self.read(self.client.info())
    }

    /// See [`crate::Client::cluster`].
    pub fn cluster(&self) -> Result<ClusterAnswer, Error> {
        self.read(self.client.cluster())
    }

    /// See [`crate::Client::health`].
    pub fn health(&self) -> Result<HealthAnswer, Error> {
        self.read(self.client.health())
    }

    /// See [`crate::Client::partitions`].
    pub fn partitions(&self) -> Result<PartitionsAnswer, Error> {
        self.read(self.client.partitions())
    }

    /// See [`crate::Client::lead`].
    pub fn lead(&self, member: u64) -> Result<(), Error> {
        self.write(self.client.lead(member))
    }

    /// See [`crate::Client::remove_member`].
    pub fn remove_member(&self, member: u64) -> Result<(), Error> {
        self.write(self.client.remove_member(member))
    }

    /// See [`crate::Client::whoami`].
    pub fn whoami(&self) -> Result<WhoamiAnswer, Error> {
        self.read(self.client.whoami())
    }

    /// See [`crate::Client::snapshot`].
    pub fn snapshot(&self) -> Result<Revision, Error> {
        self.write(self.client.snapshot())
    }

    /// See [`crate::Client::ping`].
    pub fn ping(&self) -> Result<(), Error> {
        self.read(self.client.ping())
    }
}

impl Exported {
    /// See [`crate::Exported::revision`].
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// See [`crate::Exported::store`].
    pub fn store(&self) -> Option<&str> {
        self.store.as_deref()
    }

    /// See [`crate::Exported::other_databases`].
    pub fn other_databases(&self) -> &[u8] {
        &self.other_databases
    }
}

impl Iterator for Exported {
    type Item = Result<Bytes, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let piece = self.client.read(self.exported.as_mut()?.next_piece()).transpose();
        if !matches!(piece, Some(Ok(_))) {
            self.exported = None;
        }
        piece
    }
}

impl Tx {
    /// See [`crate::Tx::id`].
    pub fn id(&self) -> String {
        self.tx.id()
    }

    /// See [`crate::Tx::begun`].
    pub fn begun(&self) -> Option<&BeginAnswer> {
        self.tx.begun()
    }

    /// See [`crate::Tx::has_ended`].
    pub fn has_ended(&self) -> bool {
        self.tx.has_ended()
    }

    /// See [`crate::Tx::commit`].
    pub fn commit(&self) -> Result<Revision, Error> {
        self.client.write(self.tx.commit())
    }

    /// See [`crate::Tx::abort`].
    pub fn abort(&self) -> Result<(), Error> {
        self.client.write(self.tx.abort())
    }
}

/// Exposes the client's methods, which then run inside the transaction.
impl Deref for Tx {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
