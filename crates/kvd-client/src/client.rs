//! The async client, with its basic key and administration methods. Its other methods are in `activity`, `files`,
//! `modify`, `txn`, `tx`, `versions` and `watch`.
//!
//! The `request` and `verbs` modules build requests, `transport` sends them, and `answer` decodes the responses.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty};
use hyper::body;
use kvd_rest::access::KVD_WRITER;
use kvd_rest::body::{
    ClusterAnswer, DeletePrefixAnswer, HealthAnswer, InfoAnswer, ItemMeta, ListAnswer, Message, MultiDeleteAnswer,
    MultiGetAnswer, MultiSetAnswer, PartitionsAnswer, StatsAnswer, WhoamiAnswer, decode_revisions,
};
use kvd_rest::database::Selection;
use kvd_rest::reads::Reads;
use kvd_rest::transaction::KVD_TX;
use kvd_types::{Command, Delete, Key, KeyTooLong, Revision, Set};

use crate::answer::{self, ResponseError};
use crate::error::Cause;
use crate::exchange::{Incoming, Outgoing};
use crate::members::Members;
use crate::opening::Openings;
use crate::request::{self, OneKey};
use crate::scope::Scope;
use crate::server_version::INFO_PATH;
use crate::transport::Upload;
use crate::{Deleted, Error, ListOptions, RevisionLog, Value, Written, verbs};

/// An async client for a standalone server or a cluster. Clones are cheap and share their connections.
///
/// A key can be any byte string: `&str`, `String`, `&[u8]`, `Vec<u8>` or [`Key`]. A key longer than 64 KiB fails with
/// [`Error::KeyTooLong`] before anything is sent.
#[derive(Clone, Debug)]
pub struct Client {
    members: Members,
    /// The transaction that requests run in, if any.
    scope: Option<Arc<Scope>>,
    /// The read consistency level, if the caller chose one.
    reads: Option<Reads>,
    /// The database that requests use, if the caller chose one.
    pub(crate) selection: Option<Selection>,
    /// The log that collects per-partition revisions from responses, if the caller supplied one.
    revisions: Option<RevisionLog>,
    /// The value of the `Kvd-Writer` header, if the caller chose one.
    pub(crate) writer: Option<HeaderValue>,
    pub(crate) openings: Openings,
    /// Whether a watch fails if it cannot resume at its position.
    pub(crate) resumes_exactly: bool,
}

impl Client {
    pub(crate) fn with(members: Members) -> Client {
        let openings = Openings::default();
        Client {
            members,
            scope: None,
            reads: None,
            selection: None,
            revisions: None,
            writer: None,
            openings,
            resumes_exactly: false,
        }
    }

    /// Returns this client with an empty connection pool of its own.
    pub(crate) fn with_own_connections(self) -> Client {
        Client { members: self.members.with_own_connections(), ..self }
    }

    /// Returns a client that reads from a cluster at the given consistency level. For example, local reads use the
    /// contacted member's own data, which may be stale. Transactions and watches are not affected.
    ///
    /// ```no_run
    /// # async fn example(client: kvd_client::Client) -> Result<(), kvd_client::Error> {
    /// use kvd_client::{Reads, Revision};
    ///
    /// let recent = client.reading(Reads::Local(Revision(0)));
    /// println!("{:?}", recent.get("greeting").await?);
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn reading(&self, reads: Reads) -> Client {
        Client { reads: Some(reads), ..self.clone() }
    }

    /// Returns the value of `key`, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with the code `wrong-type` if the key holds a collection; see [`members`](Client::members).
    /// Like every request, this can fail with a connection or server error. See [`Error`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>, Error> {
        match request::get(Method::GET, named(&key)?)? {
            OneKey::Direct(request) => self.call(request, answer::value).await,
            OneKey::Batch(request) => self.call(request, answer::value_of_batch).await,
        }
    }

    /// Returns the metadata of `key` without its value, or `None` if the key does not exist.
    pub async fn head(&self, key: impl AsRef<[u8]>) -> Result<Option<ItemMeta>, Error> {
        let request = match request::get(Method::HEAD, named(&key)?)? {
            OneKey::Direct(request) => request,
            // A multi-get would fail for a collection.
            OneKey::Batch(_) => verbs::in_header(Method::HEAD, "k", &named(&key)?, ""),
        };
        match self.call(request, answer::head).await {
            // Caches such as nginx and Varnish forward HEAD as GET, which fails for a collection.
            Err(error) if error.status() == Some(StatusCode::CONFLICT) => self.head_of_collection(key).await,
            result => result,
        }
    }

    /// Sets the value of `key`, replacing any existing value.
    pub async fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Written, Error> {
        self.set_with(Set::new(named(&key)?, value)).await
    }

    /// Sets a value with an optional content type, TTL or condition.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if the condition fails. Nothing is changed in that case.
    pub async fn set_with(&self, set: Set<'_>) -> Result<Written, Error> {
        self.check_database(set.key.database())?;
        match request::set(set)? {
            OneKey::Direct(request) => self.call(request, answer::written).await,
            OneKey::Batch(request) => self.call(request, answer::written_of_batch).await,
        }
    }

    /// Deletes `key` if it exists.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.delete_with(Delete::new(named(&key)?)).await
    }

    /// Deletes a key if a condition holds.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if the condition fails. Nothing is changed in that case.
    pub async fn delete_with(&self, delete: Delete<'_>) -> Result<Deleted, Error> {
        self.check_database(delete.key.database())?;
        match request::delete(delete)? {
            OneKey::Direct(request) => self.call(request, answer::deleted).await,
            OneKey::Batch(request) => self.call(request, answer::deleted_of_batch).await,
        }
    }

    /// Reads several keys at a single revision, and returns their values in request order.
    pub async fn get_many<K: AsRef<[u8]>>(&self, keys: &[K]) -> Result<MultiGetAnswer<'static>, Error> {
        let keys = keys.iter().map(named).collect::<Result<_, _>>()?;
        self.call_merged(request::many(&Command::MultiGet { keys, require_all: false })?).await
    }

    /// Sets several keys atomically.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if any condition fails, or 422 if a key occurs twice.
    pub async fn set_many(&self, sets: Vec<Set<'_>>) -> Result<MultiSetAnswer<'static>, Error> {
        self.call_merged(self.batch(&Command::MultiSet { sets })?).await
    }

    /// Deletes several keys atomically.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 412 if any condition fails, or 404 if `require_all` is set and a key is
    /// missing. Nothing is deleted in either case.
    pub async fn delete_many(&self, deletes: Vec<Delete<'_>>, require_all: bool) -> Result<MultiDeleteAnswer, Error> {
        self.call_merged(self.batch(&Command::MultiDelete { deletes, require_all })?).await
    }

    /// Deletes all keys that start with `prefix`, which must not be empty. This is not atomic: a large number of keys
    /// is deleted in several commits.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<DeletePrefixAnswer, Error> {
        match prefix.as_ref() {
            [] => Err(Error::EmptyPrefix),
            prefix => self.call_merged(request::delete_all(prefix)?).await,
        }
    }

    /// Deletes all keys in the database atomically.
    pub async fn delete_all(&self) -> Result<DeletePrefixAnswer, Error> {
        self.call_merged(request::delete_all(b"")?).await
    }

    /// Returns one page of a key listing. Pass the previous page's `cursor`, or `None` for the first page.
    pub async fn page(&self, options: &ListOptions, cursor: Option<&str>) -> Result<ListAnswer, Error> {
        self.call_merged(request::page(options, cursor)?).await
    }

    /// Returns a pager over a key listing. A key that exists throughout the listing is returned exactly once.
    pub fn pages(&self, options: ListOptions) -> Pages {
        Pages { client: self.clone(), options, next: Next::First }
    }

    /// Returns one page of the keys that follow `after` in byte order. The key `after` need not exist or
    /// have the prefix. With a delimiter, a common prefix is listed only if it sorts after that key.
    ///
    /// The page is sorted regardless of [`ListOptions::sorted`]. To continue, pass its last key or common prefix to this method,
    /// or pass its cursor to [`page`](Client::page) with `sorted` set.
    pub async fn page_after(&self, options: &ListOptions, after: impl AsRef<[u8]>) -> Result<ListAnswer, Error> {
        self.call_merged(request::page_after(options, &named(&after)?)?).await
    }

    /// Returns a pager over the keys that follow `after` in byte order. See [`page_after`](Client::page_after).
    pub fn pages_after(&self, options: ListOptions, after: impl AsRef<[u8]>) -> Pages {
        let options = ListOptions { sorted: true, ..options };
        Pages { client: self.clone(), options, next: Next::After(after.as_ref().to_vec()) }
    }

    /// Returns the statistics of the server that responds. In a cluster, the leader counts the writes, so use
    /// [`total_stats`](Client::total_stats) to see all operations.
    pub async fn stats(&self) -> Result<StatsAnswer, Error> {
        self.unscoped(request::report(Uri::from_static("/v1/stats")), answer::document).await
    }

    /// Like [`stats`](Client::stats), but covers only the server that responds even if the store has partitions.
    pub async fn local_stats(&self) -> Result<StatsAnswer, Error> {
        self.unscoped(request::report(Uri::from_static("/v1/stats?local=true")), answer::document).await
    }

    /// Like [`stats`](Client::stats), but the data and the operation counts cover all members. Each key and each operation
    /// counts once. A member's counts start at 0 when it restarts.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 503 if a member does not respond.
    pub async fn total_stats(&self) -> Result<StatsAnswer, Error> {
        self.unscoped(request::report(Uri::from_static(kvd_rest::activity::TOTALS_PATH)), answer::document).await
    }

    /// Returns the server's version, limits and features.
    pub async fn info(&self) -> Result<InfoAnswer, Error> {
        self.unscoped(request::report(Uri::from_static(INFO_PATH)), answer::document).await
    }

    /// Returns the members of the server's cluster. A standalone server reports no members.
    pub async fn cluster(&self) -> Result<ClusterAnswer, Error> {
        self.unscoped(request::report(Uri::from_static("/v1/cluster")), answer::document).await
    }

    /// Returns the store's redundancy and alarms. A client with several addresses queries a member that is ready, so
    /// that one isolated member does not look like an outage.
    pub async fn health(&self) -> Result<HealthAnswer, Error> {
        self.members.probe_again();
        self.unscoped(request::report(Uri::from_static("/v1/health")), answer::document).await
    }

    /// Returns the nodes of a partitioned store and the placement of each partition. Both are empty for a store without
    /// partitions.
    pub async fn partitions(&self) -> Result<PartitionsAnswer, Error> {
        self.unscoped(request::report(Uri::from_static("/v1/partitions")), answer::document).await
    }

    /// Transfers leadership to the cluster member with the given ID.
    pub async fn lead(&self, member: u64) -> Result<(), Error> {
        self.change_members("lead", member).await
    }

    /// Removes the member with the given ID from the cluster.
    pub async fn remove_member(&self, member: u64) -> Result<(), Error> {
        self.change_members("remove", member).await
    }

    async fn change_members(&self, change: &str, member: u64) -> Result<(), Error> {
        let url = format!("/v1/admin/{change}?member={member}").try_into().expect(
            "a word and a number form a valid \
             URL",
        );
        self.unscoped(request::order(url), answer::success).await
    }

    /// Returns this client's identity and permissions on the server.
    pub async fn whoami(&self) -> Result<WhoamiAnswer, Error> {
        self.unscoped(request::report(Uri::from_static("/v1/whoami")), answer::document).await
    }

    /// Checks that the server is ready to serve requests.
    pub async fn ping(&self) -> Result<(), Error> {
        self.unscoped(request::report(Uri::from_static("/readyz")), answer::readiness).await
    }

    /// Takes a snapshot on the server, which speeds up its next start. Waits without a timeout until the snapshot is
    /// complete, and returns its revision.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] with status 400 if the server does not persist its data, or 503 if it cannot take a
    /// snapshot.
    pub async fn snapshot(&self) -> Result<Revision, Error> {
        let order = request::order(Uri::from_static("/v1/admin/snapshot?wait=true"));
        let empty_body = Empty::new().map_err(|never| match never {}).boxed_unsync();
        self.upload(order, empty_body, answer::of_revision).await
    }

    /// Returns a client that records in `log` the per-partition revisions of batches, one-shot transactions, lists, imports and
    /// deletes by prefix. It parses each of these responses twice.
    #[must_use]
    pub fn logging_revisions(&self, log: &RevisionLog) -> Client {
        Client { revisions: Some(log.clone()), ..self.clone() }
    }

    /// Sends a request that several partitions may execute.
    pub(crate) async fn call_merged<M: Message>(&self, outgoing: Outgoing) -> Result<M, Error> {
        self.call(outgoing, |response| self.read_merged(response)).await
    }

    /// Decodes a response that may come from several partitions, and logs its revisions.
    pub(crate) fn read_merged<M: Message>(&self, response: Incoming) -> Result<M, ResponseError> {
        let Some(log) = &self.revisions else { return answer::document(response) };
        let Some(format) = answer::format_of(&response.headers) else { return answer::document(response) };

        let body = response.body.clone();
        let message = answer::document(response)?;
        let revisions =
            decode_revisions(format, &body).map_err(|error| ResponseError::NotUnderstood(error.to_string()))?;

        let mut logged = log.lock();
        for (partition, revision) in revisions {
            logged.entry(partition).or_insert(revision);
        }
        Ok(message)
    }

    /// Returns whether requests run inside a transaction.
    pub(crate) fn is_scoped(&self) -> bool {
        self.scope.is_some()
    }

    /// Returns a client that sends every request inside the given transaction.
    pub(crate) fn scoped(&self, scope: Arc<Scope>) -> Client {
        Client { scope: Some(scope), reads: None, ..self.clone() }
    }

    /// Sends a data request, inside the client's transaction if it has one.
    pub(crate) async fn call<T>(
        &self,
        outgoing: Outgoing,
        read: impl FnOnce(Incoming) -> Result<T, ResponseError>,
    ) -> Result<T, Error> {
        let Some(scope) = &self.scope else { return self.unscoped(outgoing, read).await };
        let outcome = self.unscoped(in_scope(outgoing, scope), read).await;
        outcome.inspect_err(|error| scope.note(error))
    }

    fn complete_query(&self, outgoing: &mut Outgoing) {
        if let Some(selection) = self.selection {
            selection.ask(&mut outgoing.request);
        }
        if let Some(reads) = self.reads {
            reads.ask(&mut outgoing.request);
        }
        if let Some(writer) = &self.writer {
            outgoing.request.headers_mut().insert(HeaderName::from_static(KVD_WRITER), writer.clone());
        }
    }

    /// Sends a request without adding the client's transaction ID.
    pub(crate) async fn unscoped<T>(
        &self,
        mut outgoing: Outgoing,
        read: impl FnOnce(Incoming) -> Result<T, ResponseError>,
    ) -> Result<T, Error> {
        let is_write = outgoing.is_write;
        self.complete_query(&mut outgoing);
        self.openings.wait().await;
        let (at, answer) = self.members.send(outgoing).await?;
        read(answer).map_err(|error| self.error(at, is_write, error))
    }

    /// Sends a request with a streamed body, outside any transaction.
    pub(crate) async fn upload<T>(
        &self,
        mut outgoing: Outgoing,
        body: Upload,
        read: impl FnOnce(Incoming) -> Result<T, ResponseError>,
    ) -> Result<T, Error> {
        let is_write = outgoing.is_write;
        self.complete_query(&mut outgoing);
        self.openings.wait().await;

        // The body can be sent only once, so it has to go to a server that is ready now.
        self.members.probe_again();
        let at = self.members.choose().await;
        let answer = self.members.upload(at, outgoing, body).await?;
        read(answer).map_err(|error| self.error(at, is_write, error))
    }

    /// Sends a request whose response is streamed. Returns the index of the server and the response.
    pub(crate) async fn open(&self, outgoing: Outgoing) -> Result<(usize, Response<body::Incoming>), Error> {
        let mut outgoing = match &self.scope {
            Some(scope) => in_scope(outgoing, scope),
            None => outgoing,
        };
        self.complete_query(&mut outgoing);
        self.openings.wait().await;

        let (at, answer) = self.members.open(outgoing).await?;
        match answer {
            Ok(answer) => Ok((at, answer)),
            Err(refused) => match answer::success(refused) {
                Err(error) => Err(self.error(at, false, error)),
                Ok(()) => Err(self.not_understood(at, "expected an error status, found a success status".to_owned())),
            },
        }
    }

    /// Returns the error for a broken stream, and directs the next request to another server.
    pub(crate) fn lost(&self, at: usize, reason: impl Into<Cause>) -> Error {
        self.members.leave(at);
        Error::ConnectionLost { address: self.members.address(at).to_string(), is_write: false, source: reason.into() }
    }

    /// Returns the error for streamed data that does not follow kvd's protocol.
    pub(crate) fn not_understood(&self, at: usize, reason: String) -> Error {
        self.error(at, false, ResponseError::NotUnderstood(reason))
    }

    /// Returns the error for a watch that cannot resume because the store's epoch changed from `watched` to `found`.
    pub(crate) fn other_store(&self, at: usize, watched: String, found: String) -> Error {
        Error::OtherStore { address: self.members.address(at).to_string(), watched, found }
    }

    pub(crate) fn error(&self, at: usize, is_write: bool, error: ResponseError) -> Error {
        match error {
            ResponseError::Refused { status, problem } => Error::Refused { status, is_write, problem },
            ResponseError::NotUnderstood(reason) => {
                Error::BadAnswer { address: self.members.address(at).to_string(), is_write, reason }
            }
        }
    }
}

fn in_scope(mut outgoing: Outgoing, scope: &Scope) -> Outgoing {
    outgoing.request.headers_mut().insert(HeaderName::from_static(KVD_TX), scope.header());
    outgoing
}

/// A pager over a key listing. See [`Client::pages`].
#[derive(Clone, Debug)]
pub struct Pages {
    client: Client,
    options: ListOptions,
    next: Next,
}

#[derive(Clone, Debug)]
enum Next {
    First,
    After(Vec<u8>),
    At(String),
    Ended,
}

impl Pages {
    /// Returns the next page, or `None` after the last page. A page can be empty even if more pages follow.
    ///
    /// # Errors
    /// After any [`Error`], the next call requests the same page again.
    pub async fn next_page(&mut self) -> Result<Option<ListAnswer>, Error> {
        let request = match &self.next {
            Next::First => request::page(&self.options, None)?,
            Next::After(key) => request::page_after(&self.options, &named(key)?)?,
            Next::At(cursor) => request::page(&self.options, Some(cursor))?,
            Next::Ended => return Ok(None),
        };

        let page: ListAnswer = self.client.call_merged(request).await?;
        self.next = page.cursor.clone().map_or(Next::Ended, Next::At);
        Ok(Some(page))
    }
}

pub(crate) fn named<K: AsRef<[u8]>>(key: &K) -> Result<Key<'_>, KeyTooLong> {
    Key::new(key.as_ref())
}
